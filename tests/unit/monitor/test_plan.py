"""`diloco plan`. A real run is compared with its plan in tests/lab/test_bench.py."""

from __future__ import annotations

import json
import re
import shlex
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path
from textwrap import indent
from typing import Any

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.monitor.plan.forecast import Forecast, forecast
from decoupled_diloco.monitor.plan.request import PlanRequest
from diloco_lab.cli import commands as lab
from diloco_lab.simulator.settings import ClusterPlan, FailureModel
from diloco_lab.simulator.virtual_run import counting_run, in_cluster
from facts import assert_mentions

PARAMETERS = 10**7


def planned(**options: Any) -> Forecast:
    return forecast(PlanRequest(**{"step_seconds": 0.2, "steps": 240} | options), PARAMETERS, 24)


def test_the_example_of_the_page_is_what_the_command_prints(capsys: pytest.CaptureFixture[str]) -> None:
    page = (Path(__file__).parents[3] / "docs" / "operate" / "plan.md").read_text()
    command = next(line for line in page.splitlines() if line.startswith("    diloco plan"))
    assert run_command(shlex.split(command)[1:]) == 0
    assert indent(capsys.readouterr().out, "    ") in page


def test_a_learner_needs_6_bytes_per_parameter_and_10_in_a_long_evaluation() -> None:
    plan = planned()
    assert plan.learner_memory_bytes == pytest.approx(6 * PARAMETERS, rel=0.001)
    assert plan.learner_eval_memory_bytes == pytest.approx(10 * PARAMETERS, rel=0.001)


def test_link_rates_agree_with_simulate_bandwidth(capsys: pytest.CaptureFixture[str]) -> None:
    options = "--params 1e9 --step-seconds 2 --sync-every 12 --codec-down bf16 --json"
    assert lab.run_command(f"simulate bandwidth {options} --utilization 0.99999".split()) == 0
    assert run_command(f"plan {options} --steps 12".split()) == 0
    bandwidth, plan = map(json.loads, capsys.readouterr().out.splitlines())
    for direction in ("up", "down"):
        expected = 1000 * bandwidth["this_system"][f"learner_{direction}"]
        assert plan[f"needed_{direction}_mbit"] == pytest.approx(expected, rel=0.005)


@pytest.mark.slow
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
    plan = planned(steps=2000, machines="2:down_mbit=9 3:down_mbit=0.5")
    assert re.findall(r"learner-\d", plan.adaptive_reason) == ["learner-2", "learner-3"]
    assert plan.needed_down_mbit == pytest.approx(9 / 2, rel=0.05)
    assert [machine.merged_share is not None for machine in plan.machines] == [True, True, False]
    assert_mentions(plan.problems[-1], "learner-3", "downlink", "500 kbit/s")


def test_a_short_run_keeps_its_interval_and_names_the_thin_link() -> None:
    plan = planned(steps=480, machines="3:up_mbit=5")
    assert plan.sync_every == 12
    assert_mentions(plan.adaptive_reason, "too short for learner-3")
    assert_mentions(plan.problems[0], "learner-3", "link", "--sync-every 52")


@pytest.mark.parametrize(
    ("options", "facts"),
    [
        ({"steps": 48}, ["--steps 48", "10"]),
        ({"machines": "2:down_mbit=9"}, ["learner-2", "join", "48 s"]),
        ({"machines": "2:slowdown=40"}, ["learner-2", "40.0", "batch size"]),
        ({"machines": "3:up_mbit=2"}, ["learner-3", "--sync-every 129"]),
        ({"machines": "2:down_mbit=40,life_steps=30"}, ["learner-2", "preempted"]),
    ],
)
def test_what_will_not_work_is_named(options: dict[str, Any], facts: list[str]) -> None:
    (found,) = planned(sync_every=24, **options).problems
    assert_mentions(found, *facts)


def test_a_fixed_interval_that_no_uplink_carries_slows_the_run_and_loses_work() -> None:
    slowed, *of_machines = planned(sync_every=24, machines="1:up_mbit=1 2:up_mbit=1").problems
    assert_mentions(slowed, "transfers", "--sync-every")
    assert len(of_machines) == 2


def test_a_hub_with_few_cores_is_named_as_the_bottleneck_of_a_large_model() -> None:
    def large(**options: Any) -> Forecast:
        return forecast(PlanRequest(step_seconds=2.0, **options), 7 * 10**9)

    weak, strong, fixed = large(hub_cores=1), large(hub_cores=8), large(hub_cores=1, sync_every=24)
    assert weak.merge_seconds == pytest.approx(8 * strong.merge_seconds)
    assert large(hub_cores=0).merge_seconds == pytest.approx(2 * weak.merge_seconds)
    assert (strong.sync_every, strong.problems) == (24, [])
    assert weak.sync_every * 2.0 == pytest.approx(2 * weak.merge_seconds, rel=0.02), "merges take half of its time"
    for plan in (weak, fixed):
        assert_mentions(plan.problems[0], "syncer", "--hub-cores", f"--sync-every {weak.sync_every}")
    assert fixed.seconds == pytest.approx(fixed.steps / 24 * fixed.merge_seconds, rel=0.01)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"hub_cores": 1}, "use more --hub-cores"),
        ({"hub_cores": 8, "megabit": 200.0}, "use faster links"),
        ({"hub_cores": 8, "sync_every": 24}, "lower --sync-every"),
        ({"hub_cores": 8, "steps": 30}, "plan a longer run"),
        ({"hub_cores": 1, "sync_every": 12}, "use more --hub-cores"),
        ({"hub_cores": 8, "megabit": 200.0, "sync_every": 24}, "use faster links"),
        ({"hub_cores": 8, "steps": 5, "sync_every": 1}, "plan a longer run"),
    ],
)
def test_the_advice_for_too_few_cycles_names_what_limits_them(options: dict[str, Any], remedy: str) -> None:
    plan = forecast(PlanRequest(step_seconds=1.0, **({"steps": 100} | options)), 7 * 10**8)
    assert plan.problems[0].endswith(remedy)


@pytest.mark.parametrize(
    ("options", "parameters"), [({"steps": 30, "machines": "2:slowdown=3"}, 10**6), ({"sync_every": 12}, 7 * 10**9)]
)
def test_unlimited_links_are_not_blamed(options: dict[str, Any], parameters: int) -> None:
    problems = forecast(PlanRequest(step_seconds=1.0, **options), parameters).problems
    assert problems
    assert not [problem for problem in problems if "link" in problem]


@pytest.mark.parametrize(("up_mbit", "remedy"), [(100, "use faster links"), (1000, "use more --hub-cores")])
def test_the_advice_for_a_slow_run_names_the_tighter_limit(up_mbit: int, remedy: str) -> None:
    machines = f"1:up_mbit=100 2:up_mbit={up_mbit}"
    plan = forecast(PlanRequest(step_seconds=2.0, sync_every=24, hub_cores=1, machines=machines), 7 * 10**9)
    (problem,) = (each for each in plan.problems if each.startswith("rounds wait"))
    assert problem.endswith(remedy)


Plans = list[tuple[PlanRequest, Forecast]]


@pytest.fixture(scope="module")
def plans() -> Plans:
    """Short and long runs, which are limited by the syncer, by some links, by all links or by nothing."""
    machines = ("", "3:up_mbit=2", "2:down_mbit=9", "1:up_mbit=20 2:up_mbit=20", "2:rtt_ms=900", "2:slowdown=8")
    grid = product((1e6, 1e7, 1e8, 3.6e8, 1e9), (60, 200, 10_000), (RunSettings.sync_every, 6, 24, 50), machines)
    found = []
    for params, steps, H, described in grid:
        request = PlanRequest(params=params, step_seconds=0.2, steps=steps, sync_every=H, machines=described)
        with suppress(SettingError):
            found.append((request, forecast(request, int(params))))
    assert len(found) > 200
    return found


def test_no_plan_asks_for_both_a_shorter_and_a_longer_interval(plans: Plans) -> None:
    for _, plan in plans:
        advice = " ".join(plan.problems)
        if "lower --sync-every" in advice:
            assert not re.search("(raise|needs|use|or) --sync-every", advice)


def test_an_advised_interval_leaves_enough_cycles(plans: Plans) -> None:
    pattern = r"(?:needs|use|or) --sync-every (\d+)(?: with --steps (\d+))?"
    for request, plan in plans:
        for H, steps in re.findall(pattern, " ".join(plan.problems)):
            followed = replace(request, sync_every=int(H), steps=int(steps or request.steps))
            assert "cycles" not in " ".join(forecast(followed, plan.parameters).problems)


def test_pinning_the_predicted_interval_adds_no_problem(plans: Plans) -> None:
    for request, plan in plans:
        if request.sync_every == RunSettings.sync_every:
            pinned = forecast(replace(request, sync_every=plan.sync_every), plan.parameters)
            assert len(pinned.problems) <= len(plan.problems), request


@pytest.mark.parametrize("machines", ["2:up_mbit=50", "1:up_mbit=50 2:up_mbit=50"])
def test_the_syncer_is_not_the_bottleneck_if_a_link_is_slower(machines: str) -> None:
    plan = forecast(PlanRequest(step_seconds=2.0, sync_every=24, machines=machines), 7 * 10**9)
    assert "bottleneck" not in " ".join(plan.problems)
    assert_mentions(plan.problems[0], "syncer", "learner-2", "--hub-cores", "faster links")


def test_a_run_that_is_too_short_for_the_syncer_is_refused_with_the_assumed_cores() -> None:
    with pytest.raises(SettingError, match="with --hub-cores 2, the syncer needs"):
        forecast(PlanRequest(step_seconds=2.0, steps=50), 7 * 10**9)


def test_lora_and_a_lone_learner_are_planned_without_flattening() -> None:
    lora = forecast(PlanRequest(step_seconds=0.2), PARAMETERS, is_lora=True)
    assert lora.merge_seconds == planned(learners=1).merge_seconds < planned().merge_seconds / 2


def test_a_run_that_is_slowed_by_preemptions_does_not_blame_its_transfers() -> None:
    plan = planned(sync_every=24, megabit=100, machines="1:life_steps=30 2:life_steps=30", learners=2)
    assert_mentions(plan.problems[0], "rounds", "preempted")


@pytest.mark.parametrize(
    ("options", "facts"),
    [
        ("--params 1e9", ["--step-seconds"]),
        ("--step-seconds 1", ["--model", "--params"]),
        ("--step-seconds 1 --params 1e9 --model gpt2", ["--model", "--params"]),
        ("--step-seconds 1 --params 7", ["--params 7", "7B"]),
        ("--step-seconds 1 --params 7x", ["--params", "7x", "7B"]),
        ("--step-seconds 1 --params 7B --sync-every 0", ["--sync-every", "adaptive", "shortest"]),
        ("--step-seconds 1 --params 1M --learners 1 --machines 1:life_steps=1", ["life_steps"]),
        ("--step-seconds 1 --params 1M --steps 30 --sync-every 1000000", ["--sync-every 1000000", "30", "--steps"]),
        (
            "--step-seconds 1 --params 1M --learners 1 --megabit 0.01 --sync-every 24",
            ["--sync-every 24", "172 kbit/s"],
        ),
        ("--step-seconds nan --params 1e9", ["--step-seconds", "nan"]),
        ("--step-seconds 1 --params 1e9 --lora 8", ["--lora", "--model"]),
        ("--step-seconds 1 --params 1e9 --machines 2:speed=3", ["--machines", "2:speed=3", "slowdown"]),
        ("--step-seconds 1 --params 1e9 --machines 3:rtt_ms=5 --learners 2", ["--machines", "3", "--learners"]),
        ("--step-seconds 0.1 --params 1e9 --megabit 1", ["--sync-every", "10000", "--steps"]),
        ("--step-seconds 1 --params 1e9 --megabit 10 --sync-every 24", ["--sync-every 24", "downlink"]),
    ],
)
def test_an_impossible_request_is_one_error(options: str, facts: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["plan", *options.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert_mentions(line, *facts)
