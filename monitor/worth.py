"""Compares a run's duration with that of its fastest machine alone, as syncer/status/time_alone.py estimates it."""

from __future__ import annotations

from ..common.printable import printable
from ..common.run.metrics import RunMetrics
from ..common.units import rounded_time

MIN_GAIN = 1.1
"""The smallest speedup over one machine that is reported as a gain. Less is within the estimate's error."""
NOTABLE_LOSS = 0.1
"""If at least this share of the trained tokens was lost, the reported speedup warns that the model may be worse."""
SETTLING_SECONDS = 10.0
"""How long a new run shows no speedup over one machine. Progress arrives a second late, which distorts it at first."""


def describe_worth(run: RunMetrics) -> str:
    """Return a sentence that compares the run with its fastest machine alone, or '' if that is unknown."""
    if not (run.alone_seconds and run.seconds and run.merges):
        return ""
    if not run.is_over and run.seconds < SETTLING_SECONDS:
        return ""
    if epochs := run.alone_epochs:
        work = f"{epochs:.1f} epochs" if epochs >= 0.995 else f"{epochs:.2g} epochs"
    else:
        work = f"{run.alone_steps or 0:,} steps"
    fastest = f"the fastest {'machine' if run.alone_is_machine else 'learner'} ({printable(run.alone_learner or '')})"
    text = (
        f"{work} in {rounded_time(run.seconds)}{'' if run.is_over else ' so far'}; "
        f"{fastest} alone would have needed about {rounded_time(run.alone_seconds)}"
    )
    speedup = run.alone_seconds / run.seconds
    if speedup < 1 / MIN_GAIN:
        text += ", so this run was slower"
    elif speedup < MIN_GAIN:
        text += ", so the others saved little or no time"
    return text + _caveat(run)


def _caveat(run: RunMetrics) -> str:
    """Return a sentence to append to the speedup if the model may differ notably from a single machine's, or ''."""
    trained, lost = run.tokens_reported or 0, run.tokens_lost or 0
    if run.alone_tokens and (ratio := (trained - lost) / run.alone_tokens) >= MIN_GAIN:
        return f". With a length in steps, more learners add data instead: the model saw {ratio:.1f} times as much"
    if trained and lost / trained >= NOTABLE_LOSS:
        return f". Note that {lost / trained:.0%} of the work was lost, so the model may be worse"
    return ""
