"""Answers "Is the model learning?" from a run's losses, for the dashboard, the report, the status and the summary."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise
from statistics import fmean, median
from typing import Literal, NamedTuple

from ..common.printable import first_names
from ..common.run.evaluation import is_evaluation_loss
from ..common.run.folder import REPORTED_PART
from ..common.run.history import Record
from .alerts import OVER, Alert
from .history import finite
from .read_status import RunStatus

MIN_FALL = 0.01
"""The model counts as learning once its loss has fallen by more than this fraction of the first loss."""
MIN_RISE = 0.03
MIN_RISE_OF_FALL = 0.02
"""The model is reported as worse only if its loss exceeds the lowest loss by more than both MIN_RISE * lowest and
MIN_RISE_OF_FALL * (first - lowest)."""
NOISE_FACTOR = 2.0
RECENT_POINTS = 3
"""A rise in the training loss is ignored as noise up to NOISE_FACTOR times the median change between samples. A jump
that the moving average does not show yet counts once it has lasted for RECENT_POINTS samples."""
ASSUMED_NOISE = 1.0
"""With too few samples to measure the noise, a rise in the training loss is ignored up to this multiple of its low."""
SWING_FACTOR = 1.5
"""A rise in the training loss is also ignored up to this multiple of the rises from which it usually recovers."""
EARLY_SHARE = 0.1
WARM_UP_SHARE = 0.25
"""Fractions of the run's steps. After WARM_UP_SHARE, a loss that has not fallen raises a "not learning" alert. A flat
validation loss suffices only if it was first measured within EARLY_SHARE, since it may have fallen before."""
WARM_UP_STEPS = 50
"""Nor is that alert raised before this step, unless the run has finished. A Trainer has reported few losses by then."""
_DIVERGED = "The model has diverged"

Curve = Sequence[tuple[int, float | None]]
"""Global steps and losses. None stands for a loss that is not finite."""


class Verdict(NamedTuple):
    tone: Literal["ok", "neutral", "warning", "critical"]
    loss: float | None
    name: str
    """The label of `loss`, such as "validation loss"."""
    note: str
    alert: Alert | None = None
    """The problem with the model and its remedy, or None if there is no problem."""
    has_risen: bool = False
    """Whether the loss is clearly above its lowest value."""


def judge(status: RunStatus, records: Sequence[Record], run: str) -> Verdict:
    """Assess whether the model is learning: by its evaluations if they are current, or else by its training loss.

    The training loss raises an alert only if the learners have declared that it should fall.

    Args:
        status: The run's status, with all of its evaluations.
        records: The run's history.
        run: How commands refer to the run: its folder or its name.
    """
    verdict = _judge_losses(status, records, run)
    outliers = [learner.name for learner in status.learners if learner.outlier_reason and not learner.diverged]
    if verdict.alert is None or not outliers:
        return verdict
    advice = f"but first see the warning about {first_names(outliers)}, which may be the cause"
    return verdict._replace(alert=replace(verdict.alert, message=f"{verdict.alert.message}; {advice}"))


def _judge_losses(status: RunStatus, records: Sequence[Record], run: str) -> Verdict:
    samples = [record for record in records if record["kind"] == "sample"]
    training = [(row["step"], loss) for row in samples if (loss := finite(row.get("loss"))) is not None]
    name, curve, shown = _evaluations(status, samples)
    step, steps = status.metrics.step or 0, status.metrics.steps_total or 0
    start = samples[0]["step"] if samples else 0  # above 0 with --init RUN@STEP
    if status.learners and all(learner.diverged for learner in status.learners):
        # The merges just before may have damaged the model, and no learner is left to report its loss.
        remedy = _best_checkpoint_remedy(run) if curve else _checkpoint_remedy(run)
        message = f"every learner has diverged, so the model may be damaged; {remedy}"
        return Verdict("critical", None, "", "No loss is finite", Alert("model", "critical", _DIVERGED, message))
    # The global model lags the learners by up to a cycle, which is much of a short run.
    fall_due_at = max(WARM_UP_SHARE * steps, WARM_UP_STEPS, 2 * (status.metrics.sync_every or 0))
    # A run that starts from a checkpoint may have converged already.
    is_late = not start and (status.metrics.state == "finished" or step >= fall_due_at)
    # A run that has crashed has no summary, so the flag comes from its history.
    loss_should_fall = status.metrics.loss_should_fall or (samples and samples[-1].get("loss_should_fall"))
    if training and not loss_should_fall:  # the loss of a policy gradient or a GAN can rise while the model improves
        of_training = Verdict("neutral", training[-1][1], "training loss", f"Started at {_text(training[0][1])}")
    else:
        of_training = _judge_training(training, run, is_late=is_late and len(training) > RECENT_POINTS)
    if of_training.tone == "ok" and step - training[-1][0] > (steps - start) / 4:
        of_training = of_training._replace(tone="neutral", note=f"Last reported at step {training[-1][0]:,}")
    if not curve:
        return of_training
    known = [(at, loss) for at, loss in curve if loss is not None]
    if curve[-1][1] is None or shown is None:
        alert = Alert("model", "critical", _DIVERGED, f"the {name} is not finite; {_best_checkpoint_remedy(run)}")
        return Verdict("critical", None, name, "The last evaluation is not finite", alert)
    # The last result of a dead evaluator says nothing about the current model.
    is_outdated = step - curve[-1][0] > min(curve[-1][0], steps / 4)
    if training and (is_outdated or len(known) == 1):
        return of_training
    if is_outdated:
        return Verdict("neutral", shown, name, f"Last evaluated at step {curve[-1][0]:,}")
    if len(known) == 1:
        return Verdict("neutral", shown, name, "First measurement")
    # A script's first evaluation may come after most of the progress.
    expects_fall = known[0][0] <= EARLY_SHARE * steps or of_training.tone == "warning"
    low = min(known, key=lambda point: point[1])
    trend = _Trend(name, known[0][1], low, known[-1][1], shown)
    verdict = trend.verdict(_best_checkpoint_remedy(run), expects_fall=is_late and expects_fall)
    # The model can break between two evaluations, or after the last one.
    is_newer = bool(training) and training[-1][0] > curve[-1][0] and of_training.has_risen
    is_unevaluated_end = status.metrics.state in OVER and is_newer and verdict.alert is None
    return of_training if is_unevaluated_end else verdict


class _Trend(NamedTuple):
    name: str
    first: float
    low: tuple[int, float]
    last: float
    shown: float
    noise: float = 0.0

    def verdict(self, remedy: str, *, expects_fall: bool) -> Verdict:
        name, first, (low_step, low), last, shown, noise = self
        if last - low > max(MIN_RISE * abs(low), MIN_RISE_OF_FALL * (first - low), noise):
            low_point = f"a low of {_text(low)} around step {low_step:,}"
            message = f"the {name} has risen to {_text(shown)} from {low_point}; {remedy}"
            alert = Alert("model", "warning", "The model has become worse", message)
            return Verdict("warning", shown, name, f"Up from {low_point}", alert, has_risen=True)
        if first - last > MIN_FALL * abs(first):
            return Verdict("ok", shown, name, f"Down from {_text(first)}")
        if not expects_fall:
            return Verdict("neutral", shown, name, f"Started at {_text(first)}")
        message = (
            f"the {name} has barely changed, from {_text(first)} to {_text(shown)}; unless it also falls this slowly "
            "on one machine, check the learning rate and the data"
        )
        alert = Alert("model", "warning", "The model is not learning", message)
        return Verdict("warning", shown, name, f"Barely changed from {_text(first)}", alert)


def _judge_training(points: Sequence[tuple[int, float]], run: str, *, is_late: bool) -> Verdict:
    name = "training loss"
    losses = [loss for _, loss in points]
    if len(losses) < 2:
        note = "First measurement" if losses else "No loss reported yet"
        return Verdict("neutral", losses[0] if losses else None, name if losses else "", note)
    span = -(-len(losses) // 10)
    averages = [(points[i + span // 2][0], fmean(losses[i : i + span])) for i in range(len(losses) - span + 1)]
    low = min(averages, key=lambda point: point[1])
    means = [mean for _, mean in averages]
    # The average hides a jump at the very end, and the last points alone may be noise.
    levels = [
        max(min(losses[max(0, end - RECENT_POINTS) : end]), min(mean, losses[end - 1]))
        for end, mean in enumerate(means, start=span)
    ]
    trend = _Trend(name, losses[0], low, levels[-1], losses[-1], _usual_rise(losses, means, levels))
    return trend.verdict(_checkpoint_remedy(run), expects_fall=is_late)


def _usual_rise(losses: Sequence[float], means: Sequence[float], levels: Sequence[float]) -> float:
    """Return how far the training loss may rise through noise, or through swings such as those of grouping by length.

    `means` are its moving averages, and `levels` the values by which it was judged at the end of each average.
    """
    # A Trainer reports a new loss only every few steps, so with slow steps, most samples repeat the previous one.
    changes = [abs(after - before) for before, after in pairwise(losses) if after != before]
    noise = NOISE_FACTOR * median(changes) if len(changes) > RECENT_POINTS else 0.0
    has_few_samples = len(losses) <= RECENT_POINTS + 1
    if has_few_samples:
        noise = ASSUMED_NOISE * abs(min(losses))
    # A swing is a rise above the lowest mean so far, after which the loss has returned to that low.
    lows = zip(levels, accumulate(means, min), reversed(list(accumulate(reversed(means), min))), strict=True)
    swings = [level - before if after <= before + noise / 2 else 0.0 for level, before, after in lows]
    # A spike must not excuse a later divergence. So swings count only up to a little more than the noise, unless they
    # are frequent in both halves of the run.
    halves = sorted(swings[: len(swings) // 2]), sorted(swings[len(swings) // 2 :])
    frequent = min(half[len(half) * 9 // 10] for half in halves)
    largest = min(max(swings), 1.5 * noise)
    return max(noise, SWING_FACTOR * max(frequent, largest))


def _evaluations(status: RunStatus, samples: Sequence[Record]) -> tuple[str, Curve, float | None]:
    """Return the name, the curve and the latest value of the evaluator's loss, or else of a script's."""
    if rows := [row for row in status.evaluations if row["part"] == REPORTED_PART]:
        # The first and the last model are also evaluated on more data, which gives a slightly different loss.
        comparable = [row for row in rows if "versions" in row] or rows
        return (
            "validation loss",
            [(row["t"], finite(row["val_loss"])) for row in comparable],
            finite(rows[-1]["val_loss"]),
        )
    logged = [item for sample in samples for item in sample["logged"].items()]
    name = next((each for each, _ in (*logged, *status.logged.items()) if is_evaluation_loss(each)), "")
    curve = {
        int(point[0]): finite(point[1])
        for each, point in logged
        if each == name and isinstance(point, list) and len(point) == 2 and finite(point[0]) is not None
    }
    if newest := status.logged.get(name):
        curve.setdefault(newest.step, newest.value)
    points = sorted(curve.items(), key=lambda point: point[0])
    return name, points, points[-1][1] if points else None


def _best_checkpoint_remedy(run: str) -> str:
    return (
        f"export the best checkpoint with `diloco export {run} --best`, or lower the learning rate and continue from "
        f"it with `diloco up --init {run}@best`"
    )


def _checkpoint_remedy(run: str) -> str:
    return f"go back to a checkpoint that `diloco status {run}` lists, with `diloco up --init {run}@STEP`"


def _text(loss: float) -> str:
    return f"{loss:.3f}" if 0.1 <= abs(loss) < 100 else f"{loss:.4g}"
