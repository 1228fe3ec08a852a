"""Run length and early ends: real sessions and cores, driven by ordinary training loops in virtual time."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.net.messages import Message, Stop
from decoupled_diloco.learner.state.identity import Script
from decoupled_diloco.monitor.plan.request import Machine
from diloco_lab.simulator.network import NetworkPath, VirtualStorage
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from scripted_run import Learner, LossyPath, Run


@pytest.mark.parametrize(
    ("steps", "seconds", "pause", "swaps"),
    [(1, 0.1, 0, False), (24, 1e-4, 0, False), (100, 2e-3, 0.5, False), (24, 2, 30, True), (50, 0.1, 5, False)],
)
def test_a_lone_learner_takes_exactly_its_steps(steps: int, seconds: float, pause: float, swaps: bool) -> None:
    run = Run()
    learner = run.add("a", Job(steps=steps), lambda me: me.train(seconds, pause=pause, swaps=swaps))
    assert run.finish(learner) == pytest.approx([steps] * 4)
    assert learner.progress == list(range(steps))
    assert learner.session.progress.step == learner.session.adapter.settings.steps == steps
    assert not run.rounds.ending.ended_early
    assert run.network.now < 1.1 * steps * (seconds + pause / 10) + 5


@pytest.mark.parametrize(
    ("options", "shared", "steps"),
    [
        ({"learners": 4}, True, 40),
        ({}, True, 40),
        ({"learners": 4}, False, 160),
        ({"learners": 4, "steps": 30}, True, 30),
    ],
)
def test_epochs_over_shared_data_are_divided(
    options: dict[str, Any], shared: bool, steps: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The lag of the progress depends on when heartbeats are sent, and announcing a new interval would shift them.
    monkeypatch.setattr("decoupled_diloco.common.config.FAST_LINK_SYNC_EVERY", 12)
    monkeypatch.setattr("decoupled_diloco.syncer.rounds.interval.MIN_CYCLE_SECONDS", 0)
    run, length = Run(tape=tmp_path, **options), Script(Job(steps=160, epochs=2), shared)
    for at, name in enumerate("abcd"):
        run.add(name, length, lambda me: me.train(0.05, pause=1.0), at)
    run.finish(*run.learners)
    assert (run.rounds.clock.t, run.rounds.clock.pacing.passes_per_step) == (steps, (4 if shared else 1) / 80)
    for learner in run.learners:
        assert learner.session.local_steps == pytest.approx(steps, abs=2)
        assert learner.progress == pytest.approx(range(len(learner.progress)), abs=2)
    assert replay_decisions(read_tape(tmp_path)).complete


@pytest.mark.parametrize("announced", [0, 2])
@pytest.mark.parametrize("sizes", [(800, 40), (40, 800)])
def test_the_largest_private_site_sets_the_length(sizes: tuple[int, int], announced: int) -> None:
    run = Run(learners=announced)
    for at, size in enumerate(sizes):
        length = Script(Job(epochs=2, dataset_size=size, batch_size=20), shared_data=False)
        run.add(f"site-{size}", length, lambda me: me.train(0.05), at)
    run.finish(*run.learners)
    assert run.rounds.clock.t == 80


def test_slow_far_and_late_learners_do_not_change_the_pace() -> None:
    run, length = Run(path=NetworkPath(machines={"far": Machine(rtt_ms=300)}), sync_every=12), Job(steps=150)
    run.add("a-slow", length, lambda me: me.train(1.0))
    run.add("far", length, Learner.train)
    near = run.add("near", length, Learner.train)
    run.add("late", length, Learner.train, at=8)
    run.finish(*run.learners)
    assert near.session.local_steps == pytest.approx(150, rel=0.05)
    clock = run.rounds.clock
    assert clock.t / (clock.round_id - 4) == pytest.approx(clock.schedule.steps_between, rel=0.15)


def test_scripts_without_a_length_start_together_and_take_the_steps_of_the_run() -> None:
    run = Run(learners=2, steps=40)
    first, late = (run.add(f"at-{at}", Job(), Learner.train, at) for at in (0, 20))
    run.finish(first, late)
    assert first.progress == list(range(40))
    assert late.session.local_steps == pytest.approx(40, abs=1)


def test_a_pause_of_one_learner_does_not_speed_up_its_schedule() -> None:
    def pausing(me: Learner) -> None:
        me.train(0.02, range(30))
        me.spend(2.5)
        for _ in range(60):
            assert me.train(0.02, range(1)).progress.step <= steady.session.local_steps + 4

    run = Run(2, sync_every=96)
    steady = run.add("a", Job(steps=260), lambda me: me.train(0.02))
    run.add("b", Job(steps=260), pausing)
    run.finish(steady)


class BlockedUplink(NetworkPath):
    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        return () if message.KIND == "delta" and now < 60 else super().delays(message, learner, now)


def test_a_run_does_not_finish_while_its_work_cannot_be_delivered() -> None:
    run = Run(path=BlockedUplink())
    assert run.finish(run.add("a", Job(steps=20), Learner.train)) == pytest.approx([20] * 4)


@pytest.mark.parametrize("length", [Job(), Job(steps=400)])
@pytest.mark.parametrize(("quorum", "path"), [(1, None), (3, None), (3, LossyPath())])
def test_a_run_ends_when_all_are_out_of_data(length: Job, quorum: int, path: NetworkPath | None) -> None:
    run = Run(3, path, quorum=quorum)
    run.add("a", length, lambda me: me.train(data=range(10)).finish())
    run.add("b", length, lambda me: me.train(data=range(60)).finish())
    run.add("c", length, lambda me: me.train(data=range(1)).finish(), at=0.5)
    assert min(run.finish(*run.learners)) > 30
    assert run.rounds.ending.ended_early
    assert run.learners[1].session.local_steps == 60
    # If a Goodbye is lost, the syncer outlives the run by its quiet period.
    assert run.network.syncer.status.sums.now < 25


@pytest.mark.parametrize("length", [Job(), Job(steps=400)])
def test_only_a_learner_with_the_right_stops_the_run(length: Job) -> None:
    run = Run(3)
    guest = run.add("a", length, lambda me: me.train(data=range(10)).stop_run())
    owner = run.add("b", length, lambda me: me.train(data=range(30)).stop_run())
    other = run.add("c", length, Learner.train)
    owner.link.may_stop = True
    run.finish(owner, other)
    assert (guest.outcome.result(), owner.outcome.result(), run.rounds.ending.ended_early) == (
        False,
        True,
        "stopped by b",
    )
    assert 15 < other.session.progress.step == run.rounds.clock.t <= 31


def preempted(me: Learner) -> None:
    me.train(data=range(20))
    me.link.may_stop = True
    me.link.mailbox.preempt(me.network.now)
    assert not me.session.finish()
    assert not me.session.stop_run()


def test_preemption_of_all_learners_does_not_end_the_run() -> None:
    run = Run(2)
    for name in "ab":
        run.add(name, Job(steps=50), preempted)
    returned = run.add("a", Job(steps=50), Learner.train, at=100)
    run.finish(returned)
    assert returned.progress == list(range(20, 50))


def test_a_learner_that_is_out_of_data_waits_for_a_preempted_one() -> None:
    run = Run(2)
    run.add("a", Job(steps=50), preempted)
    idle = run.add("b", Job(steps=50), lambda me: me.train(data=range(5)).finish())
    run.finish(idle, run.add("a", Job(steps=50), Learner.train, at=90))
    assert run.rounds.clock.t == 50


def test_steps_below_the_quorum_do_not_count() -> None:
    run = Run(quorum=2)
    run.add("a", Job(steps=50), preempted)
    stays, late = run.add("b", Job(steps=50), Learner.train), run.add("c", Job(steps=50), Learner.train, at=10)
    run.finish(stays, late)
    assert late.session.local_steps == pytest.approx(30, abs=2)


def test_stopping_a_run_without_learners_merges_their_last_deltas() -> None:
    run = Run()
    run.add("a", Job(steps=50), preempted)
    run.network.at(10, lambda: run.network.syncer.receive(Stop(run="run", name="operator"), 10, 10))
    assert run.finish() == pytest.approx([20] * 4)


@pytest.mark.parametrize("away_seconds", [3, 20], ids=["mid-run", "past the end"])
def test_steps_during_a_syncer_outage_are_counted_and_merged_once(away_seconds: float) -> None:
    run = Run(storage=VirtualStorage(0.01))
    learner = run.add("a", Job(steps=100), Learner.train)
    run.network.at(4, partial(run.network.kill_syncer, away_seconds))
    assert run.finish(learner) == [100] * 4
    assert learner.progress == list(range(100))
    assert run.network.rounds.accounts.ledger.total().merged == 100


@pytest.mark.parametrize("is_killed", [False, True], ids=["storage outage", "killed before publishing"])
def test_a_delayed_update_does_not_overwrite_the_work_of_an_outage(is_killed: bool) -> None:
    storage = VirtualStorage(0.01)
    run = Run(2, storage=storage, adopt="overwrite", sync_every=24)
    learners = [run.add(name, Job(steps=100), lambda me: me.train(data=range(100)).finish()) for name in "ab"]

    def kill_once_logged() -> None:
        wal = run.network.syncer.wal
        if wal.writing and max(storage.entries) > wal.position:
            run.network.kill_syncer(20)
        else:
            run.network.at(run.network.now + 0.002, kill_once_logged)

    run.network.at(3, kill_once_logged if is_killed else partial(setattr, storage, "away_until", 23))
    final = run.finish(*learners)
    assert run.network.now > 23
    assert 95 <= final[0] <= final[-1] <= 100
    assert run.network.rounds.accounts.ledger.total().merged == pytest.approx(sum(final) / 2, abs=2)


@pytest.mark.parametrize("pacer_steps", [100, 60], ids=["the pacer finishes", "the pacer leaves"])
def test_nobody_trains_past_the_end_during_a_syncer_outage(pacer_steps: int) -> None:
    run = Run(2, storage=VirtualStorage(0.01))
    run.add("a", Job(steps=100), lambda me: me.train(data=range(pacer_steps)))
    other = run.add("b", Job(steps=100), Learner.train)
    run.network.at(4, partial(run.network.kill_syncer, 20))
    assert run.finish(other) == pytest.approx([100] * 4, abs=8)
    assert other.session.local_steps == pytest.approx(100, abs=8)


@pytest.mark.parametrize("away_seconds", [5, 20])
def test_a_slow_first_learner_that_restarts_with_the_syncer_does_not_prolong_a_keyed_run(away_seconds: float) -> None:
    run, length = Run(3, storage=VirtualStorage(0.01), key=Path("syncer.key"), limit_seconds=400), Job(steps=400)
    run.add("a", length, lambda me: me.train(1.0, range(10)))
    fast = [run.add(name, length, lambda me: me.train(0.1), at=0.5) for name in "bc"]
    run.network.at(9, partial(run.network.kill_syncer, away_seconds))
    restarted = run.add("a", length, lambda me: me.train(1.0), at=9 + away_seconds)
    run.finish(restarted, *fast)
    assert [learner.session.local_steps for learner in fast] == pytest.approx([400, 400], rel=0.02)


def test_steps_that_a_fast_pacer_never_took_are_not_counted() -> None:
    run = Run(2, storage=VirtualStorage(0.01))
    fast = run.add("a", Job(steps=150), lambda me: me.train(0.1, range(50)))
    slow = run.add("b", Job(steps=150), lambda me: me.train(1.0))
    run.network.at(5, partial(run.network.kill_syncer, 20))
    run.finish(slow)
    assert fast.session.local_steps + slow.session.local_steps == pytest.approx(150, rel=0.15)
    assert slow.progress[-50:] == list(range(100, 150))


def test_a_slow_second_step_does_not_hold_the_schedule_at_its_end() -> None:
    def recompiling(me: Learner) -> None:
        me.train(0.5, range(1))
        me.spend(40)
        assert me.train(0.5, range(40)).progress.step == pytest.approx(steady.session.local_steps, abs=4)

    run = Run(2, sync_every=12)
    steady = run.add("a", Job(steps=200), lambda me: me.train(0.5))
    run.add("b", Job(steps=200), recompiling)
    run.finish(steady)
