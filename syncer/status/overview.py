"""Formats the short hashes that people read with redis-cli. Programs read the exact metrics instead.

Redis keeps a hash's fields in the order of insertion only while the hash is small and no value exceeds 64 bytes. So an
overview always has the same fields, and refers to the run's warnings for anything longer.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Sequence

from ...common.printable import printable
from ...common.run.metrics import LearnerMetrics, LoggedValue, RunMetrics, Status
from ...common.units import bit_rate, rounded_time
from .advice import advise
from .estimates import tokens_per_second, total_speed, training_loss

VALUE_BYTES = 64
"""The default of Redis's `hash-max-listpack-value`. One longer value makes the whole hash unordered."""
UNKNOWN = "-"


def run_overview(
    status: Status, *, validation_loss: LoggedValue | None, seconds_left: float | None, warning_count: int
) -> dict[str, str]:
    """Return the fields of `dd:RUN:run`, in reading order."""
    run = status.run
    return _shortened(
        state=run.state,
        waiting_for=_waiting_for(run),
        step=_number(run.step, "d"),
        steps_total=_number(run.steps_total or None, "d"),
        training_loss=_number(training_loss(status.learners), ".4g"),
        validation_loss=_loss_at_step(validation_loss),
        learners=_count_by_state(status.learners),
        tokens=_tokens(run),
        tokens_per_second=_number(total_speed(run, status.learners), ",.0f"),
        distinct_rows=UNKNOWN if run.distinct_rows is None else f"{run.distinct_rows:.0%} (upper estimate)",
        time_elapsed=rounded_time(run.seconds),
        time_left=rounded_time(None if run.is_over else seconds_left),
        warnings=str(warning_count),
        saved_at=_date(run.saved_at),
        updated_at=_date(status.at),
    )


def learner_overview(learner: LearnerMetrics, run: RunMetrics) -> dict[str, str]:
    """Return the fields of `dd:RUN:learner:NAME`, in reading order."""
    return _shortened(
        state=learner.state or UNKNOWN,
        local_steps=_number(learner.local_steps, "d"),
        step_time=rounded_time(learner.step_seconds or None),
        training_loss=_number(learner.loss, ".4g"),
        tokens=_tokens(learner),
        tokens_per_second=_number(tokens_per_second(learner, run) if learner.is_connected else None, ",.0f"),
        uplink=bit_rate(learner.uplink_mbit),
        round_trip=rounded_time(learner.rtt_ms / 1000 if learner.rtt_ms else None),
        host=learner.host or UNKNOWN,
        device=learner.device or UNKNOWN,
        pid=_number(learner.pid or None, "d"),
        joined_at=_date(learner.joined_at),
        heard_at=_date(learner.heard_at),
    )


def current_warnings(status: Status) -> dict[str, str]:
    """Return the fields of `dd:RUN:warnings`: each message under `KIND`, or `KIND:NAME` if it is about a learner."""
    run = status.run
    warnings = {**run.warnings, "work_missing": run.missing_work, "checkpoint_failed": run.save_error}
    for kind, learner, message in advise(run, status.learners):
        is_listed = message == warnings.get(kind)  # some advice is also stored, so that it outlasts its learner
        if not is_listed:
            warnings[f"{kind}:{learner}" if learner else kind] = message
    return {name: message for name, message in warnings.items() if message}


def _waiting_for(run: RunMetrics) -> str:
    if run.waiting_for:
        return f"{run.waiting_for} ({rounded_time(round(run.waiting_seconds or 0))})"
    return "learners" if run.state == "waiting" else "nothing"


def _count_by_state(learners: Sequence[LearnerMetrics]) -> str:
    counts = Counter(learner.state for learner in learners)
    others = [f"{counts[state]} {state}" for state in ("stalled", "lost", "left") if counts[state]]
    return ", ".join([f"{counts['live']} live", *others])


def _tokens(metrics: RunMetrics | LearnerMetrics) -> str:
    trained = metrics.tokens_reported
    if not trained:
        return _number(trained, ",")
    merged_share = (metrics.tokens_merged or 0) / trained
    lost_share = (metrics.tokens_lost or 0) / trained
    return f"{trained:,} ({merged_share:.0%} merged, {lost_share:.0%} lost)"


def _loss_at_step(loss: LoggedValue | None) -> str:
    return UNKNOWN if loss is None else f"{_number(loss.value, '.4g')} (step {loss.step})"


def _number(value: float | None, format_spec: str) -> str:
    return format(value, format_spec) if value is not None and math.isfinite(value) else UNKNOWN


def _date(unix_seconds: float | None) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_seconds)) if unix_seconds else UNKNOWN


def _shortened(**fields: str) -> dict[str, str]:
    """Cut each value to VALUE_BYTES, at a character boundary. Escaping comes first, because it adds bytes."""
    return {name: printable(text).encode()[:VALUE_BYTES].decode(errors="ignore") for name, text in fields.items()}
