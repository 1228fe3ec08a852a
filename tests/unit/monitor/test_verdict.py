"""The answer to "Is the model learning?"."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import pytest
from decoupled_diloco.common.run.metrics import LearnerMetrics, RunMetrics
from decoupled_diloco.monitor.read_status import RunStatus
from decoupled_diloco.monitor.verdict import Verdict, judge

SOURCES = ("evaluator", "script", "training")


def verdict(
    source: str, losses: Sequence[float], *, steps_total: int = 400, start: int = 0, should_fall: bool = True
) -> Verdict:
    """Judge a run at step 400 whose losses are evenly spaced from step `start`."""
    points = [(start + round((400 - start) * i / (len(losses) - 1)), loss) for i, loss in enumerate(losses)]
    metrics = RunMetrics(
        run="r", state="finished" if steps_total == 400 else "running", step=400, steps_total=steps_total
    )
    rows = [{"t": t, "part": "B", "size": "small", "val_loss": loss} for t, loss in points if source == "evaluator"]
    samples: list[dict[str, Any]] = [
        {
            "kind": "sample",
            "step": t,
            "loss": loss if source == "training" else None,
            "loss_should_fall": should_fall,
            "logged": {"eval_loss": [t, loss]} if source == "script" else {},
        }
        for t, loss in points
    ]
    return judge(RunStatus(metrics=metrics, evaluations=rows), samples, "my-run")


def line(*corners: float) -> list[float]:
    return [a + (b - a) * i / 10 for a, b in pairwise(corners) for i in range(10)] + [corners[-1]]


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize(
    ("losses", "remedy"),
    [
        (line(5.545, 5.531), "check the learning rate"),
        (line(5.545, 2.5, 2.17, 2.55), "--init my-run@"),
        (line(5.545, 9.0), "--init my-run@"),
    ],
    ids=["flat", "worse again", "worse"],
)
def test_a_bad_run_is_flagged_with_a_remedy(source: str, losses: list[float], remedy: str) -> None:
    tone, loss, _, _, alert, _ = verdict(source, losses)
    assert (tone, loss) == ("warning", losses[-1])
    assert alert is not None
    assert remedy in alert.message


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("losses", [line(5.545, 2.17, 2.19), line(2.40, 2.31), line(2.3, 0.05, 0.06), line(-1.0, -2.0)])
def test_a_good_run_is_not(source: str, losses: list[float]) -> None:
    assert (verdict(source, losses).tone, verdict(source, losses).alert) == ("ok", None)


def test_a_noisy_training_loss_raises_almost_no_false_alarm() -> None:
    generator = random.Random(0)
    curves = [[loss + generator.gauss(0, 0.15) for loss in line(5.5, 2.4, 2.1, 2.0, 2.0, 2.0)] for _ in range(200)]
    assert sum(verdict("training", curve).tone != "ok" for curve in curves) <= 2


def test_a_few_training_losses_raise_an_alarm_only_if_they_double() -> None:
    assert verdict("training", [0.021, 0.017, 0.024], start=305).alert is None
    assert verdict("training", [0.021, 0.017, 0.06], start=305).has_risen


def test_a_run_in_its_warm_up_is_not_judged_yet() -> None:
    assert verdict("evaluator", line(5.545, 5.531), steps_total=100_000).tone == "neutral"
    assert verdict("script", line(2.170, 2.162), steps_total=480, start=392).tone == "neutral"


@pytest.mark.parametrize("source", ["evaluator", "script"])
def test_an_evaluation_that_is_not_finite_is_critical(source: str) -> None:
    assert verdict(source, [5.5, 2.0, math.nan]).tone == "critical"


def test_a_run_from_a_converged_checkpoint_need_not_improve() -> None:
    assert verdict("script", line(1.920, 1.925), start=176).alert is None


@pytest.mark.parametrize(("diverged", "tone"), [((True, True), "critical"), ((True, False), "ok")])
def test_a_good_last_evaluation_does_not_vouch_for_a_model_on_which_all_learners_diverged(
    diverged: tuple[bool, bool], tone: str
) -> None:
    learners = [LearnerMetrics(name=str(index), diverged=each) for index, each in enumerate(diverged)]
    rows = [{"t": t, "part": "B", "size": "small", "val_loss": loss} for t, loss in ((0, 5.5), (320, 2.0))]
    metrics = RunMetrics(run="r", state="stopped", step=356, steps_total=600)
    assert judge(RunStatus(metrics=metrics, learners=learners, evaluations=rows), [], "r").tone == tone


@pytest.mark.parametrize("losses", [line(0.0, -0.4, -0.01), line(1.386, 1.385), line(1.4, 0.2)])
def test_a_training_loss_that_need_not_fall_is_shown_without_a_verdict(losses: list[float]) -> None:
    shown = verdict("training", losses, should_fall=False)
    assert (shown.tone, shown.loss, shown.alert) == ("neutral", losses[-1], None)


def test_an_evaluation_loss_is_judged_whatever_the_training_loss_means() -> None:
    assert verdict("script", line(5.5, 2.0, 4.0), should_fall=False).has_risen


@pytest.mark.parametrize("repeats", [1, 4, 20])
@pytest.mark.parametrize("groups", [2, 4, 30])
def test_the_swings_of_grouping_by_length_are_no_rise_but_a_real_one_is(groups: int, repeats: int) -> None:
    """Each group goes from long, easy rows to short, hard ones. A slow Trainer repeats each loss in several samples."""
    swings = [2.96, 1.04, 0.74, 0.97, 1.64] + [0.68, 0.55, 0.71, 1.06, 1.7] * (groups - 1)
    for ending, has_risen in (([], False), ([3.5, 3.7, 3.6], True)):
        assert verdict("training", [loss for loss in swings + ending for _ in range(repeats)]).has_risen == has_risen


@pytest.mark.parametrize(
    "losses", [line(4, 2.6, 2.2, 2.1, 11, 5, 3.6, 3.5), line(4, 2.3, 5, 2.2, 2.1, 2.05, 2.02, 2.01, 2, 3.6)]
)
def test_a_loss_that_has_recovered_only_partly_or_only_once_has_risen(losses: list[float]) -> None:
    assert verdict("training", losses).has_risen


def test_one_spike_does_not_excuse_a_later_rise() -> None:
    assert verdict("training", [*line(5.5, 2.5, 2.2), 6.0, 5.0, 4.0, *line(2.2, 2.1, 2.0, 2.0, 2.8)]).has_risen


@pytest.mark.parametrize(("state", "warns"), [("running", False), ("finished", True)])
def test_the_first_few_losses_of_a_short_job_raise_no_alert(state: str, *, warns: bool) -> None:
    losses = [None] * 10 + [5.23] * 4 + [5.28] * 2
    samples: list[dict[str, Any]] = [
        {"kind": "sample", "step": step, "loss": loss, "loss_should_fall": True, "logged": {}}
        for step, loss in enumerate(losses)
    ]
    metrics = RunMetrics(run="r", state=state, step=15, steps_total=40)
    assert (judge(RunStatus(metrics=metrics, evaluations=[]), samples, "r").alert is not None) == warns
