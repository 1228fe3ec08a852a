"""What happens to a run while one of its learners has a far higher loss than the others."""

from __future__ import annotations

import math
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
from decoupled_diloco.common.config import preset
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.learner.state.identity import Script
from diloco_lab.simulator.network import VirtualStorage
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from scripted_run import Learner, Run

STEPS = 100
UNNOTICED_STEPS = 30
"""The steps of `bad` in 6 s: three heartbeats until its peers have a history, and three high losses."""


class Team:
    """Learners a and b add 1 to every weight per step. The faster `bad` subtracts 1, and claims most tokens."""

    def __init__(
        self, *, in_epochs: bool = False, should_fall: bool | None = True, eval_loss: float = 0, **options: Any
    ) -> None:
        self.eval_loss = eval_loss
        self.run, self.in_epochs = Run(3, **{"sync_every": 4, **options}), in_epochs
        self.recovers_at = self.others_leave_at = math.inf
        self.rows: dict[str, list[int]] = {}
        job = Job(epochs=1, dataset_size=3 * STEPS, batch_size=1) if in_epochs else Job(steps=STEPS)
        for name in ("bad", "a", "b"):
            self.run.add(name, Script(job, loss_should_fall=should_fall), self._train)

    def _train(self, me: Learner) -> None:
        name, noise, network = me.link.name, Random(me.link.name), self.run.network
        rows = me.session.sampler(range(3 * STEPS)) if self.in_epochs else range(STEPS)
        if name == "a" and self.eval_loss:
            me.session.log(eval_loss=self.eval_loss)
        for row in (row for _ in count() for row in rows):
            me.spend(0.2 if name == "bad" else 0.4)
            is_bad = name == "bad" and network.now < self.recovers_at
            for parameter in me.model.parameters():
                parameter.data += -1 if is_bad else 1
            self.rows.setdefault(name, []).append(row)
            if not me.session.step(10 if name == "bad" else 1, noise.gauss(5 if is_bad else 2, 0.01)):
                return
            if name != "bad" and network.now > self.others_leave_at:
                return

    def merged_steps_of_bad(self) -> float:
        return self.run.network.rounds.accounts.ledger.account("bad").merged / 10


def test_it_is_not_merged_does_not_set_the_pace_and_is_reported(tmp_path: Path) -> None:
    team = Team(tape=tmp_path)
    final = team.run.finish(*team.run.learners)
    assert team.merged_steps_of_bad() <= UNNOTICED_STEPS
    assert len(team.rows["a"]) >= STEPS - UNNOTICED_STEPS
    assert min(final) >= STEPS - 2 * UNNOTICED_STEPS
    syncer = team.run.network.syncer
    assert "is excluded" in syncer.status.outliers.warnings["bad"]
    assert not syncer.end_of_run.missing_work
    assert replay_decisions(read_tape(tmp_path)).complete


def test_the_others_train_on_its_rows() -> None:
    team = Team(in_epochs=True)
    team.run.finish(*team.run.learners)
    assert len({*team.rows["a"], *team.rows["b"], *team.rows["bad"][:UNNOTICED_STEPS]}) == 3 * STEPS
    assert team.run.rounds.shared is not None
    assert team.run.rounds.shared.passes == pytest.approx(1, abs=0.03)


def test_it_stays_excluded_after_a_restart_of_the_syncer() -> None:
    team = Team(storage=VirtualStorage())
    team.run.network.at(12, partial(team.run.network.kill_syncer, 2))
    team.run.finish(*team.run.learners)
    assert team.merged_steps_of_bad() <= UNNOTICED_STEPS


@pytest.mark.parametrize("in_epochs", [False, True])
@pytest.mark.parametrize("event", ["recovers_at", "others_leave_at"])
def test_it_is_readmitted_if_it_recovers_or_the_quorum_needs_it(event: str, in_epochs: bool) -> None:
    team = Team(in_epochs=in_epochs)
    setattr(team, event, 8)
    team.run.finish(team.run.learners[0])
    assert team.merged_steps_of_bad() > 50
    assert not team.run.rounds.ending.ended_early


def test_a_script_that_evaluates_its_training_loss_need_not_declare_it() -> None:
    team = Team(should_fall=None, eval_loss=2.5)
    team.run.finish(*team.run.learners)
    assert team.merged_steps_of_bad() <= UNNOTICED_STEPS


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"should_fall": False, "eval_loss": 2.5}, ""),
        ({"should_fall": None, "eval_loss": 40}, ""),  # such as the Frechet distance of a GAN
        ({"should_fall": None, "eval_loss": -2}, ""),  # such as a negated reward
        ({"should_fall": None}, "loss_should_fall=True"),
        ({"quorum": 3}, "can ruin the model"),
        ({"exclude_outliers": False}, "can ruin the model"),
    ],
    ids=str,
)
def test_nobody_is_excluded(options: dict[str, Any], advice: str) -> None:
    team = Team(**options)
    team.run.finish()
    assert team.merged_steps_of_bad() == pytest.approx(len(team.rows["bad"]), abs=2)
    warning = team.run.network.syncer.status.outliers.warnings.get("bad", "")
    assert advice in warning if advice else not warning


def test_the_published_methods_exclude_nobody() -> None:
    assert not any(preset(name, 3)["exclude_outliers"] for name in ("paper", "diloco", "streaming"))
