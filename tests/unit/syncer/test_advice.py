"""The advice for a status, when it is repeated, and how it is displayed."""

from __future__ import annotations

import io
from dataclasses import fields, replace
from itertools import pairwise
from typing import Any

import pytest
from decoupled_diloco.common.printable import NAMES
from decoupled_diloco.common.run.metrics import LOST_CAUSES, LearnerMetrics, RunMetrics, Status
from decoupled_diloco.launcher.final_report import show_summary, show_warnings
from decoupled_diloco.monitor.console_without_markup import PlainConsole
from decoupled_diloco.monitor.read_status import RunStatus
from decoupled_diloco.monitor.watch import PlainDisplay, line, table
from decoupled_diloco.syncer.status.advice import Advice, advise, describe_harmful_loss, main_cause_of_loss
from decoupled_diloco.syncer.status.announcer import Announcer
from facts import assert_mentions
from rich.console import Console

RUN = RunMetrics(
    run="it",
    state="running",
    quorum=2,
    learners_live=2,
    sync_every=24,
    typical_step_seconds=1.0,
    merge_interval_seconds=3.0,
    tokens_reported=1000,
)


def learner(name: str, **changes: Any) -> LearnerMetrics:
    healthy = LearnerMetrics(
        name=name, state="live", step_seconds=1.0, can_answer=True, local_steps=10, tokens_reported=100
    )
    return replace(healthy, **changes)


def blocked(waiting_for: str, seconds: float, *learners: LearnerMetrics) -> str:
    live = sum(each.is_connected for each in learners)
    run = replace(RUN, waiting_for=waiting_for, waiting_seconds=seconds, learners_live=live)
    return next((advice.message for advice in advise(run, learners) if advice.kind == "blocked"), "")


def test_a_healthy_run_gets_no_advice() -> None:
    run = replace(RUN, waiting_for="deltas", waiting_seconds=3.0, tokens_lost_overwritten=60, tokens_lost_left=10)
    assert advise(run, [learner("a", recent_merged_share=0.9), learner("b")]) == []


def test_below_the_quorum_missing_learners_are_named_but_not_those_that_left() -> None:
    rows = (
        learner("here"),
        learner("dead", state="lost", can_answer=False, rejected_reason="bad loss"),
        learner("done", state="left", can_answer=False),
    )
    assert not blocked("learners", 2, *rows)
    message = blocked("learners", 6, *rows)
    assert [word in message for word in ("1 of the 2", "here", "dead", "bad loss", "done")] == [True] * 4 + [False]


@pytest.mark.parametrize("busy", [{"state": "stalled"}, {"step_seconds": 0.0}], ids=["saving", "compiling"])
def test_a_connected_learner_that_takes_no_steps_is_named_only_after_a_while(busy: dict[str, Any]) -> None:
    rows = learner("a"), learner("busy", can_answer=False, **busy)
    assert not blocked("learners", 20, *rows)
    assert "busy" in blocked("learners", 61, *rows)


def test_the_patience_for_deltas_follows_the_learners_that_the_quorum_needs() -> None:
    slow = learner("slow", step_seconds=100.0)
    assert not blocked("deltas", 200, learner("a", has_answered=True), slow)
    assert blocked("deltas", 200, learner("a", has_answered=True), learner("b"), slow)


def test_a_message_lists_a_limited_number_of_learners() -> None:
    rows = [learner(f"gone-{i}", state="lost", can_answer=False) for i in range(100)]
    assert blocked("learners", 10, *rows).count("gone-") == NAMES


@pytest.mark.parametrize(
    ("link", "bottleneck", "sync_every"),
    [
        ({"upload_seconds": 80.0, "transit_seconds": 10.0}, "uplink needs", 100),
        ({"upload_seconds": 1.0, "transit_seconds": 19.0}, "round trip", 60),
        ({"step_seconds": 30.0}, "batch size", 90),
        ({"downlink_rate": 1000, "downlink_needed": 3000}, "downlink", 144),
    ],
)
def test_lost_work_gets_its_bottleneck_and_a_sync_interval(
    link: dict[str, Any], bottleneck: str, sync_every: int
) -> None:
    (advice,) = advise(RUN, [learner("a"), learner("far", recent_merged_share=0.1, **link)])
    assert advice[:2] == ("work_lost", "far")
    assert bottleneck in advice.message
    assert f"at least {10 * sync_every:,} steps with --sync-every {sync_every} " in advice.message


@pytest.mark.parametrize("cause", LOST_CAUSES)
def test_every_cause_of_lost_work_has_advice(cause: str) -> None:
    lost: dict[str, Any] = {"tokens_lost_late": 50} | {f"tokens_lost_{cause}": 200}
    run = replace(RUN, **lost)
    assert main_cause_of_loss(run) == cause
    assert [advice.kind for advice in advise(run, [])] == ["tokens_lost"]


def test_a_fifth_of_lost_work_is_harmful_whatever_its_causes() -> None:
    assert describe_harmful_loss(replace(RUN, tokens_lost=199, tokens_lost_late=199)) == ""
    message = describe_harmful_loss(replace(RUN, tokens_lost=200, tokens_lost_late=120, tokens_lost_down=80))
    assert_mentions(message, "20%", "12%", "--sync-every")


def test_the_final_summary_says_who_was_lost_and_when(capsys: pytest.CaptureFixture[str]) -> None:
    learners = [learner("far", state="lost", loss_step=630), learner("near", state="left", loss_step=900)]
    stored = Status.from_json(Status(0.0, RUN, learners).lasting()).learners
    show_summary(RunStatus(metrics=replace(RUN, state="finished"), learners=stored, faults=0), PlainConsole())
    assert "faults lost far at step 630" in [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]


def test_the_final_summary_says_why_work_was_lost(capsys: pytest.CaptureFixture[str]) -> None:
    run = replace(RUN, state="finished", tokens_lost=300, tokens_lost_late=300)
    far = learner("far", state="left", merged_share=0.1, recent_merged_share=0.1, upload_seconds=80.0)
    stored = Status.from_json(Status(0.0, run, [far]).lasting())
    status = RunStatus(metrics=stored.run, learners=stored.learners)
    show_summary(status, PlainConsole(), is_verbose=False)
    show_warnings(status, PlainConsole())
    output = " ".join(capsys.readouterr().out.split())
    main_loss, work_lost = advise(stored.run, stored.learners)
    assert main_loss.message in output
    assert work_lost.message in output
    assert "--sync-every 100 " in work_lost.message


def numeric_fields(metrics: RunMetrics | LearnerMetrics) -> list[str]:
    return [field.name for field in fields(metrics) if not str(field.type).startswith("str")]


@pytest.mark.parametrize("value", [None, 0, -1e308, 1e308, 1e-308])
def test_no_number_in_a_status_breaks_the_advice(value: Any) -> None:
    run = replace(RUN, waiting_for="deltas", waiting_seconds=99.0, tokens_lost_late=500)
    row = learner("a", recent_merged_share=0.1, upload_seconds=80.0, downlink_rate=1)
    for name in numeric_fields(run):
        assert advise(replace(run, **{name: value}), [row])
    for name in numeric_fields(row):
        assert advise(run, [replace(row, **{name: value})])


# --- repetition ------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("every", [1, 2], ids=["lasting", "flapping"])
def test_advice_is_announced_at_once_and_then_at_growing_intervals(every: int) -> None:
    announcer, advice, rows = Announcer(), Advice("work_lost", "a", "text"), [learner("a")]
    times = [t for t in range(2200) if announcer.due([] if t % every else [advice], rows, t)]
    assert times[0] == 0
    assert [later - earlier for earlier, later in pairwise(times)] == [60, 120, 240, 480, 600, 600]


def test_each_block_is_announced_and_ends_once() -> None:
    announcer, advice = Announcer(), [Advice("blocked", "", "text")]
    for now in (0, 10):
        assert announcer.due(advice, [], now) == advice
        assert [announcer.end_block(), announcer.end_block()] == [True, False]


# --- displays --------------------------------------------------------------------------------------------------------
def shown(blocked: str = "", rejected: str = "") -> RunStatus:
    metrics = RunMetrics(
        run="run",
        state="running",
        step=3,
        steps_total=9,
        quorum_state="met",
        blocked=blocked,
        blocked_seconds=12 if blocked else None,
    )
    learners = [LearnerMetrics(name="c", state="live", rejected_reason=rejected, rejected=7)]
    return RunStatus(metrics=metrics, learners=learners)


def printed(what: Any) -> str:
    console = Console(file=io.StringIO(), width=200)
    console.print(what)
    return str(console.file.getvalue())  # type: ignore[attr-defined]


def test_status_says_why_a_run_does_not_move_and_who_is_rejected_and_why() -> None:
    why, rejection = "c's are rejected", "delta norm (7 in a row)"
    now = shown(why, rejection)
    metrics = now.to_json()
    for text in (printed(table(now)), line(now), metrics["blocked"]):
        assert_mentions(text, "blocked", "12 s", why)
    assert f"c: {rejection}" in printed(table(now))
    assert metrics["rejected"] == {"c": rejection}


def test_nothing_is_shown_of_a_run_that_moves() -> None:
    said = printed(table(shown()))
    assert "blocked" not in said
    assert "rejects" not in said
    assert (shown().to_json()["blocked"], shown().to_json()["rejected"]) == ("", {})


def test_plain_lines_say_at_once_that_the_run_is_blocked_and_that_it_moves_again() -> None:
    console = Console(file=io.StringIO(), width=200)
    display = PlainDisplay(console)
    for now in (shown(), shown(), shown("x"), shown("y"), shown()):
        display.update(now)
    assert console.file.getvalue().count("run running") == 3  # type: ignore[attr-defined]


def test_a_hung_learner_is_named_if_only_it_has_work_for_the_last_round() -> None:
    done = [learner(name, has_answered=True) for name in ("done-1", "done-2")]
    message = blocked("deltas", 200, *done, learner("hung", state="stalled", can_answer=False))
    assert [word in message for word in ("hung", "done", "quorum")] == [True, False, False]
