"""The count of distinct rows, from real sessions to the run's summary, in virtual time."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.net.messages import LearnerHeartbeat, Message, Metrics, Notice
from decoupled_diloco.learner.state.identity import Script
from decoupled_diloco.monitor.plan.request import Machine
from diloco_lab.simulator.network import NetworkPath, VirtualStorage
from facts import assert_mentions
from scripted_run import Learner, Run
from torch.utils.data import DataLoader


class WatchedPath(NetworkPath):
    def __init__(self) -> None:
        super().__init__()
        self.warned_at: dict[str, float] = {}
        self.reports = 0

    def delays(self, message: Message, learner: str, now: float) -> Any:
        if isinstance(message, Notice) and message.kind == "rows_repeated":
            self.warned_at.setdefault(message.name, now)
        self.reports += isinstance(message, Metrics) and bool(message.row_counts)
        return super().delays(message, learner, now)


def train(first_row: int, me: Learner, steps: int = 10**6) -> None:
    """Train on consecutive rows, with the same losses on all learners."""
    for step in range(steps):
        me.spend(0.1)
        for parameter in me.model.parameters():
            parameter.data += 1
        if not me.session.step(8, 5 / (step + 1.1), batch=first_row + 8 * step + torch.arange(8)):
            return
    me.session.close()


def summary(run: Run) -> dict[str, Any]:
    run.finish()
    syncer = run.network.syncer
    return syncer.status.summary(syncer.rounds, "finished", "")


def test_learners_with_the_same_rows_are_warned_early() -> None:
    def undivided(me: Learner) -> None:
        me.session.adapter.feed.declare_loader()
        train(0, me)

    path = WatchedPath()
    run = Run(2, path, steps=200)
    for name in "ab":
        run.add(name, Job(), undivided)
    found = summary(run)
    assert found["distinct_rows"] == pytest.approx(0.5, abs=0.02)
    assert found["warnings"].keys() == {"rows_repeated"}
    assert_mentions(found["warnings"]["rows_repeated"], "50%", "plain DataLoader")
    assert max(path.warned_at["a"], path.warned_at["b"]) < 4


def test_learners_with_different_rows_reach_exactly_one() -> None:
    run = Run(2, steps=100)
    run.add("a", Job(), partial(train, 0))
    run.add("b", Job(), partial(train, 10**6))
    found = summary(run)
    assert (found["distinct_rows"], found["warnings"]) == (1, {})


def test_short_epochs_are_not_repeats_if_the_hashes_arrive_before_the_count_of_rows() -> None:
    class LostHeartbeats(WatchedPath):
        def delays(self, message: Message, learner: str, now: float) -> Any:
            # At first, only a's first step is counted, and none of b's, which starts in a later epoch.
            is_lost = isinstance(message, LearnerHeartbeat) and now < 2.3 and (learner == "b" or now > 0.6)
            return [] if is_lost else super().delays(message, learner, now)

    def read(me: Learner) -> None:
        for (batch,) in me.session.steps(DataLoader(range(2000), 32, shuffle=True)):  # type: ignore[arg-type]
            me.spend(0.02)
            me.session.step(len(batch))

    path = LostHeartbeats()
    run = Run(2, path)
    for name in "ab":
        run.add(name, Job(epochs=6, dataset_size=2000, batch_size=32), read)
    assert summary(run)["distinct_rows"] == pytest.approx(1 / 6, rel=0.3)
    assert not path.warned_at


def test_the_rows_of_a_learner_that_gets_no_part_of_the_job_are_not_repeats() -> None:
    def read(me: Learner) -> None:
        sampler = me.session.sampler(range(1500))
        me.train(data=(row for _ in range(10) for row in sampler))

    run = Run(3, NetworkPath(machines={"thin": Machine(up_mbit=0.002)}))
    for name in ("a", "b", "thin"):
        run.add(name, Job(epochs=1, dataset_size=1500, batch_size=1), read)
    found = summary(run)
    assert run.learners[-1].session.local_steps > 500
    assert found["distinct_rows"] > 0.95
    assert "rows_repeated" not in found["warnings"]


@pytest.mark.parametrize(("steps", "remains"), [(70, True), (700, False)])
def test_a_restarted_learner_is_compared_with_its_past_after_the_syncer_restarts(steps: int, *, remains: bool) -> None:
    path = WatchedPath()
    run = Run(1, path, storage=VirtualStorage(), steps=steps)
    run.add("a", Job(), partial(train, 0, steps=30))
    run.network.at(6, lambda: run.network.kill_syncer(1))
    run.add("a", Job(), partial(train, 0), at=8)
    found = summary(run)
    assert "a" in path.warned_at
    assert found["distinct_rows"] == pytest.approx(1 - 30 / steps, abs=0.06)
    assert ("rows_repeated" in found["warnings"]) == remains


def test_private_sites_send_no_hashes() -> None:
    path = WatchedPath()
    run = Run(2, path, steps=40)
    for name in "ab":
        run.add(name, Script(shared_data=False), partial(train, 0))
    assert summary(run)["distinct_rows"] is None
    assert not path.reports
