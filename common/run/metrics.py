"""The status document: the metrics of a run and its learners.

The syncer publishes a `Status` to Redis while it runs, and saves the last one as summary.json. Both have the same
layout, and `Status.from_json` validates both. Names and units are also the same in the Redis hashes and in `--json`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from itertools import chain, zip_longest
from typing import Any, Literal

import msgspec
from typing_extensions import Self

from ..net.messages import MAX_METRIC_NAMES
from ..schema import Count, Record, to_builtins
from . import stored
from .evaluation import is_evaluation_loss

WHILE_UP = {"while_up": True}
"""Marks a metric that matters only while the run is up: Redis has it, summary.json does not."""

Activity = Literal["joining", "training", "losing", "stalled", "lost", "left"]
"""What a learner is doing, as displays show it. `losing` means that it trains, but most of its work is wasted."""
LOST_CAUSES = ("overwritten", "late", "rejected", "down", "left", "outage")
"""Why tokens are lost. The run has a metric for each cause, and they add up to `tokens_lost`."""
FORGOTTEN = "(forgotten)"
"""Stands for all former learners that the syncer no longer lists. It is not a valid learner name."""
ADDITIVE = (
    "local_steps",
    "tokens_reported",
    "tokens_merged",
    "tokens_lost",
    "bytes_up",
    "bytes_down",
    "inner_seconds",
    "session_seconds",
    "since_first_step_seconds",
)
"""The metrics that are added up for a group of former learners. `RunMetrics` has those of the forgotten ones."""
MAX_INTEGER = 10**100
"""Limit of an integer in a status. JSON has none, but the views calculate with floats, which would overflow."""


class LoggedValue(Record, frozen=True):
    """One value that a learner has passed to session.log()."""

    step: Count
    """Global step at the call."""
    value: float | None
    """None if it was NaN or infinite."""


@dataclass(frozen=True, kw_only=True)
class _StoredMetrics:
    """Token and traffic totals, of a run or of one learner; None if unknown.

    Tokens are counted per fragment, and averaged with the fragments' sizes as weights.
    """

    tokens_reported: int | None = None
    """Tokens trained: the sum of the merged, pending and lost tokens."""
    tokens_merged: int | None = None
    """Tokens whose progress is in the global model."""
    tokens_pending: int | None = None
    """Tokens whose progress can still be merged."""
    tokens_lost: int | None = None
    """Tokens whose progress was thrown away."""
    bytes_up: int | None = None
    """Bytes that learners sent, counted at their sockets."""
    bytes_down: int | None = None
    """Bytes that learners received, counted at their sockets."""

    def lasting(self) -> dict[str, Any]:
        """Return the metrics that summary.json stores."""
        return {f.name: getattr(self, f.name) for f in fields(self) if not f.metadata}


@dataclass(frozen=True, kw_only=True)
class RunMetrics(_StoredMetrics):
    run: str
    """Name of the run."""
    state: str
    """The syncer's phase, such as `waiting`, `running` or `finished`. docs/reference/redis.md lists them all."""
    term: int | None = None
    """The leader's term: a number that increases each time a syncer starts or takes over."""
    step: int | None = None
    """Global step t."""
    steps_total: int | None = None
    """Global steps of the whole run, T."""
    passes: float | None = None
    """Passes over the data that all learners together have made so far, if they share the job."""
    passes_total: float | None = None
    """Passes over the data in the whole run, if the first learner's script has declared the size of an epoch."""
    distinct_rows: float | None = None
    """Estimated upper bound on the share of distinct rows among those trained on; None if no rows are visible."""
    loss_should_fall: bool | None = None
    """Whether a lower training loss is known to mean a better model, as declared by the run's first learner."""
    steps_per_second: float | None = None
    """Global steps per second, if the learners share the job. It rises with each learner that joins."""
    ended_early: str | None = None
    """Why the run ended before its planned last step; otherwise empty."""
    max_time_seconds: float | None = None
    """The run's --max-time; 0 if it has none."""
    time_used_seconds: float | None = None
    """The time that counts toward --max-time."""
    missing_work: str | None = None
    """A warning if unusually much training work is missing from the final model; otherwise empty."""
    warnings: Mapping[str, str] = field(default_factory=dict)
    """The warnings that bear on the final model, by kind. They remain after their learners have left."""
    sync_every: int | None = None
    """Global steps between two merges of the same fragment, H."""
    sync_choice: str | None = None
    """Describes the adaptive sync interval, its reason and the hourly traffic. Empty if fixed, or not chosen yet."""
    cycles: int | None = None
    """Number of times that every fragment was merged."""
    quorum: int | None = None
    """Minimum number of learners whose deltas a merge needs, K."""
    quorum_state: str | None = None
    """`met` if enough learners can send deltas for a merge; otherwise available and needed ones, as in `2 of 3`."""
    learners_live: int | None = None
    """Number of learners that have sent a heartbeat in the last three seconds."""
    forgotten_learners: int | None = None
    """Number of former learners that are no longer listed. A name counts each time that it is forgotten."""
    forgotten_local_steps: int | None = None
    """Inner steps of the forgotten learners."""
    forgotten_tokens_reported: int | None = None
    """Trained tokens of the forgotten learners."""
    forgotten_tokens_merged: int | None = None
    """Merged tokens of the forgotten learners."""
    forgotten_tokens_lost: int | None = None
    """Lost tokens of the forgotten learners."""
    forgotten_bytes_up: int | None = None
    """Uploaded bytes of the forgotten learners."""
    forgotten_bytes_down: int | None = None
    """Downloaded bytes of the forgotten learners."""
    forgotten_inner_seconds: float | None = None
    """Seconds inside the inner steps of the forgotten learners."""
    forgotten_session_seconds: float | None = None
    """Seconds in the session calls of the forgotten learners."""
    forgotten_since_first_step_seconds: float | None = None
    """Total seconds from the first step to the last report of the forgotten learners."""
    typical_step_seconds: float | None = None
    """Seconds of a typical learner's inner step; a global step lasts as long."""
    calls_open: int | None = None
    """Number of rounds in which the syncer has requested deltas, and still waits for them."""
    useful_share: float | None = None
    """Share of the trained tokens that reached the global model: tokens_merged / tokens_reported."""
    tokens_lost_overwritten: int | None = None
    """With --adopt overwrite: tokens that were trained during a merge, and overwritten by its result."""
    tokens_lost_late: int | None = None
    """Tokens lost because their learner missed a merge."""
    tokens_lost_rejected: int | None = None
    """Tokens lost because their deltas were invalid."""
    tokens_lost_down: int | None = None
    """Tokens lost because their learner crashed, stalled or was disconnected."""
    tokens_lost_left: int | None = None
    """Tokens that were still unmerged when their learner left, or the run was stopped or finished."""
    tokens_lost_outage: int | None = None
    """Tokens lost during an outage of the syncer, its storage or the broker."""
    merges: int | None = None
    """Number of merges; each is of one fragment."""
    seconds: float | None = None
    """Seconds since the run's first inner step."""
    uptime: float | None = None
    """Share of the run's duration in which no merge was overdue."""
    merge_participation: float | None = None
    """Mean share of the live learners that contribute to a merge."""
    longest_merge_gap_seconds: float | None = None
    """Longest time between two merges, in seconds."""
    merge_seconds_mean: float | None = None
    """Mean duration of a merge in the syncer."""
    seconds_to_first_merge: float | None = None
    """Seconds from the run's first inner step to its first merge."""
    bytes_f32_allreduce: int | None = None
    """Bytes that data-parallel training with an f32 all-reduce at each step would have moved."""
    alone_seconds: float | None = None
    """Estimated time that the fastest learner would have needed alone, for the part of the job that is done."""
    alone_learner: str | None = None
    """Name of the fastest learner, on which the single-learner estimate `alone_seconds` is based."""
    alone_is_machine: bool | None = None
    """Whether the fastest learner (`alone_learner`) was the only learner on its machine."""
    alone_steps: int | None = None
    """Optimizer steps that the fastest learner would have needed to do the same work alone."""
    alone_epochs: float | None = None
    """Epochs of work that the single-learner estimate `alone_seconds` covers, if the learners share the job."""
    alone_tokens: int | None = None
    """Tokens of work that the single-learner estimate `alone_seconds` covers, unless the learners share the job."""
    model_name: str | None = None
    """The model's name and its adapter's rank, as far as they are known."""
    parameters: int | None = None
    """Number of trainable parameters."""
    dataset_rows: int | None = None
    """Rows of the dataset, if the learners share the job."""
    batch_sequences: int | None = None
    """Sequences in each step of the built-in learner."""
    peak_lr: float | None = None
    """--inner-lr, or the highest learning rate that a script has used so far."""
    model_hash: str | None = None
    """SHA-256 of the final model; empty before the end."""
    leader: str | None = field(default=None, metadata=WHILE_UP)
    """HOST:PID of the syncer that serves the run."""
    leader_broker: str | None = field(default=None, metadata=WHILE_UP)
    """Address of the broker that the leading syncer uses."""
    durable_version: int | None = field(default=None, metadata=WHILE_UP)
    """Number of merges that are safely in storage: the sum of the stored versions of all fragments."""
    waiting_for: str | None = field(default=None, metadata=WHILE_UP)
    """What the next merge needs: broker, storage, seed, learners, data or deltas; empty if it only needs time."""
    waiting_seconds: float | None = field(default=None, metadata=WHILE_UP)
    """Seconds for which the next merge has been held up by `waiting_for`, without progress."""
    start_wait: str | None = field(default=None, metadata=WHILE_UP)
    """A message that lists the connected learners while --wait-for delays the start; otherwise empty."""
    version_differs: str | None = field(default=None, metadata=WHILE_UP)
    """A warning that names the last learner that was heard with a different protocol; otherwise empty."""
    seeder: str | None = field(default=None, metadata=WHILE_UP)
    """The learner that is uploading the initial model, if any."""
    broker_error: str | None = field(default=None, metadata=WHILE_UP)
    """Why messages do not get through the broker; empty if they do."""
    blocked: str | None = field(default=None, metadata=WHILE_UP)
    """Why the run makes no progress; empty unless it is blocked."""
    blocked_seconds: int | None = field(default=None, metadata=WHILE_UP)
    """Seconds for which the run has been blocked."""
    saved_at: float | None = field(default=None, metadata=WHILE_UP)
    """Unix seconds of the newest checkpoint."""
    save_error: str | None = field(default=None, metadata=WHILE_UP)
    """Why the last attempt to write a checkpoint failed; empty if it did not."""
    log_error: str | None = field(default=None, metadata=WHILE_UP)
    """Why merges cannot be written to storage; empty if they can."""
    merged_at: float | None = field(default=None, metadata=WHILE_UP)
    """Unix time of this syncer's last merge or, if it has not merged yet, the time at which it loaded the model."""
    merge_interval_seconds: float | None = field(default=None, metadata=WHILE_UP)
    """Expected time between two merges."""
    started_at: float | None = field(default=None, metadata=WHILE_UP)
    """Unix seconds of this syncer's start."""

    @property
    def is_over(self) -> bool:
        """Whether the run has finished or was stopped."""
        return self.state in ("finished", "stopped")

    @property
    def passes_done(self) -> float | None:
        """Passes over the data so far. Unless the learners share the job, it is estimated from the global step."""
        if self.passes is None and self.passes_total and self.steps_total:
            return self.passes_total * (self.step or 0) / self.steps_total
        return self.passes


@dataclass(frozen=True, kw_only=True)
class LearnerMetrics(_StoredMetrics):
    """Metrics of one learner. Tokens, bytes, steps and times are summed over all of its restarts."""

    name: str
    """Name of the learner."""
    incarnation: int | None = None
    """Random number that identifies the learner's current process."""
    state: str | None = None
    """Membership state: live, stalled, lost, left, or gone (no longer a member)."""
    rejected: int | None = None
    """Number of deltas from the learner's current process that the syncer has rejected."""
    local_steps: int | None = None
    """Number of inner steps."""
    inner_seconds: float | None = None
    """Seconds inside inner steps."""
    session_seconds: float | None = None
    """Seconds that the training thread has spent in session calls, such as session.step()."""
    since_first_step_seconds: float | None = None
    """Seconds since the first inner step."""
    gaps: int | None = None
    """Number of messages that the learner missed, judging by their sequence numbers."""
    merged_share: float | None = None
    """Share of the learner's work that was merged rather than lost: tokens_merged / (tokens_merged + tokens_lost)."""
    recent_merged_share: float | None = None
    """Share of the learner's work that was merged in the last few cycles; None at first, and after a single crash."""
    weight_share: float | None = None
    """The learner's share of the weight in the merges of about the last two cycles, after clipping."""
    outlier_reason: str | None = None
    """Diagnosis and remedy if the learner is clipped repeatedly, has a far higher loss than its peers, or diverged."""
    diverged: bool | None = None
    """Whether the learner left because its loss was not finite."""
    rtt_ms: float | None = None
    """Round-trip time to the syncer, through the broker."""
    uplink_mbit: float | None = None
    """Rate at which the learner's deltas arrive in Mbit/s, including the time to encode them."""
    upload_seconds: float | None = None
    """Time that the learner needs to upload one delta of every fragment."""
    transit_seconds: float | None = None
    """Time from the syncer's request to the arrival of the learner's largest delta, less the wait for a step to end."""
    downlink_rate: int | None = None
    """Bytes per second that the learner's downlink delivers while it is saturated; otherwise 0."""
    downlink_needed: int | None = None
    """Bytes per second that the run's updates need, while the learner's downlink is saturated; otherwise 0."""
    host: str | None = field(default=None, metadata=WHILE_UP)
    """Name of the learner's machine."""
    device: str | None = field(default=None, metadata=WHILE_UP)
    """Device that the learner trains on."""
    pid: int | None = field(default=None, metadata=WHILE_UP)
    """The learner's process ID on `host`."""
    joined_at: float | None = field(default=None, metadata=WHILE_UP)
    """Unix time at which the syncer admitted the learner."""
    heard_at: float | None = field(default=None, metadata=WHILE_UP)
    """Unix time of the learner's last heartbeat."""
    idle: bool | None = field(default=None, metadata=WHILE_UP)
    """Whether the learner has stopped training, because it is leaving or waits for data rows or the final model."""
    can_answer: bool | None = field(default=None, metadata=WHILE_UP)
    """Whether the learner can send deltas, and so counts toward the quorum."""
    has_answered: bool | None = field(default=None, metadata=WHILE_UP)
    """Whether the learner has sent its delta for the oldest open round, or has no work left to send."""
    duplicate_of: str | None = field(default=None, metadata=WHILE_UP)
    """Name of the learner whose batches this one repeats (its own, if it repeats them after a restart), or empty."""
    zero_deltas: bool | None = field(default=None, metadata=WHILE_UP)
    """Whether the learner's deltas were zero for every fragment in turn, so its weights are not changing."""
    step_seconds: float | None = field(default=None, metadata=WHILE_UP)
    """Moving average of the duration of the learner's inner steps."""
    loss: float | None = None
    """Training loss, as the learner reports it."""
    loss_step: int | None = None
    """Global step at which the learner reported `loss`."""
    rejected_reason: str | None = field(default=None, metadata=WHILE_UP)
    """Describes which of the learner's messages are repeatedly rejected, why, and how often; empty if none are."""
    lost_reason: str | None = field(default=None, metadata=WHILE_UP)
    """Cause and remedy if less than half of the learner's work is merged, or it duplicates work; otherwise empty."""
    logged: Mapping[str, LoggedValue] = field(default_factory=dict, metadata=WHILE_UP)
    """The newest value of each metric that the learner has passed to session.log()."""

    @classmethod
    def of_group(cls, name: str, sums: Mapping[str, Any]) -> Self:
        """Build one row for several former learners, from the sums of their ADDITIVE metrics."""
        settled = sums["tokens_merged"] + sums["tokens_lost"]
        merged_share = round(sums["tokens_merged"] / settled, 4) if settled else None
        return cls(name=name, state="gone", merged_share=merged_share, **sums)

    @property
    def is_connected(self) -> bool:
        """Whether the learner's heartbeats arrive, even if it takes no steps."""
        return self.state in ("live", "stalled")

    @property
    def usual_step_seconds(self) -> float:
        """The learner's current step time, or its average once the run is over; 0 if unknown."""
        return self.step_seconds or (self.inner_seconds or 0) / (self.local_steps or 1)

    @property
    def activity(self) -> Activity:
        if not self.is_connected:
            return "lost" if self.state == "lost" else "left"
        if not self.step_seconds:
            return "joining"
        if self.state == "stalled":
            return "stalled"
        return "losing" if self.lost_reason else "training"

    def contribution(self) -> dict[str, Any]:
        """Return the learner's merged and weight shares, outlier warning and link measurements, for `--json`."""
        names = ("merged_share", "weight_share", "outlier_reason", "rtt_ms", "uplink_mbit")
        return {name: getattr(self, name) for name in names}

    def work(self) -> dict[str, Any]:
        """Return the learner's name, steps and tokens, for `--json`."""
        return {name: getattr(self, name) or 0 for name in ("name", "local_steps", "tokens_reported", "tokens_merged")}


@dataclass(frozen=True)
class Status:
    """A snapshot of the run's and the learners' metrics, which the syncer publishes with each heartbeat."""

    at: float
    """Unix time of the snapshot; 0 in summary.json."""
    run: RunMetrics
    learners: Sequence[LearnerMetrics] = ()
    logged: Mapping[str, LoggedValue] = field(default_factory=dict)
    """The newest value of each metric that any learner, present or former, has passed to session.log()."""

    @classmethod
    def from_json(cls, content: object) -> Self:
        """Validate an untrusted status, in which the run's metrics are at the top level. Raises ValueError."""
        top_level = stored.convert(content, dict)
        status = stored.convert({"at": 0, **top_level, "run": top_level}, cls)
        for metrics in (status.run, *status.learners):
            for name, value in vars(metrics).items():
                if isinstance(value, int) and abs(value) > MAX_INTEGER:
                    raise ValueError(f"`{name}` is out of range")
        return status

    def encode(self) -> str:
        """Return the whole status as JSON."""
        content = vars(self.run) | {"at": self.at, "learners": self.learners, "logged": self.logged}
        try:
            return msgspec.json.encode(content).decode()  # much faster than `json`, with hundreds of learners
        except (UnicodeEncodeError, TypeError):  # a file name that is not valid UTF-8, or a scalar from NumPy
            return stored.encode(content).decode()

    def lasting(self) -> dict[str, Any]:
        """Return the part of the status that summary.json stores."""
        learners = [learner.lasting() for learner in self.learners]
        return self.run.lasting() | {"learners": learners, "logged": to_builtins(self.logged)}


def make_room(values: dict[str, Any], name: str) -> bool:
    """Return whether the metric `name` fits into a learner's `values`, evicting another one for an evaluation loss.

    An evaluation loss decides the best model, but is usually logged after the other metrics. So at the limit, the first
    one replaces the most recently added name.
    """
    if name in values or len(values) < MAX_METRIC_NAMES:
        return True
    is_first_evaluation_loss = is_evaluation_loss(name) and not any(map(is_evaluation_loss, values))
    if is_first_evaluation_loss:
        values.popitem()
    return is_first_evaluation_loss


def newest_logged(learners: Iterable[LearnerMetrics]) -> dict[str, LoggedValue]:
    """Return the newest value of each session.log() metric across all learners."""
    return merge_logged({learner.name: learner.logged for learner in learners})


def merge_logged(by_learner: Mapping[str, Mapping[str, LoggedValue]]) -> dict[str, LoggedValue]:
    """Return up to MAX_METRIC_NAMES metrics, each with its value at the highest step. The first learner wins a tie."""
    newest: dict[str, LoggedValue] = {}
    for values in by_learner.values():
        for name, logged in values.items():
            if name not in newest or logged.step > newest[name].step:
                newest[name] = logged
    if len(newest) <= MAX_METRIC_NAMES:
        return newest
    wanted = {
        tuple(learner.split("-")): sorted(values, key=lambda name: (not is_evaluation_loss(name), name))
        for learner, values in by_learner.items()
    }
    return {name: newest[name] for name in _take_turns(wanted)}


def _take_turns(wanted: Mapping[tuple[str, ...], list[str]]) -> list[str]:
    """Select up to MAX_METRIC_NAMES metric names round-robin, so that one key's learners cannot crowd out the rest.

    The syncer does not see keys, but the key NAME permits only the learner names NAME and NAME-*. So learners are
    grouped by the first part of their names, within each group by the second part, and so on. For example, `lab-1`
    to `lab-999` together get as many turns as `home`.
    """
    groups = defaultdict[str, dict[tuple[str, ...], list[str]]](dict)
    for parts, names in wanted.items():
        if parts:
            groups[parts[0]][parts[1:]] = names
    queues = [wanted.get((), []), *(_take_turns(groups[part]) for part in sorted(groups))]
    turns = filter(None, chain.from_iterable(zip_longest(*queues)))
    return list(dict.fromkeys(turns))[:MAX_METRIC_NAMES]
