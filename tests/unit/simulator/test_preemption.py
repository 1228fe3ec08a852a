"""Learners that are preempted with notice and rejoin at once, in virtual time."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.net.messages import LAST_DELTA, Delta, Goodbye, Message
from diloco_lab.simulator.learner_lifetimes import steady
from diloco_lab.simulator.network import NetworkPath
from diloco_lab.simulator.replay import replay
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.tape_reader import read_tape
from diloco_lab.simulator.virtual_run import VirtualRun, counting_run, in_cluster, run


@dataclass(frozen=True, kw_only=True)
class RecordingPath(NetworkPath):
    drops: int = 0
    """Number of last deltas to drop."""
    last: list[tuple[float, Delta]] = field(default_factory=list)
    goodbyes: list[float] = field(default_factory=list)

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        if isinstance(message, Goodbye):
            self.goodbyes.append(now)
        if isinstance(message, Delta) and message.attempt == LAST_DELTA:
            self.last.append((now, message))
            if len(self.last) <= self.drops:
                return ()
        return super().delays(message, learner, now)


def cluster(machines: str, steps: int, drops: int = 0) -> tuple[VirtualRun, RecordingPath]:
    plan = ClusterPlan(learners=3, step_seconds=0.2, machines=machines)
    virtual = in_cluster(counting_run(RunSettings(steps=steps, fragments=24), 10**6, 1000), plan, FailureModel())
    virtual.path = path = RecordingPath(machines=virtual.path.machines, drops=drops)
    return virtual, path


@pytest.mark.parametrize("drops", [0, 10])
def test_a_preempted_learner_loses_no_more_than_one_that_stays(drops: int) -> None:
    virtual, path = cluster("3:life_steps=100", 360, drops)
    stays, _, preempted = ((each.tokens_lost or 0) / (each.tokens_reported or 0) for each in virtual.run().learners)
    assert preempted < stays + 0.01
    assert len({delta.incarnation for _, delta in path.last}) == 3
    steps = [delta.steps_to - delta.steps_from for _, delta in path.last[:20]]
    assert steps == sorted(steps, reverse=True)


def test_the_upload_ends_with_the_notice_and_delays_no_other_learner() -> None:
    virtual, path = cluster("3:life_steps=100", 300, drops=1000)
    outcome = virtual.run()
    assert path.goodbyes[0] - path.last[0][0] == pytest.approx(25, abs=0.3)
    assert outcome.virtual_seconds < 1.01 * cluster("", 300)[0].run().virtual_seconds
    assert (outcome.learners[2].tokens_reported or 0) > 150_000, "its successor waited for the name"


def test_a_kill_during_the_last_deltas_keeps_those_that_arrived() -> None:
    def merged_tokens(killed_at: float) -> int:
        virtual, _ = cluster("3:life_steps=50,up_mbit=2", 100)
        virtual.members = [*virtual.members[:2], replace(virtual.members[2], incarnations=[(steady(0.2), killed_at)])]
        leaver = virtual.run().learners[2]
        assert leaver.tokens_merged is not None
        assert leaver.tokens_merged + (leaver.tokens_lost or 0) == leaver.tokens_reported == 50_000
        return leaver.tokens_merged

    virtual, path = cluster("3:life_steps=50,up_mbit=2", 100)
    virtual.run()
    began = path.last[0][0]
    assert merged_tokens(began + 0.01) < merged_tokens(began + 0.7) < merged_tokens(began + 1.5)


def test_last_deltas_replay_bit_for_bit(tmp_path: Path) -> None:
    corpus = tmp_path / "corpus.txt"
    corpus.write_text(" ".join(map(str, range(20_000))))
    task = TaskSettings(layers=1, width=32, sequence_length=8)
    plan, settings = ClusterPlan(machines="2:life_steps=7"), RunSettings(steps=20, sync_every=4)
    results = run(plan, settings, task, FailureModel(), data=corpus, tape=tmp_path / "tape")
    tape = read_tape(tmp_path / "tape")
    assert sum(row["delta"]["attempt"] == LAST_DELTA for row in tape.syncer.rows if row["what"] == "answer") >= 4
    assert replay(tape, corpus).model_hash == results["model_hash"]
