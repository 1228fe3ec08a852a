"""Turns a run's status into warnings, each with a cause and a remedy.

`advise` is a pure function of the published metrics. The syncer's log, the notices to learners, `diloco status`,
`diloco up` and the dashboard all call it, so they say the same. To add a warning, publish its measurement in
common/run/metrics.py, and add a rule here. A status may come from Redis or summary.json, so any metric can be None.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from ...common.net.capacity import LOW_MERGED_SHARE, downlink_advice, interval_advice, sync_every_for_uplink
from ...common.printable import NAMES, first_names, printable
from ...common.run.metrics import LearnerMetrics, RunMetrics

Kind = Literal[
    "blocked",
    "version_differs",
    "work_lost",
    "messages_rejected",
    "outlier",
    "duplicate_batches",
    "rows_repeated",
    "zero_deltas",
    "tokens_lost",
]
"""The kinds of warnings, which also name their log events. `tokens_lost` is logged only at the end of a run."""
_LASTING = ("outlier", "work_lost", "tokens_lost")

PATIENCE_SECONDS = 5.0
"""How long a run may wait before it counts as blocked. Learners never join simultaneously, for example."""
BUSY_SECONDS = 60.0
"""How long connected learners may send no steps or model before the run counts as blocked. They may be compiling."""
PATIENCE_ROUNDS = 4
"""How many typical round durations a run may wait for deltas, beyond PATIENCE_SECONDS, before it counts as blocked."""
NOTABLE_SHARE = 0.03
NOTABLE_OVERWRITTEN_SHARE = 0.1
"""A cause of lost work gets a warning once it has cost NOTABLE_SHARE of the run's tokens. For work that updates
overwrite, the threshold is NOTABLE_OVERWRITTEN_SHARE, because a healthy run with --adopt overwrite loses a few percent.
"""
HARMFUL_SHARE = 0.2
"""A run that has lost this share of its tokens, by all causes together, ends with a warning about its model."""
_LOSSES = {
    "overwritten": (
        "were trained during a merge, and overwritten by its result",
        "start the next run with --adopt rebase, or a larger --sync-every",
    ),
    "late": ("were lost in missed merges", "use a faster link, a less busy machine or a larger --sync-every"),
    "rejected": ("were in invalid deltas", "check the learners' losses and learning rates"),
    "down": (
        "were lost when a learner crashed or stalled",
        "stop learners with SIGTERM, so that they upload their work first",
    ),
    "left": (
        "were not merged yet when a learner left or the run ended",
        "give learners more time to exit, stop the run less often, or use a smaller --sync-every",
    ),
    "outage": (
        "were lost in an outage of the hub",
        "check the syncer's storage and the broker, or add a spare syncer",
    ),
}
"""The explanation and the remedy for each cause of lost tokens in LOST_CAUSES."""


class Advice(NamedTuple):
    """One warning. `learner` is empty if it concerns the whole run, and `message` is complete without it."""

    kind: Kind
    learner: str
    message: str


def advise(run: RunMetrics, learners: Sequence[LearnerMetrics]) -> list[Advice]:
    """Return the warnings about a run: first those about the whole run, and then those about single learners.

    For a run that is over, the advice is limited to what has affected its model: outliers and lost work.
    """
    found = [
        Advice("blocked", "", _why_blocked(run, learners)),
        Advice("version_differs", "", "" if run.is_over else run.version_differs or ""),
        Advice("tokens_lost", "", _main_loss(run)),
    ]
    for learner in learners:
        found += _about_learner(run, learner)
    return [advice._replace(message=printable(advice.message)) for advice in found if advice.message]


def lasting_warnings(run: RunMetrics, learners: Sequence[LearnerMetrics]) -> dict[str, str]:
    """Return one message for each kind of warning that bears on the final model, whether stored or derived."""
    derived: dict[str, str] = {each.kind: each.message for each in advise(run, learners) if each.kind in _LASTING}
    return {**run.warnings, **derived, **({"work_missing": run.missing_work} if run.missing_work else {})}


def describe_duplicates(name: str, other: str) -> str:
    """Return the warning that the learner `name` repeats the batches of `other`, which may be its own name."""
    return (
        f"{name} trains on the same batches as {'before its restart' if other == name else other}, so the work is "
        "duplicated; pass the loader or a decoupled_diloco.Shards to session.steps(), shuffle with session.data_seed, "
        "or give each learner its own part of the data and pass --private-data"
    )


def main_cause_of_loss(run: RunMetrics) -> str:
    """Return the cause that has lost the most tokens, among those above their warning threshold; '' if none is."""
    notable = {}
    for cause in _LOSSES:
        tokens = getattr(run, f"tokens_lost_{cause}") or 0
        threshold = NOTABLE_OVERWRITTEN_SHARE if cause == "overwritten" else NOTABLE_SHARE
        if run.tokens_reported and tokens / run.tokens_reported >= threshold:
            notable[cause] = tokens
    return max(notable, key=notable.__getitem__, default="")


def _main_loss(run: RunMetrics) -> str:
    if not (cause := main_cause_of_loss(run)):
        return ""
    what_happened, remedy = _LOSSES[cause]
    tokens = getattr(run, f"tokens_lost_{cause}")
    return f"{tokens / run.tokens_reported:.0%} of all tokens {what_happened}; {remedy}"


def describe_harmful_loss(run: RunMetrics) -> str:
    """Return the warning that ends a run which has lost at least HARMFUL_SHARE of its tokens; otherwise ''."""
    lost_share = (run.tokens_lost or 0) / run.tokens_reported if run.tokens_reported else 0.0
    if lost_share < HARMFUL_SHARE:
        return ""
    message = f"{lost_share:.0%} of the training was lost, so the model may be worse than that of one machine"
    main_loss = _main_loss(run)
    return f"{message}: {main_loss}" if main_loss else message


# --- why nothing is merged -------------------------------------------------------------------------------------------
def _why_blocked(run: RunMetrics, learners: Sequence[LearnerMetrics]) -> str:
    """Explain what the run is waiting for, or return '' unless it has waited for longer than is normal."""
    present = [learner for learner in learners if learner.state != "left"]
    match run.waiting_for:
        case "broker":
            patience = PATIENCE_SECONDS
            message = run.broker_error or ""
        case "storage":
            patience = PATIENCE_SECONDS
            message = run.log_error or ""
        case "seed":
            patience = BUSY_SECONDS
            message = f"{run.seeder} was chosen to send version 0, but has stopped sending"
        case "learners":
            are_enough_connected = (run.learners_live or 0) >= (run.quorum or 0)
            patience = BUSY_SECONDS if are_enough_connected else PATIENCE_SECONDS
            message = _below_quorum(run, present)
        case "data":
            patience = PATIENCE_SECONDS
            message = "all learners have stopped early or are out of data; the run ends unless another one joins"
        case "deltas":
            able = [learner for learner in present if learner.can_answer]
            patience = PATIENCE_SECONDS + PATIENCE_ROUNDS * _usual_round_seconds(run, able)
            if all(learner.has_answered for learner in able):  # but none had work to send, or the round would close
                absent = (_why_absent(learner) for learner in present if not learner.can_answer)
                message = _listed("the oldest round waits for unmerged work", absent)
            else:
                message = _missing_deltas(run, able)
        case _:
            return ""
    return message if (run.waiting_seconds or 0) >= patience else ""


def _usual_round_seconds(run: RunMetrics, able: Sequence[LearnerMetrics]) -> float:
    """Return the interval between merges, plus the time in which the fastest `quorum` learners answer.

    For example, with a merge every 3 s, a quorum of 2, and learners that answer in 1, 2 and 60 s, it is 3 + 2 s.
    """
    answer_seconds = sorted((learner.step_seconds or 0) + (learner.transit_seconds or 0) for learner in able)
    return (run.merge_interval_seconds or 0) + max(answer_seconds[: int(run.quorum or 1)], default=0.0)


def _below_quorum(run: RunMetrics, learners: Sequence[LearnerMetrics]) -> str:
    able = [learner.name for learner in learners if learner.can_answer]
    count = f"{len(able)} of the {run.quorum} learners that --quorum requires can answer"
    if able:
        count += f" ({first_names(able)})"
    elif not learners:  # as while the learners of a resumed run are loading
        return "no learner has joined yet"
    return _listed(count, (_why_absent(learner) for learner in learners if not learner.can_answer))


def _why_absent(learner: LearnerMetrics) -> str:
    states = {"lost": "is silent", "stalled": "takes no steps", "joining": "has not completed two steps yet"}
    message = f"{learner.name} {states.get(learner.activity, 'is leaving')}"
    if learner.rejected_reason:
        message += f", and its messages are rejected: {learner.rejected_reason}"
    return message


def _missing_deltas(run: RunMetrics, able: Sequence[LearnerMetrics]) -> str:
    names_by_problem = defaultdict[str, list[str]](list)
    for learner in able:
        if learner.has_answered:
            continue
        if learner.local_steps and not learner.tokens_reported:
            problem = "do not count, because 0 tokens are reported: pass session.step() the number of tokens"
        elif learner.rejected_reason:
            problem = f"are rejected: {learner.rejected_reason}"
        else:
            problem = "are missing"
        names_by_problem[problem].append(learner.name)
    answers = sum(bool(learner.has_answered) for learner in able)
    count = f"the oldest round has {answers} of the {run.quorum} deltas that --quorum requires"
    return _listed(count, (f"those of {first_names(names)} {problem}" for problem, names in names_by_problem.items()))


def _listed(summary: str, details: Iterable[str]) -> str:
    listed = list(details)
    if len(listed) > NAMES:
        listed[NAMES:] = [f"and {len(listed) - NAMES} more"]
    return "; ".join([summary, *listed])


# --- single learners -------------------------------------------------------------------------------------------------
def _about_learner(run: RunMetrics, learner: LearnerMetrics) -> Iterator[Advice]:
    name = learner.name
    # An outlier stays listed after it has left, because it may have harmed the model.
    yield Advice("outlier", name, learner.outlier_reason or "")
    if run.is_over:
        if _is_low(learner.recent_merged_share) and _is_low(learner.merged_share):
            message = f"only {learner.merged_share:.0%} of the work of {name} was merged: {_why_lost(run, learner)}"
            yield Advice("work_lost", name, message)
        return
    if learner.rejected_reason:
        message = f"the syncer repeatedly rejects messages from {name}: {learner.rejected_reason}"
        yield Advice("messages_rejected", name, message)
    if not learner.is_connected:
        return
    if _is_low(share := learner.recent_merged_share):
        message = f"only {share:.0%} of the recent work of {name} was merged: {_why_lost(run, learner)}"
        yield Advice("work_lost", name, message)
    if learner.duplicate_of:
        yield Advice("duplicate_batches", name, describe_duplicates(name, learner.duplicate_of))
    if learner.zero_deltas:
        message = (
            f"the deltas of {name} were zero for a whole cycle, so its steps do not change the model; check that its "
            "learning rate is not 0 and that its schedule is as long as the run"
        )
        yield Advice("zero_deltas", name, message)


def _is_low(merged_share: float | None) -> bool:
    return merged_share is not None and merged_share < LOW_MERGED_SHARE


def _why_lost(run: RunMetrics, learner: LearnerMetrics) -> str:
    """Explain why a learner's work is not merged: its bottleneck, and the sync interval at which it would keep up."""
    sync_every = round(_bounded(run.sync_every))
    global_step_seconds = run.typical_step_seconds
    rate = _bounded(learner.downlink_rate)
    needed = _bounded(learner.downlink_needed)
    if 0 < rate < needed:
        return downlink_advice(rate, needed, sync_every)
    if global_step_seconds:
        seconds = (learner.upload_seconds, learner.transit_seconds, learner.usual_step_seconds)
        upload, transit, own_step = (_bounded((each or 0) / global_step_seconds) for each in seconds)  # in steps
        if (enough := sync_every_for_uplink(upload, transit + own_step)) > sync_every:
            if sync_every_for_uplink(upload, 0) > sync_every:
                bottleneck = f"its uplink needs {upload:.0f} steps to carry the model once; use a faster link"
            elif transit > own_step:
                bottleneck = (
                    f"its uplink and round trip delay each delta by {transit:.0f} steps; use a faster or closer link"
                )
            else:
                bottleneck = f"each of its steps takes {own_step:.1f} global steps; reduce its batch size"
            return f"{bottleneck}, or {interval_advice(enough)} (now {sync_every})"
    if learner.outlier_reason:
        return "its deltas are excluded or late; see the `outlier` warning about it"
    return (
        "its deltas are late or missing; see the syncer's `rejected` events, and check its uplink and load for pauses. "
        "If it restarts often, stop it with SIGTERM and enough notice"
    )


def _bounded(value: float | None) -> float:
    """Limit a metric, so that an absurd value in Redis cannot overflow a calculation."""
    return max(0.0, min(value or 0.0, 1e12))
