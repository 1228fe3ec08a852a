"""`diloco plan`. A real run is compared with its plan in tests/lab/test_bench.py."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.monitor.plan.forecast import Forecast, forecast
from decoupled_diloco.monitor.plan.request import PlanRequest
from diloco_lab.cli import commands as lab
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.virtual_run import counting_run, in_cluster

PARAMETERS = 10**7


def planned(**options: Any) -> Forecast:
    return forecast(PlanRequest(**{"step_seconds": 0.2, "steps": 240} | options), PARAMETERS, 24)


def test_the_example_of_the_page_is_what_the_command_prints(capsys: pytest.CaptureFixture[str]) -> None:
    page = (Path(__file__).parents[3] / "docs" / "plan.md").read_text()
    command = next(line for line in page.splitlines() if line.startswith("    diloco plan"))
    assert run_command(shlex.split(command)[1:]) == 0
    assert indent(capsys.readouterr().out, "    ") in page


def test_link_rates_agree_with_simulate_bandwidth(capsys: pytest.CaptureFixture[str]) -> None:
    options = "--params 1e9 --step-seconds 2 --sync-every 12 --codec-down bf16 --json"
    assert lab.run_command(f"simulate bandwidth {options} --utilization 0.99999".split()) == 0
    assert run_command(f"plan {options} --steps 12".split()) == 0
    bandwidth, plan = map(json.loads, capsys.readouterr().out.splitlines())
    for direction in ("up", "down"):
        expected = 1000 * bandwidth["this_system"][f"learner_{direction}"]
        assert plan[f"needed_{direction}_mbit"] == pytest.approx(expected, rel=0.005)


def test_the_formulas_agree_with_a_run_on_the_virtual_network() -> None:
    machines = "2:slowdown=10 3:rtt_ms=400,up_mbit=6 4:rtt_ms=100,life_steps=200"
    plan = planned(steps=720, sync_every=24, machines=machines)
    cluster = ClusterPlan(
        learners=4, step_seconds=0.2, machines=machines, latency_seconds=0.001, cost_only=True, params=PARAMETERS
    )
    run = counting_run(RunSettings(steps=720, sync_every=24), PARAMETERS, 1000)
    simulated = in_cluster(run, cluster, FailureModel()).run()
    assert plan.seconds == pytest.approx(simulated.virtual_seconds, rel=0.05)
    for machine, row in zip(plan.machines, simulated.learners, strict=True):
        assert machine.merged_share == pytest.approx(row.merged_share, abs=0.07)
        assert machine.bytes_down == pytest.approx(row.bytes_down, rel=0.05)


def test_the_recommended_interval_serves_a_thin_link_but_not_at_any_price() -> None:
    plan = planned(steps=500, machines="2:down_mbit=9 3:down_mbit=0.5")
    assert plan.adaptive_reason == "to suit learner-2; too short for learner-3"
    assert plan.needed_down_mbit == pytest.approx(9 / 2, rel=0.05)
    assert [machine.merged_share is not None for machine in plan.machines] == [True, True, False]
    assert plan.problems[-1].startswith("learner-3 cannot join: its downlink delivers 0.5 Mbit/s")


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"steps": 48}, "--steps 48 allows fewer than 10 synchronizations"),
        ({"machines": "2:down_mbit=9"}, "s to join, in a run of 48 s"),
        ({"machines": "2:slowdown=40"}, "of its work: each of its steps takes 40.0 global steps"),
        ({"machines": "3:up_mbit=2"}, "of its work: its link needs --sync-every 129"),
        ({"machines": "2:down_mbit=40,life_steps=30"}, "learner-2 spends most of its time rejoining"),
    ],
)
def test_what_will_not_work_is_named(options: dict[str, Any], problem: str) -> None:
    (found,) = planned(sync_every=24, **options).problems
    assert problem in found


def test_a_fixed_interval_that_no_uplink_carries_slows_the_run_and_loses_work() -> None:
    slowed, *of_machines = planned(sync_every=24, machines="1:up_mbit=1 2:up_mbit=1").problems
    assert slowed.startswith("rounds wait for transfers")
    assert len(of_machines) == 2


def test_a_run_that_is_slowed_by_preemptions_does_not_blame_its_transfers() -> None:
    plan = planned(sync_every=24, megabit=100, machines="1:life_steps=30 2:life_steps=30", learners=2)
    assert plan.problems[0].startswith("rounds wait for preempted machines to rejoin")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--params 1e9", "give --step-seconds"),
        ("--step-seconds 1", "either as --model NAME or as its size"),
        ("--step-seconds 1 --params 1e9 --model gpt2", "either as --model NAME or as its size"),
        ("--step-seconds 1 --params 7", "such as 7e9 or 7B"),
        ("--step-seconds 1 --params 7x", "'7x' is not a number such as 1e9, 135M or 7B"),
        ("--step-seconds 1 --params 7B --sync-every 0", "'0' is not a positive integer, adaptive or auto"),
        ("--step-seconds 1 --params 1M --learners 1 --machines 1:life_steps=1", "the run would stall"),
        ("--step-seconds 1 --params 1M --steps 30 --sync-every 1000000", "is longer than the run's 30 --steps"),
        (
            "--step-seconds 1 --params 1M --learners 1 --megabit 0.01 --sync-every 24",
            "use a faster link, or a larger --sync-every",
        ),
        ("--step-seconds nan --params 1e9", "--step-seconds must be at least 0"),
        ("--step-seconds 1 --params 1e9 --lora 8", "--lora needs --model"),
        ("--step-seconds 1 --params 1e9 --machines 2:speed=3", "cannot read '2:speed=3' in --machines"),
        ("--step-seconds 1 --params 1e9 --machines 3:rtt_ms=5 --learners 2", "--machines names learner 3"),
        ("--step-seconds 0.1 --params 1e9 --megabit 1", "longer than the run's 10000 --steps"),
        ("--step-seconds 1 --params 1e9 --megabit 10 --sync-every 24", "which no machine's downlink delivers"),
    ],
)
def test_an_impossible_request_is_one_error(options: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["plan", *options.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert error in line
