"""The adaptive sync interval in the virtual network."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import ADAPTIVE, SHORTEST, RunSettings
from decoupled_diloco.common.net.messages import Message, SyncerHeartbeat
from decoupled_diloco.monitor.plan.forecast import forecast
from decoupled_diloco.monitor.plan.request import Machine, PlanRequest
from diloco_lab.cli.commands import run_command
from diloco_lab.simulator.learner_lifetimes import VirtualMember, steady
from diloco_lab.simulator.network import NetworkPath, VirtualLink
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.tape_reader import read_tape
from diloco_lab.simulator.virtual_run import VirtualRun, counting_run, in_cluster
from facts import assert_mentions, numbers_in

PARAMETERS, STEP_SECONDS = 10**7, 0.25


def cluster(steps: int, sync_every: int = ADAPTIVE, tape: Path | None = None, **plan: Any) -> VirtualRun:
    settings = RunSettings(steps=steps, sync_every=sync_every)
    run = counting_run(settings, PARAMETERS, 1000, tape=tape)
    machines = ClusterPlan(**{"step_seconds": STEP_SECONDS, "cost_only": True, "params": PARAMETERS} | plan)
    return in_cluster(run, replace(machines, latency_seconds=0.001), FailureModel())


def intervals_of(run: VirtualRun) -> list[int]:
    """Return a list to which the run adds every H that it announces."""
    size_of, intervals = run.size_of, list[int]()
    clock = run.rounds.clock
    schedules = [clock.schedule]

    def checked_size(message: Message) -> int:
        if clock.schedule != schedules[-1]:
            schedules.append(clock.schedule)
            assert clock.round_id % clock.schedule.P == 0, "H changes at a cycle boundary"
        if isinstance(message, SyncerHeartbeat) and (H := message.chosen_sync_every) and intervals[-1:] != [H]:
            intervals.append(H)
            if run.storage is not None:
                logged = (bytes(records[0]) for records in run.storage.entries.values())
                assert any(b'"sync_every":%d,' % H in entry for entry in logged), "and once it is durable"
        return size_of(message)

    run.size_of = checked_size
    return intervals


@pytest.mark.parametrize(("steps", "learners", "expected"), [(100, 2, 4), (720, 2, 18), (1000, 2, 24), (200, 1, 24)])
def test_fast_links_get_24_steps_or_fewer_in_a_short_run_of_several(steps: int, learners: int, expected: int) -> None:
    outcome = cluster(steps, learners=learners).run()
    assert outcome.metrics.sync_every == expected
    assert outcome.virtual_seconds < 1.1 * steps * STEP_SECONDS


def test_auto_merges_every_third_step_at_full_pace_and_the_tape_replays(tmp_path: Path) -> None:
    outcome = cluster(120, SHORTEST, tmp_path).run()
    choice = outcome.metrics.sync_choice or ""
    assert numbers_in(choice) == [3, 24.7, 24.7], "the interval, and the hourly traffic in each direction"
    assert_mentions(choice, "fast", "24.7 GB")
    assert (outcome.metrics.cycles or 0) >= (120 - 3 * 24) // 3
    assert outcome.virtual_seconds < 1.1 * 120 * STEP_SECONDS
    assert (outcome.metrics.useful_share or 0) > 0.95
    assert replay_decisions(read_tape(tmp_path)).merges == outcome.metrics.merges


def test_home_links_keep_up_with_fast_steps() -> None:
    run = cluster(2000, step_seconds=0.05, megabit=20)
    intervals, outcome = intervals_of(run), run.run()
    assert intervals[-1] == pytest.approx(83, abs=8)
    assert len(intervals) <= 2
    assert all((learner.merged_share or 0) > 0.85 for learner in outcome.learners)
    assert (outcome.metrics.seconds or 0) < 1.1 * 2000 * 0.05


@pytest.mark.parametrize("machines", ["2:up_mbit=5", "2:down_mbit=10", "2:rtt_ms=4000"])
def test_a_thin_or_far_link_gets_the_planned_interval_and_merged_share(machines: str) -> None:
    outcome = cluster(2000, machines=machines).run()
    plan = forecast(PlanRequest(step_seconds=STEP_SECONDS, steps=2000, machines=machines), PARAMETERS)
    assert plan.sync_every > 30
    assert outcome.metrics.sync_every == pytest.approx(plan.sync_every, rel=0.1)
    for learner, machine in zip(outcome.learners, plan.machines, strict=True):
        assert learner.merged_share == pytest.approx(machine.merged_share, abs=0.07)


@pytest.mark.parametrize("machines", ["3:up_mbit=4", "3:down_mbit=7"])
def test_a_thin_link_does_not_raise_the_interval_of_a_short_run(machines: str) -> None:
    run = cluster(480, learners=3, machines=machines)
    intervals, outcome = intervals_of(run), run.run()
    plan = forecast(PlanRequest(step_seconds=STEP_SECONDS, steps=480, machines=machines), PARAMETERS)
    assert intervals == [plan.sync_every] == [12]
    assert_mentions(outcome.metrics.sync_choice or "", "too short for learner-3")


@pytest.mark.parametrize("kill_seconds", [0.0, 100.0], ids=["one syncer", "a restart after the change"])
def test_the_interval_rises_for_a_late_learner_that_could_not_join_otherwise(kill_seconds: float) -> None:
    faults: dict[str, Any] = {"kill_seconds": kill_seconds, "outage_seconds": 1} if kill_seconds else {}
    run = cluster(1500, learners=1, late=1, late_seconds=30, machines="2:down_mbit=7", storage_seconds=0.01, **faults)
    intervals, outcome = intervals_of(run), run.run()
    assert intervals == [24, 48]
    assert "learner-2" in (outcome.metrics.sync_choice or "")
    assert (outcome.learners[1].merged_share or 0) > 0.7
    assert outcome.virtual_seconds < 1.1 * 1500 * STEP_SECONDS


@pytest.mark.parametrize(("sync_every", "joins"), [(ADAPTIVE, True), (24, False)])
@pytest.mark.slow
def test_a_join_on_a_slow_downlink_times_out_only_if_the_interval_cannot_rise(
    monkeypatch: pytest.MonkeyPatch, sync_every: int, joins: bool
) -> None:
    """A cycle takes 48 s, so H rises long after the learner has found its downlink too slow."""
    begins, timeout_seconds, outcomes, wake = 60.0, 20.0, list[bool](), VirtualLink.wake

    def watched(link: VirtualLink) -> None:
        if link.name == "late" and not outcomes:
            if link.has_joined:
                outcomes.append(not link.mailbox.connection.slow_downlink)
            elif link.now() - max(begins, link.mailbox.connection.progress_at) > timeout_seconds:
                outcomes.append(False)
            if outcomes:
                link.abandon()
        wake(link)

    monkeypatch.setattr(VirtualLink, "wake", watched)
    run = cluster(1000, sync_every, step_seconds=2, learners=1)
    run.members = [run.members[0], VirtualMember("late", [(steady(2, begins=begins), math.inf)])]
    run.path = NetworkPath(machines={"late": Machine(down_mbit=0.8)})
    run.run()
    assert outcomes == [joins]


def test_the_interval_falls_again_when_the_thin_link_has_left() -> None:
    run = cluster(1000, machines="2:down_mbit=7")
    run.members = [run.members[0], VirtualMember("learner-2", [(steady(STEP_SECONDS), 100.0)])]
    intervals = intervals_of(run)
    run.run()
    assert max(intervals) == 48
    assert intervals[-1] == 24


def test_a_change_is_cancelled_if_its_cause_is_gone_before_the_cycle_ends() -> None:
    run = cluster(1000, step_seconds=2, learners=2, machines="2:down_mbit=1")
    run.members = [run.members[0], VirtualMember("learner-2", [(steady(2, begins=146), 166.0)])]
    intervals, was_planned = intervals_of(run), list[bool]()
    run.on_progress = lambda _: was_planned.append((run.rounds.clock.next_interval or (0,))[0] > 24)
    run.run()
    assert any(was_planned)
    assert intervals == [24]


def test_slow_storage_raises_the_interval_instead_of_slowing_the_run() -> None:
    outcome = cluster(1000, storage_seconds=2).run()
    assert (outcome.metrics.sync_every or 0) >= 64
    assert outcome.virtual_seconds < 1.8 * 1000 * STEP_SECONDS  # four times as long at H = 24


def test_a_learner_with_little_compute_does_not_lengthen_the_interval() -> None:
    outcome = cluster(1000, machines="2:up_mbit=2,slowdown=8").run()
    assert outcome.metrics.sync_every == 24
    assert "learner-2" in (outcome.metrics.sync_choice or "")


@pytest.mark.parametrize(("adopt", "expected"), [((), 3), (("--adopt", "overwrite"), 6)])
def test_near_learners_rebase_unless_told_otherwise(
    adopt: tuple[str, ...], expected: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_SYNC_EVERY", "shortest")
    assert run_command(["simulate", "run", "--cost-only", "--params", "1e6", "--steps", "80", "--json", *adopt]) == 0
    assert json.loads(capsys.readouterr().out)["sync_every"] == expected


def test_the_choice_may_be_less_than_an_explicit_number_of_fragments(capsys: pytest.CaptureFixture[str]) -> None:
    options = (
        "--sync-every shortest --fragments 8 --steps 90 --kill-seconds 75"  # the restarted syncer restores the choice
    )
    assert run_command(f"simulate run --cost-only --params 1e6 --json {options}".split()) == 0
    assert json.loads(capsys.readouterr().out)["sync_every"] == 3
