"""Buffers that a run averages: every learner adopts their weighted mean, whatever the run's codec and outer step."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import inventory, layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from logged import logged
from own_learners import OwnLearner, run_of
from session_mailbox import mailbox_of
from torch import Tensor, nn

SPREAD = torch.tensor([1e-4, 1.0, 30.0, 1e3])
"""Standard deviations of the four inputs: one scale for all would carry none of the small variances."""
NOISE = torch.Generator().manual_seed(0)
BATCHES = {"a": torch.randn(8, 4, generator=NOISE) * SPREAD, "b": torch.randn(24, 4, generator=NOISE) * 3 + SPREAD}


def weighted_statistics(share_of_b: float) -> list[Tensor]:
    """Return the variance and the mean, if learner b has this share of the tokens."""
    pairs = zip(*(torch.var_mean(batch, dim=0) for batch in BATCHES.values()), strict=True)
    return [(1 - share_of_b) * of_a + share_of_b * of_b for of_a, of_b in pairs]


def normalized() -> nn.Sequential:
    """Its statistics are those of the last batch."""
    return nn.Sequential(nn.BatchNorm1d(4, momentum=1.0), nn.Linear(4, 1))


@torch.no_grad()
def check_evaluation(model: nn.Sequential, share_of_b: float = 3 / 4) -> None:
    """In eval(), the model must normalize by the weighted mean of both learners' statistics."""
    norm, linear = model
    weight, bias = norm.parameters()
    var, mean = weighted_statistics(share_of_b)
    by_hand = linear((BATCHES["b"] - mean) / (var + 1e-5).sqrt() * weight + bias)
    torch.testing.assert_close(model.eval()(BATCHES["b"]), by_hand)
    model.train()


class Normalizing(OwnLearner):
    """Sees the same batch in every step, and evaluates the global model after each."""

    model: nn.Sequential

    def __init__(self, batch: Tensor) -> None:
        model = normalized()
        super().__init__(model, torch.optim.SGD(model.parameters(), lr=1e-3))
        self.batch, self.evaluations = batch, 0
        self._adopted_at: dict[int, int] = {}
        """Version of the buffers -> this learner's tokens when it adopted them."""

    def tokens_in_final_buffers(self) -> int:
        final = mailbox_of(self.session).public[-1]
        merged = final.part_of((self.session.name, self.session.adapter.incarnation))
        assert merged is not None
        return merged.tokens - self._adopted_at[final.version - 1]

    def train(self) -> int:
        self._adopted_at.setdefault(self.session.adapter.versions[-1], self.session.adapter.tokens)
        assert (self.model.get_buffer("0.running_var") >= 0).all()
        self.optimizer.zero_grad()
        self.model(self.batch).square().mean().backward()
        self.optimizer.step()
        return len(self.batch)

    def end_step(self) -> bool:
        goes_on = super().end_step()
        if goes_on and min(self.session.adapter.versions) > 1:
            own = [buffer.clone() for buffer in self.model.buffers()]
            with self.session.global_weights():
                check_evaluation(self.model)
            assert all(map(torch.equal, self.model.buffers(), own))
            self.evaluations += 1
        return goes_on


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"outer_lr": 1.5, "outer_momentum": 0.9, "adopt": "rebase", "codec_up": "bf16", "codec_down": "int8"},
        {"fragments": 1, "overlap": 1},
    ],
    ids=["defaults", "an outer step that overshoots", "one fragment"],
)
def test_the_global_model_has_the_weighted_mean_of_the_learners_statistics(settings: dict[str, Any]) -> None:
    learners = {name: Normalizing(batch) for name, batch in BATCHES.items()}
    run_of(learners, normalized(), steps=24, sync_every=6, **settings).run()
    a, b = (learner.tokens_in_final_buffers() for learner in learners.values())  # b may end a step after the pacer
    var, mean = weighted_statistics(b / (a + b))
    for learner in learners.values():
        assert learner.session.finished
        assert learner.evaluations
        torch.testing.assert_close(learner.model.get_buffer("0.running_var"), var)
        torch.testing.assert_close(learner.model.get_buffer("0.running_mean"), mean)
        check_evaluation(learner.model, b / (a + b))


def with_buffers(**buffers: Tensor) -> nn.Module:
    model = nn.Linear(4, 1)
    for name, values in buffers.items():
        model.register_buffer(name, values)
    return model


def averaged(model: nn.Module, **options: Any) -> list[str]:
    return [spec.name for spec in layout_of(model, **options).averaged]


def test_constants_cost_no_fragment() -> None:
    model = with_buffers(
        inv_freq=torch.rand(16),
        pe=torch.rand(1, 32, 8),
        causal_mask=torch.ones(8, 8).tril(),
        blocked=torch.full((2, 2), -torch.inf).triu(1),
        ids=torch.arange(8),
        table=torch.rand(512, 512),
    )
    model.register_buffer("cache", torch.zeros(3), persistent=False)
    attention = nn.Module()
    attention.register_buffer("bias", torch.ones(1, 1, 8, 8).tril())
    assert averaged(nn.Sequential(model, attention)) == []


def test_statistics_of_any_size_and_small_unknown_buffers_are_averaged() -> None:
    model = nn.Sequential(with_buffers(expert_bias=torch.zeros(8)), nn.BatchNorm1d(2**18))
    assert averaged(model) == ["0.expert_bias", "1.running_mean", "1.running_var"]


def test_merge_names_further_buffers_to_average() -> None:
    model = with_buffers(codebook=torch.rand(512, 512), count=torch.tensor(0))
    assert averaged(model, merge={"codebook": "mean"}) == ["codebook"]
    assert "merge=" in layout_of(model).difference(layout_of(model, merge={"codebook": "mean"}))
    with pytest.raises(SettingError, match="count"):
        layout_of(model, merge={"count": "mean"})
    with pytest.raises(SettingError, match="codebook"):
        layout_of(model, merge={"codebook": "rda"})


def test_a_frozen_backbone_may_have_another_dtype_on_each_learner() -> None:
    def with_backbone(dtype: torch.dtype) -> nn.Module:
        return nn.Sequential(nn.BatchNorm1d(4, dtype=dtype).requires_grad_(False), nn.Linear(4, 1))

    assert layout_of(with_backbone(torch.float32)).difference(layout_of(with_backbone(torch.bfloat16))) == ""


class Drifting(OwnLearner):
    """Has a constant of unknown purpose, and changes a frozen parameter and a counter."""

    CONSTANT = torch.randn(1000, generator=NOISE) * torch.logspace(-30, 30, 1000)

    def __init__(self, tokens: int) -> None:
        model = with_buffers(features=self.CONSTANT.clone(), count=torch.tensor(0))
        model.get_parameter("bias").requires_grad_(False)
        super().__init__(model, torch.optim.SGD([model.get_parameter("weight")], lr=1e-3))
        self.tokens = tokens

    def train(self) -> int:
        self.model(torch.ones(4)).backward()
        self.optimizer.step()
        self.model.get_parameter("bias").data += 1
        self.model.register_buffer("count", self.model.get_buffer("count") + 1)
        return self.tokens


def test_an_averaged_constant_keeps_its_bits_and_changes_to_static_tensors_are_reported(tmp_path: Path) -> None:
    learners = {name: Drifting(tokens) for name, tokens in {"a": 7, "b": 11, "c": 13}.items()}
    assert averaged(learners["a"].model) == ["features"]
    with logged(tmp_path) as events:
        run_of(learners, Drifting(1).model, steps=24, sync_every=6).run()
        for event in ("buffer_changed", "frozen_changed"):
            assert sorted(each["learner"] for each in events(event)) == ["a", "b", "c"]
    for learner in learners.values():
        assert min(learner.session.adapter.versions) > 1
        assert torch.equal(learner.model.get_buffer("features"), Drifting.CONSTANT)


class Enqueuing(OwnLearner):
    """Changes a counter, and one row of a queue that is too large to be averaged."""

    def __init__(self) -> None:
        model = with_buffers(count=torch.tensor(0), queue=torch.zeros(50_000, 16))
        super().__init__(model, torch.optim.SGD(model.parameters(), lr=1e-3))

    def train(self) -> int:
        self.model(torch.ones(4)).backward()
        self.optimizer.step()
        self.model.get_buffer("count").add_(1)
        self.model.get_buffer("queue")[7] = 1.0
        return 1


def test_the_warning_names_every_changed_buffer_even_if_only_one_row_changed(tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        run_of({"a": Enqueuing()}, Enqueuing().model, steps=12, sync_every=6).run()
        (warning,) = events("buffer_changed")
    assert "count, queue" in warning["message"]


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
    plan = balanced_plan(layout_of(model), 2)
    local_model = LocalModel(model, plan)
    model()
    assert local_model.vector(plan.fragments[1])[:3].tolist() == [1, 1, 1]
    kept = local_model.keep_parameters()
    local_model.load_public([torch.full((fragment.length,), 5.0) for fragment in plan.fragments])
    model()
    assert model.mean.tolist() == [6, 6, 6]
    local_model.put_back(kept)
    assert model.mean.tolist() == [1, 1, 1]


def test_the_layout_does_not_depend_on_calibration_or_on_uninitialized_statistics() -> None:
    def new_model() -> nn.Module:
        return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), torch.ao.quantization.MinMaxObserver())

    used, empty = new_model(), new_model()
    used(torch.randn(8, 4))
    empty.get_buffer("1.running_var").fill_(torch.nan)
    kinds = [[(entry.name, entry.kind) for entry in inventory(model)] for model in (new_model(), used, empty)]
    assert kinds[0] == kinds[1] == kinds[2]
    assert ("1.running_var", "averaged") in kinds[0]
