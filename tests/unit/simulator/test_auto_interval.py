"""--sync-every auto in the virtual network."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import AUTO, AUTO_START, RunSettings
from decoupled_diloco.common.net.messages import Beat, Message
from decoupled_diloco.common.run.journal import read_journal
from decoupled_diloco.simulator.plan import forecast
from decoupled_diloco.simulator.replay import replay_decisions
from decoupled_diloco.simulator.settings import ClusterPlan, FailureModel, PlanRequest
from decoupled_diloco.simulator.virtual_run import VirtualRun, counting_run, in_cluster

PARAMETERS, STEP_SECONDS = 10**7, 0.25


def cluster(steps: int, tape: Path | None = None, **plan: Any) -> VirtualRun:
    run = counting_run(RunSettings(steps=steps, sync_every=AUTO, adopt="hybrid"), PARAMETERS, 1000, tape=tape)
    machines = ClusterPlan(step_seconds=STEP_SECONDS, cost_only=True, params=PARAMETERS, **plan)
    return in_cluster(run, replace(machines, latency_seconds=0.001), FailureModel())


def test_fast_links_merge_every_third_step_at_full_pace_and_the_tape_replays(tmp_path: Path) -> None:
    outcome = cluster(90, tmp_path).run()
    assert outcome.figures.sync_choice == (
        "--sync-every auto chose 3 (the links are fast); "
        "each learner sends 24.7 GB and receives 24.7 GB of payload per hour"
    )
    assert (outcome.figures.cycles or 0) >= (90 - 1.5 * AUTO_START) // 3
    assert outcome.virtual_seconds < 1.1 * 90 * STEP_SECONDS
    assert (outcome.figures.useful_share or 0) > 0.95
    assert replay_decisions(read_journal(tmp_path)).merges == outcome.figures.merges


@pytest.mark.parametrize("machines", ["2:up_mbit=5", "2:down_mbit=20", "2:rtt_ms=1000"])
def test_a_thin_or_far_link_gets_the_planned_interval_and_merged_share(machines: str) -> None:
    outcome = cluster(600, machines=machines).run()
    plan = forecast(PlanRequest(step_seconds=STEP_SECONDS, steps=600, machines=machines), PARAMETERS)
    assert outcome.figures.sync_every == pytest.approx(plan.sync_every, rel=0.1)
    assert "(to suit learner-2)" in (outcome.figures.sync_choice or "")
    for learner, machine in zip(outcome.learners, plan.machines, strict=True):
        assert learner.merged_share == pytest.approx(machine.merged_share, abs=0.07)


def test_a_downlink_that_is_too_thin_for_the_initial_interval_is_measured_during_its_join() -> None:
    run = cluster(600, machines="2:down_mbit=7")
    chosen_at: list[int] = []
    run.on_progress = lambda t: chosen_at.extend([t] if run.coordinator.rounds.sync_choice else [])
    assert run.run().figures.sync_every == 48
    assert chosen_at[0] < 3 * AUTO_START  # the join takes eight cycles


def test_a_lone_learner_does_not_decide_for_one_that_joins_later() -> None:
    outcome = cluster(400, learners=1, late=1, late_seconds=70, machines="2:up_mbit=8").run()
    assert (outcome.figures.sync_every or 0) > 20
    assert "(to suit learner-2)" in (outcome.figures.sync_choice or "")


@pytest.mark.parametrize("kill_seconds", [3.0, 12.0], ids=["before the choice", "after the choice"])
def test_a_restarted_syncer_announces_only_one_choice(kill_seconds: float) -> None:
    # The late learner would get a much longer interval if the syncer chose again.
    late: dict[str, Any] = {"late": 1, "late_seconds": 12, "machines": "3:up_mbit=20"} if kill_seconds > 10 else {}
    run = cluster(110, kill_seconds=kill_seconds, outage_seconds=1, storage_seconds=0.01, **late)
    size_of, announced = run.size_of, list[tuple[int, int]]()

    def checked_size(message: Message) -> int:
        if isinstance(message, Beat) and message.chosen_sync_every:
            assert run.storage is not None
            assert any(b'"interval"' in bytes(records[0]) for records in run.storage.entries.values())
            announced.append((message.epoch, message.chosen_sync_every))
        return size_of(message)

    run.size_of = checked_size
    outcome = run.run()
    assert set(announced) == ({(1, 3), (2, 3)} if late else {(2, 3)})
    assert outcome.virtual_seconds < 1.3 * 110 * STEP_SECONDS


@pytest.mark.parametrize(("adopt", "expected"), [((), 3), (("--adopt", "overwrite"), 6)])
def test_near_learners_rebase_unless_told_otherwise(
    adopt: tuple[str, ...], expected: int, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_SYNC_EVERY", "auto")
    assert run_command(["simulate", "run", "--cost-only", "--params", "1e6", "--steps", "40", "--json", *adopt]) == 0
    assert json.loads(capsys.readouterr().out)["sync_every"] == expected


def test_the_choice_may_be_less_than_an_explicit_number_of_fragments(capsys: pytest.CaptureFixture[str]) -> None:
    options = "--sync-every auto --fragments 8 --steps 60 --kill-seconds 45"  # the restarted syncer restores the choice
    assert run_command(f"simulate run --cost-only --params 1e6 --json {options}".split()) == 0
    assert json.loads(capsys.readouterr().out)["sync_every"] == 3
