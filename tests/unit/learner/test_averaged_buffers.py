"""Buffers that a run averages: every learner adopts their weighted mean, whatever the run's codec and outer step."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import inventory, layout_of, live_buffers
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.model.static_tensor_changes import StaticTensorWatch
from own_learners import OwnLearner, run_of
from torch import Tensor, nn

SPREAD = torch.tensor([1e-4, 1.0, 30.0, 1e3])
"""Standard deviations of the four inputs: one scale for all would carry none of the small variances."""
NOISE = torch.Generator().manual_seed(0)
BATCHES = {"a": torch.randn(8, 4, generator=NOISE) * SPREAD, "b": torch.randn(24, 4, generator=NOISE) * 3 + SPREAD}
VAR, MEAN = (
    (one + 3 * other) / 4  # by tokens
    for one, other in zip(*(torch.var_mean(batch, dim=0) for batch in BATCHES.values()), strict=True)
)


def normalized() -> nn.Sequential:
    """Its statistics are those of the last batch."""
    return nn.Sequential(nn.BatchNorm1d(4, momentum=1.0), nn.Linear(4, 1))


@torch.no_grad()
def check_evaluation(model: nn.Sequential) -> None:
    """In eval(), the model must normalize by the weighted mean of both learners' statistics."""
    norm, linear = model
    by_hand = linear((BATCHES["b"] - MEAN) / (VAR + 1e-5).sqrt() * norm.weight + norm.bias)
    torch.testing.assert_close(model.eval()(BATCHES["b"]), by_hand)
    model.train()


class Normalizing(OwnLearner):
    """Sees the same batch in every step, and evaluates the global model after each."""

    model: nn.Sequential

    def __init__(self, batch: Tensor) -> None:
        model = normalized()
        super().__init__(model, torch.optim.SGD(model.parameters(), lr=1e-3))
        self.batch, self.evaluations = batch, 0

    def train(self) -> int:
        assert (self.model.get_buffer("0.running_var") >= 0).all()
        self.optimizer.zero_grad()
        self.model(self.batch).square().mean().backward()
        self.optimizer.step()
        return len(self.batch)

    def end_step(self) -> bool:
        goes_on = super().end_step()
        if goes_on and min(self.session.versions) > 1:
            own = [buffer.clone() for buffer in self.model.buffers()]
            with self.session.global_weights():
                check_evaluation(self.model)
            assert all(map(torch.equal, self.model.buffers(), own))
            self.evaluations += 1
        return goes_on


@pytest.mark.parametrize(
    "settings",
    [{}, {"outer_lr": 1.5, "outer_momentum": 0.9, "adopt": "rebase", "codec_up": "bf16", "codec_down": "int8"}],
    ids=["defaults", "an outer step that overshoots"],
)
def test_the_global_model_has_the_weighted_mean_of_the_learners_statistics(settings: dict[str, Any]) -> None:
    learners = {name: Normalizing(batch) for name, batch in BATCHES.items()}
    run_of(learners, normalized(), "mean", steps=24, sync_every=6, **settings).run()
    for learner in learners.values():
        assert learner.session.finished
        assert learner.evaluations
        torch.testing.assert_close(learner.model.get_buffer("0.running_var"), VAR)
        torch.testing.assert_close(learner.model.get_buffer("0.running_mean"), MEAN)
        check_evaluation(learner.model)


def test_a_learner_with_another_choice_is_told_so_in_one_message() -> None:
    local, averaged = layout_of(normalized()), layout_of(normalized(), buffers="mean")
    assert local.difference(averaged) == (
        "the run has 0.running_mean [4] float32 buffer, yours has 0.running_mean [4] float32 averaged "
        "(a different value of buffers= in join())"
    )
    assert local.fingerprint != averaged.fingerprint
    with pytest.raises(SettingError, match="buffers must be 'local' or 'mean', not 'sum'"):
        layout_of(normalized(), buffers="sum")  # type: ignore[arg-type]


def test_integers_stay_local_and_the_averaged_buffers_take_one_fragment() -> None:
    layout = layout_of(normalized(), buffers="mean")
    assert [spec.name for spec in layout.static] == ["0.num_batches_tracked"]
    assert live_buffers(inventory(normalized(), buffers="mean")) == []
    last = balanced_plan(layout, 3).fragments[-1]
    assert [span.tensor.name for span in last.spans] == ["0.running_mean", "0.running_var"]
    with pytest.raises(SettingError, match="averaged buffers, which take one; set --fragments between 2 and 5"):
        balanced_plan(layout, 1)


def test_a_mask_of_infinities_cannot_be_averaged_and_the_error_says_what_to_do() -> None:
    model = normalized()
    model.register_buffer("mask", torch.full((2, 2), -torch.inf).triu(1))
    with pytest.raises(SettingError, match=r"buffer mask has non-finite values.*persistent=False"):
        layout_of(model, buffers="mean")
    assert "mask" in [spec.name for spec in layout_of(model).static]


class Replacing(nn.Module):
    """Assigns its buffer anew in each step."""

    mean: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(3))
        self.register_buffer("mean", torch.zeros(3))

    def forward(self) -> None:
        self.mean = self.mean + 1


def test_a_buffer_that_the_model_assigns_anew_is_captured_written_and_kept() -> None:
    model = Replacing()
    plan = balanced_plan(layout_of(model, buffers="mean"), 2)
    local_model = LocalModel(model, plan)
    model()
    assert local_model.vector(plan.fragments[1])[:3].tolist() == [1, 1, 1]
    kept = local_model.keep_parameters()
    local_model.show([torch.full((fragment.length,), 5.0) for fragment in plan.fragments])
    model()
    assert model.mean.tolist() == [6, 6, 6]
    local_model.put_back(kept)
    assert model.mean.tolist() == [1, 1, 1]


def test_a_local_buffer_that_the_model_assigns_anew_is_offered_for_the_final_model() -> None:
    model = Replacing()
    local_model = LocalModel(model, balanced_plan(layout_of(model), 1))
    watch = StaticTensorWatch(local_model)
    model()
    assert watch.changes().count == 1
