"""Whole runs decay their weights as the script does alone, and still clip a learner with a mistyped rate."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import RunSettings, preset
from own_learners import OwnLearner, run_of
from torch import nn

STEPS = 96
RATE = 0.02
WEIGHT_DECAY = 0.1
WIDTH = 128


def initial_model() -> nn.Sequential:
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4)))
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.normal_(parameter, generator=generator)
    return model


class NoisyLearner(OwnLearner):
    """Its gradients are noise, so only weight decay removes the initial weights. The last layer has no gradient."""

    def __init__(self, seed: int, rate: float) -> None:
        model = initial_model()
        super().__init__(model, torch.optim.AdamW(model.parameters(), rate, (0.0, 0.95), weight_decay=WEIGHT_DECAY))
        self._generator = torch.Generator().manual_seed(seed)

    def train(self) -> int:
        for parameter in list(self.model.parameters())[:-1]:
            parameter.grad = torch.randn(WIDTH, WIDTH, generator=self._generator)
        self.optimizer.step()
        return 1


def remaining_shares(rates: Sequence[float], **settings: Any) -> list[float]:
    """Return for each layer how much of its initial weights the final model contains."""
    learners = {f"learner-{seed}": NoisyLearner(seed, rate) for seed, rate in enumerate(rates, 1)}
    run_of(learners, initial_model(), steps=STEPS, sync_every=12, fragments=4, **settings).run()
    pairs = zip(initial_model().parameters(), learners["learner-1"].model.parameters(), strict=True)
    with torch.no_grad():
        return [float((initial * final).sum() / initial.square().sum()) for initial, final in pairs]


ALONE = (1 - RATE * WEIGHT_DECAY) ** STEPS


@pytest.mark.parametrize("codec", ["int4", "f32"])
def test_four_learners_decay_the_weights_as_one_does(codec: str) -> None:
    assert remaining_shares([RATE] * 4, codec_up=codec) == pytest.approx([ALONE, ALONE, ALONE, 1.0], abs=0.01)


def test_the_published_merge_decays_them_more() -> None:
    assert max(remaining_shares([RATE] * 4, weighting="paper")[:-1]) < ALONE - 0.05


@pytest.mark.parametrize("name", ["paper", "streaming", "diloco"])
def test_the_presets_merge_the_decay_with_the_rest_of_a_delta(name: Any) -> None:
    assert not RunSettings(**preset(name, 4)).separates_decay


def test_the_decay_of_a_learner_with_a_mistyped_rate_is_clipped() -> None:
    assert remaining_shares([RATE, RATE, RATE, 100 * RATE])[:-1] == pytest.approx([ALONE] * 3, abs=0.03)
