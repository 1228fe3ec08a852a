"""Every message as a frozen dataclass, with a check for each field. docs/reference/protocol.md is tested against it."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, fields
from enum import Enum
from typing import Any, ClassVar, Literal, NamedTuple, get_args

from ..config import (
    CODEC_NAMES,
    MAX_ACCUMULATION_STEPS,
    MAX_DATASET_SIZE,
    MAX_FRAGMENTS,
    MAX_STEPS,
    MAX_SYNC_EVERY,
    MAX_TENSORS,
    NAME_PATTERN,
)
from ..data.corpus import (
    LEASED_RANGES,
    MAX_POSITION,
    MAX_READERS,
    MAX_SHARDS,
    PROBED_SHARDS,
    REPORTED_RANGES,
    Assignment,
    Corpus,
    DataReport,
    Lease,
    ReadCounts,
)
from ..data.plan import JobState, Quota, SharedJob
from ..data.ranges import Range
from ..errors import Malformed
from ..hardware import ALL_CORES, Hardware
from ..model_warnings import LEARNER_WARNINGS, WARNING_CHARACTERS
from ..tensors.fragments import Provenance

PROTOCOL = 27
"""Version of the wire format, in every header as `protocol`; both sides must use the same."""
MAX_COUNT = 2**53
"""Largest value of a counter: exact as a double, which some readers of Redis use for numbers."""
MAX_SECONDS = 1e12
MAX_LOSS = MAX_LR = 1e15
"""The largest loss (MAX_LOSS) and learning rate (MAX_LR) in a valid message. Senders clamp their values to them."""
GOODBYE_REASONS = ("finished", "left", "stopped", "diverged", "failed")
WARNING_NOTICES = (
    "work_lost",
    "duplicate_batches",
    "outlier",
    "messages_rejected",
    "data_differs",
    "rows_differ",
    "rows_repeated",
)
"""The kinds of Notice that a learner only logs, as events of the same name."""
MAX_CALLS = 1_000
"""Maximum number of pending delta requests (Calls) that one SyncerHeartbeat repeats."""
FETCH_WINDOW = 16
"""Maximum number of payload chunks that a learner can request in one Fetch message."""
RECEIPT_CHUNKS = 4096
"""Maximum number of an upload's missing chunks that the syncer can request again in one Receipt."""
COUNTED_HASHES = 256
"""Number of row hashes in the sample from which the run estimates its share of distinct rows."""
MAX_HASH = 2**64 - 1
LoaderKind = Literal["table", "shards", "endless", "stream", "undivided", "own"]
"""How a learner gets its rows, which decides the remedy if they repeat: from a sampler that the run divides, from
`Shards`, from another iterable dataset, from a loader that the run cannot divide, or by the script's own sampling."""
# The number of rows in a RowSample, and its maximum number of columns.
SAMPLED_ROWS = 16
SAMPLED_COLUMNS = 16
PROBE_BYTES = 2**18
"""Maximum bytes of padding that one Ping can request from the broker to measure bandwidth."""
MAX_DATA_BYTES = 260 * 2**20
"""Maximum size of the --share-data archive: 256 MiB of files, and their names."""
DATA_CHUNK_BYTES = 2**15
"""Chunk size of the --share-data archive. In an SSH tunnel, all messages wait behind a chunk: 0.26 s at 1 Mbit/s."""
METRIC_CHARACTERS = "A-Za-z0-9_./@-"
METRIC_NAME = re.compile(f"[{METRIC_CHARACTERS}]{{1,64}}")
MAX_METRIC_NAMES = 64
"""Maximum number of names that one learner can pass to session.log(), and that a view of the whole run shows."""
MAX_METRIC_VALUE = 1e38
"""Largest magnitude of a logged metric. Larger values count as infinite, as they would in f32."""
METRICS_SECONDS = 1.0
"""Minimum interval between two Metrics messages of a learner, except for its last one."""
MetricRow = tuple[str, int, float | None]
"""One value from session.log(): (name, global step, value). The value is None if it is not finite."""
EvaluationRow = tuple[str, int, float, tuple[int, ...]]
"""One evaluation result: (metric name, global step, loss, version of each fragment of the evaluated model)."""
LAST_DELTA = 0
"""The value of `Delta.attempt` that marks a delta that a leaving learner sends unasked. Such a delta belongs to no
round, so its `round_id` field holds the fragment's index."""
EVERYONE = "_"
"""The `name` of a broadcast Update. No learner can have this name."""
Who = tuple[str, int]
"""Identifies one session of a learner or observer: (name, incarnation). The incarnation is a random session ID."""


class TimeBudget(NamedTuple):
    """A run's time limit (--max-time), and how much of it has been used."""

    max_seconds: float
    training_seconds: float
    """The time limit minus the reserve for the final merges. Learning-rate schedules end at this time."""
    used_seconds: float
    is_counting: bool


class DataOffer(NamedTuple):
    """The size in bytes and the BLAKE3 digest (hex) of the dataset archive that learners can download."""

    size: int
    digest: str


class RowSample(NamedTuple):
    """Fingerprints of a few rows of a learner's dataset (see learner/checks/row_sample.py)."""

    rows: int
    """The length of the dataset, which determines the indices of the sampled rows."""
    is_stored: bool
    """Whether the rows were looked up in a table, rather than computed by the user's code."""
    columns: tuple[tuple[str, tuple[float | None, ...]], ...]
    """Each column's name, and its fingerprint in each sampled row, or None if the value cannot be compared."""


class Plane(Enum):
    """A traffic class: small control messages or bulk payloads. Separate sockets keep bulk from starving control."""

    CONTROL = 0
    BULK = 1


# --- checks of fields ------------------------------------------------------------------------------------------------
Check = Callable[[Any], Any]
"""Converts a value from msgpack to the field's value; raises ValueError if it is not permitted."""


def _whole(low: int = 0, high: int = MAX_COUNT) -> Check:
    def check(value: Any) -> int:
        if type(value) is not int or not low <= value <= high:
            raise ValueError(f"must be a whole number from {low} to {high}")
        return value

    return check


def _real(low: float = 0.0, high: float = 1e15) -> Check:
    def check(value: Any) -> float:
        if type(value) not in (int, float) or not math.isfinite(value) or not low <= value <= high:
            raise ValueError(f"must be a finite number from {low} to {high}")
        return float(value)

    return check


def _flag(value: Any) -> bool:
    if type(value) is not bool:
        raise ValueError("must be true or false")
    return value


def _text(limit: int) -> Check:
    def check(value: Any) -> str:
        if type(value) is not str or len(value) > limit or not (value.isprintable() or value == ""):
            raise ValueError(f"must be printable text of at most {limit} characters")
        return value

    return check


def _one_of(allowed: Sequence[str]) -> Check:
    def check(value: Any) -> str:
        if type(value) is not str or value not in allowed:
            raise ValueError(f"must be one of {', '.join(allowed)}")
        return value

    return check


def _name(value: Any) -> str:
    if type(value) is not str or not NAME_PATTERN.fullmatch(value):
        raise ValueError(f"must match {NAME_PATTERN.pattern}")
    return value


def _hex_digest(value: Any) -> str:
    if type(value) is not str or not re.fullmatch("[0-9a-f]{64}", value):
        raise ValueError("must be 64 hex digits")
    return value


def _receiver(value: Any) -> str:
    return EVERYONE if value == EVERYONE else _name(value)


def _metric_name(value: Any) -> str:
    if type(value) is not str or not METRIC_NAME.fullmatch(value):
        raise ValueError(f"must match {METRIC_NAME.pattern}")
    return value


def _or_none(inner: Check) -> Check:
    return lambda value: None if value is None else inner(value)


def _list(inner: Check, limit: int) -> Check:
    def check(value: Any) -> tuple[Any, ...]:
        if type(value) not in (list, tuple) or len(value) > limit:
            raise ValueError(f"must be a list of at most {limit}")
        return tuple(inner(v) for v in value)

    return check


def _tuple(*inner: Check) -> Check:
    def check(value: Any) -> tuple[Any, ...]:
        if type(value) not in (list, tuple) or len(value) != len(inner):
            raise ValueError(f"must be a list of {len(inner)}")
        return tuple(c(v) for c, v in zip(inner, value, strict=True))

    return check


def _record(cls: Callable[..., Any], *inner: Check) -> Check:
    """Return a validator that builds the named tuple `cls` from a list, checking each field with one of `inner`."""
    as_tuple = _tuple(*inner)
    return lambda value: cls(*as_tuple(value))


def _range_of(position: Check) -> Check:
    def check(value: Any) -> Range:
        start, stop = _tuple(position, position)(value)
        if start >= stop:
            raise ValueError("must be ranges that are not empty")
        return start, stop

    return check


def _scalars(limit: int) -> Check:
    """Return a validator for a flat map of up to `limit` scalars, such as settings. It checks only types and sizes."""

    def check(value: Any) -> dict[str, Any]:
        if type(value) is not dict or len(value) > limit:
            raise ValueError(f"must be a map of at most {limit} entries")
        for key, v in value.items():
            if type(key) is not str or len(key) > 64 or type(v) not in (str, int, float, bool):
                raise ValueError("must map short text to scalars")
            if type(v) is str and len(v) > 4096:
                raise ValueError("has a text of more than 4096 characters")
        return value

    return check


def _part(cls: type[Any]) -> Check:
    """Return a validator for a nested message of type `cls`, such as an open Call in a SyncerHeartbeat."""

    def check(value: Any) -> Any:
        if isinstance(value, cls):
            return value
        if type(value) is not dict:
            raise ValueError("must be a map")
        return build_message(cls, value)

    return check


_term = _whole(0)
_version = _whole(0)
_count = _whole(0)
_fragment = _whole(0, MAX_FRAGMENTS)
_incarnation = _whole(1)
_digest = _text(64)
_seconds = _real(0, MAX_SECONDS)
_column = _tuple(_text(64), _list(_or_none(_real(-(2**16), 2**16)), SAMPLED_ROWS))
_position = _whole(0, MAX_POSITION)
_range = _range_of(_position)
_amount = _real(0, MAX_COUNT)
_shared_job = _record(
    SharedJob,
    _whole(1),
    _real(math.ulp(0), MAX_COUNT),
    _flag,
    _count,
    _count,
    _amount,
    _whole(1),
    _flag,
    _real(0, 1),
    _real(0, 1),
)


def _corpus(key: Check, is_table: Check) -> Check:
    probes = _list(_real(-MAX_COUNT, MAX_COUNT), PROBED_SHARDS + 1)
    return _record(Corpus, key, _whole(1, MAX_SHARDS), _count, is_table, _whole(1), probes, _count, _flag)


def _false(value: Any) -> bool:
    if value is not False:
        raise ValueError("must be false")
    return value


_reported_ranges = _list(_range, 2 * REPORTED_RANGES * MAX_READERS)
_data_report = _record(
    DataReport,
    _reported_ranges,
    _or_none(_corpus(_count, _false)),  # only the syncer describes tables, whose keys are negative
    _reported_ranges,
    _list(_or_none(_position), MAX_READERS),
    _record(ReadCounts, _count, _count, _count, _count),
    _flag,
)
_lease = _record(
    Lease,
    _corpus(_whole(-MAX_COUNT), _flag),
    _list(_list(_range, LEASED_RANGES), MAX_READERS),
    _flag,
    _flag,
    _flag,
    _position,
    _whole(1),
)
_quota = _record(Quota, _real(1, MAX_COUNT), _real(0, 1), _amount, _amount)
_assignment = _record(Assignment, _name, _incarnation, _or_none(_quota), _or_none(_lease))


def _f(check: Check, **more: Any) -> Any:
    """Declare a header field that `check` validates when a message is decoded."""
    return field(metadata={"check": check}, **more)


# --- messages --------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, kw_only=True)
class Message:
    """Base class of all messages."""

    KIND: ClassVar[str]
    PLANE: ClassVar[Plane] = Plane.CONTROL
    HAS_PAYLOAD: ClassVar[bool] = False

    run: str = _f(_name)
    sequence: int = _f(_count, default=0)
    """Counts a publisher's messages of this kind, so that receivers can detect losses; 0 in addressed messages."""

    def __init_subclass__(cls, kind: str = "") -> None:
        cls.KIND = kind

    @property
    def is_addressed(self) -> bool:
        """Whether this message goes from the syncer to a single learner or observer."""
        return self.KIND in ADDRESSED_KINDS and self.name != EVERYONE  # type: ignore[attr-defined]

    def topic(self) -> bytes:
        """Return the ZeroMQ topic: RUN/KIND/, followed by FRAGMENT/ and NAME/ for the kinds that have them."""
        parts = [self.run, self.KIND]
        parts += [str(self.fragment)] if self.KIND in FRAGMENT_KINDS else []  # type: ignore[attr-defined]
        parts += [self.name] if self.KIND in NAMED_KINDS else []  # type: ignore[attr-defined]
        return ("/".join(parts) + "/").encode()


@dataclass(frozen=True, kw_only=True)
class Identified(Message):
    """Base of messages from or to one process of a learner or observer."""

    name: str = _f(_name)
    incarnation: int = _f(_incarnation)

    @property
    def who(self) -> Who:
        return self.name, self.incarnation


@dataclass(frozen=True, kw_only=True)
class Chunked(Message):
    """Base of bulk messages: each carries one chunk, of at most CHUNK_BYTES, of a larger payload."""

    PLANE: ClassVar[Plane] = Plane.BULK
    HAS_PAYLOAD: ClassVar[bool] = True
    OWN_CHUNK_BYTES: ClassVar[int | None] = None
    """The size of this kind's chunks, if it is not CHUNK_BYTES."""

    fragment: int = _f(_fragment)
    size: int = _f(_whole(0, 2**42))
    """Bytes of the whole payload, over all chunks."""
    chunk: int = _f(_whole(0, 2**22))
    chunks: int = _f(_whole(1, 2**22))
    crc: int = _f(_whole(0, 2**32 - 1))
    """CRC-32 of this chunk's payload."""
    payload: bytes | memoryview = b""
    """Sent as the third frame, not in the header."""


@dataclass(frozen=True, kw_only=True)
class Upload(Identified, Chunked):
    """Base of the messages that carry a chunk of a delta or of the initial model to the syncer (see transfer.py)."""

    term: int = _f(_term)
    upload: int = _f(_count, default=0)
    """ID of this transmission of the payload, which the Receipt echoes. Resent chunks get a new ID."""

    @property
    def is_marker(self) -> bool:
        """Whether this is the empty message that ends an upload, and asks the syncer which chunks are missing."""
        return self.chunk == self.chunks

    @property
    def ends_pass(self) -> bool:
        """Whether no more chunks follow in this transmission, so that any that are still missing were lost."""
        return self.chunk >= self.chunks - 1


@dataclass(frozen=True, kw_only=True)
class Call(Message, kind="call"):
    """Syncer -> all: requests a Delta of one fragment from each learner that has new training progress on it."""

    term: int = _f(_term)
    round_id: int = _f(_count)
    t: int = _f(_count)
    """Global step at which the round begins."""
    fragment: int = _f(_fragment)
    version: int = _f(_version)
    """The fragment's current version, v; the merge will make v + 1."""
    attempt: int = _f(_whole(1))
    contributors: tuple[Who, ...] = _f(_list(_tuple(_name, _incarnation), 10_000), default=())
    """The learners whose deltas were merged into `version`. Each of them must adopt that version before it answers."""
    deferred: tuple[str, ...] = _f(_list(_name, 10_000), default=())
    """Learners that must not send their delta yet. The Call is repeated without a name when its turn comes."""
    is_final: bool = _f(_flag, default=False)
    """Whether this is the fragment's last round. The run then needs no more steps, and calls all fragments at once."""


@dataclass(frozen=True, kw_only=True)
class SyncerHeartbeat(Message, kind="heartbeat"):
    """Syncer -> all: the heartbeat, which has everything a joining process needs to know.

    Sent every second on both planes, under `_/heartbeat/RUN/`.
    """

    term: int = _f(_term)
    state: str = _f(_one_of(("waiting", "seeding", "running", "draining", "finished", "stopping", "busy")))
    """A "busy" syncer is reading or writing the whole model. Such a heartbeat only postpones timeouts."""
    t: int = _f(_count)
    steps: int = _f(_count)
    """T, the run's number of global steps; 0 until the first learner has determined it."""
    initial_learners: int = _f(_count, default=0)
    """Number of learners at the start of the run; 0 until then."""
    pacer: Who | None = _f(_or_none(_tuple(_name, _incarnation)), default=None)
    """The learner that sets the run's clock, if any: each of its optimizer steps counts as one global step."""
    job: SharedJob | None = _f(_or_none(_shared_job), default=None)
    job_state: JobState | None = _f(_or_none(_record(JobState, _amount, _real(1), _real(1))), default=None)
    """The job and its progress, if the learners share it."""
    assignments: tuple[Assignment, ...] = _f(_list(_assignment, 10_000), default=())
    """Each learner's part of that job, and the rows that it is to read next."""
    tokens: int = _f(_count, default=0)
    """The tokens that all learners have reported since the start of the run."""
    ended_early: str = _f(_text(200), default="")
    """Why the run ends before its planned last step; empty if it does not."""
    time_budget: TimeBudget | None = _f(
        _or_none(_record(TimeBudget, _seconds, _real(math.ulp(0), MAX_SECONDS), _seconds, _flag)), default=None
    )
    """The run's time limit and the time used so far; None without --max-time."""
    chosen_sync_every: int = _f(_whole(0, MAX_SYNC_EVERY), default=0)
    """The sync interval that an adaptive run has chosen and stored; 0 while the initial interval applies."""
    step_seconds: float = _f(_seconds)
    """Seconds per global step: the learners' median step time, weighted by token rate; 0 = not known yet."""
    versions: tuple[int, ...] = _f(_list(_version, MAX_FRAGMENTS), default=())
    """Current version of each fragment; empty until the syncer has the initial model."""
    calls: tuple[Call, ...] = _f(_list(_part(Call), MAX_CALLS), default=())
    """All pending requests for deltas, repeated for learners that missed a Call."""
    settings: dict[str, Any] = _f(_scalars(64), default_factory=dict)
    """The run's `RunSettings`, as a map."""
    task: dict[str, Any] = _f(_scalars(64), default_factory=dict)
    """The run's `TaskSettings`, as a map; empty if the learners bring their own model."""
    fingerprint: str = _f(_digest, default="")
    """Hash of the model's tensor names, shapes and dtypes (`Layout.fingerprint`); empty until there is a model."""
    data_hash: str = _f(_digest, default="")
    needs_data: bool = _f(_flag, default=False)
    """Whether the built-in task trains on --data, rather than on default data that every machine has."""
    data_offer: DataOffer | None = _f(
        _or_none(_record(DataOffer, _whole(1, MAX_DATA_BYTES), _hex_digest)), default=None
    )
    model_hash: str = _f(_digest, default="")
    """sha256 over all final fragments; set when finished."""
    missing_work: str = _f(_text(1000), default="")
    """In a finished run: a warning if unusually much training work was left unmerged; otherwise empty."""
    sent_at: float = _f(_seconds, default=0.0)
    """The syncer's clock in seconds, which learners echo to measure the round trip."""
    syncer: int = _f(_whole(0))
    """Random ID of the syncer process. A heartbeat with a different ID and a higher term supersedes this syncer."""
    package: str = _f(_text(64), default="")
    """The syncer's package version."""
    delta_bytes: int = _f(_count, default=0)
    update_bytes: int = _f(_count, default=0)
    model_bytes: int = _f(_count, default=0)
    """Payload bytes, summed over all fragments, of a learner's deltas (`delta_bytes`), the syncer's updates
    (`update_bytes`) and the full f32 values (`model_bytes`); 0 until the syncer has the initial model."""

    @property
    def is_busy(self) -> bool:
        return self.state == "busy"

    def topic(self) -> bytes:
        return heartbeat_topic(self.run)


@dataclass(frozen=True, kw_only=True)
class Hello(Identified, kind="hello"):
    """Learner or observer -> syncer: a request to join, repeated until a Welcome arrives. The payload is the model's
    layout (`pack_layout`).
    """

    HAS_PAYLOAD: ClassVar[bool] = True

    role: str = _f(_one_of(("learner", "observer")))
    fingerprint: str = _f(_digest)
    data_hash: str = _f(_digest, default="")
    device: str = _f(_text(64), default="")
    host: str = _f(_text(255), default="")
    pid: int = _f(_whole(0, 2**31), default=0)
    hardware: Hardware = _f(_record(Hardware, _text(16), _text(16), _whole(1, ALL_CORES)), default=Hardware())
    base: str = _f(_text(1024), default="")
    base_revision: str = _f(_digest, default="")
    adapter_config: str = _f(_text(Provenance.MAX_CONFIG_LENGTH), default="")
    weights_id: str = _f(_digest, default="")
    start_fraction: float = _f(_real(0, 1), default=0.0)
    start_delay: float = _f(_real(0, 1), default=0.0)
    model_config: str = _f(_text(Provenance.MAX_MODEL_CONFIG_LENGTH), default="")
    local: str = _f(_text(Provenance.MAX_SUMMARY_LENGTH), default="")
    labels: str = _f(_text(Provenance.MAX_SUMMARY_LENGTH), default="")
    """The classes of the model's classifier head. The fields from `base` to here are those of `Provenance`."""
    steps: int = _f(_whole(0, MAX_STEPS), default=0)
    epochs: float = _f(_real(0, MAX_STEPS), default=0.0)
    dataset_size: int = _f(_whole(0, MAX_DATASET_SIZE), default=0)
    batch_size: float = _f(_real(0, MAX_DATASET_SIZE), default=0.0)
    accumulation: int = _f(_whole(1, MAX_ACCUMULATION_STEPS), default=1)
    """The fields from `steps` to here are those of the script's `Job`; 0 = unknown."""
    shared_data: bool = _f(_flag, default=True)
    loss_should_fall: bool | None = _f(_or_none(_flag), default=None)
    """Whether a lower training loss means a better model; None if unknown."""
    share_model: bool = _f(_flag, default=True)
    """Whether the sender is willing to upload its weights as the run's initial model."""
    bulk_connected: bool = _f(_flag)
    """Whether the broker accepts the sender's bulk messages yet, so that its deltas will not be lost silently."""
    payload: bytes | memoryview = b""


@dataclass(frozen=True, kw_only=True)
class Welcome(Identified, kind="welcome"):
    """Syncer -> one learner or observer: the decision on its join request (Hello), and the model's current versions."""

    term: int = _f(_term)
    verdict: str = _f(_one_of(("welcome", "wait", "seed", "refused", "finished")))
    """The syncer's decision. wait: repeat the Hello later, because the initial model is still arriving or the name is
    in use. seed: upload the initial model. finished: fetch the final model."""
    reason: str = _f(_text(1000), default="")
    occupied: bool = _f(_flag, default=False)
    """With verdict refused: the name is in use or the run is full, so the same learner may be admitted later."""
    fragments: int = _f(_whole(0, MAX_FRAGMENTS), default=0)
    """The number of fragments that the model is split into (P)."""
    plan_digest: str = _f(_digest, default="")
    versions: tuple[int, ...] = _f(_list(_version, MAX_FRAGMENTS), default=())
    digests: tuple[str, ...] = _f(_list(_text(16), MAX_FRAGMENTS), default=())
    """The first 16 hex digits of each fragment's digest at `versions`. The receiver keeps its fragments that match."""
    static_dtypes: str = _f(_text(MAX_TENSORS), default="")
    """The dtypes in which the run sends untrained tensors (`Layout.static_dtypes`); empty = the receiver's own."""
    static_digest: str = _f(_text(16), default="")
    unmerged: tuple[tuple[int, int, str], ...] = _f(
        _list(_tuple(_fragment, _version, _text(16)), MAX_FRAGMENTS), default=()
    )
    """(fragment, version, hash prefix) of each fragment that is identified by a hash of its values, as before its first
    merge. The receiver skips the download if its own weights have that hash."""
    weights_id: str = _f(_digest, default="")
    """Identifies the checkpoint from which the run's first learner loaded the initial weights."""
    missing: tuple[int, ...] = _f(_list(_fragment, MAX_FRAGMENTS), default=())
    """With verdict seed: the fragments of the initial model that remain to be uploaded. The index after the last
    fragment stands for the static tensors."""
    countdown: int = _f(_count, default=0)
    """With verdict wait: a progress value, such as the chunks left to seed. Each change restarts the join timeout."""


@dataclass(frozen=True, kw_only=True)
class Notice(Identified, kind="notice"):
    """Syncer -> one learner: a warning, or an instruction to reset, rejoin or leave."""

    term: int = _f(_term)
    kind: str = _f(_one_of(("reset", "membership_lost", "name_taken", "refused", "run_stopped", *WARNING_NOTICES)))
    """reset: drop all pending work and fetch every fragment again. membership_lost: join again. name_taken, refused:
    give up. run_stopped: upload the unmerged work and leave; it is also sent to a learner that is still joining."""
    message: str = _f(_text(1000))
    """The explanation for the user. No decision depends on it."""


@dataclass(frozen=True, kw_only=True)
class LearnerHeartbeat(Identified, kind="learner_heartbeat"):
    """Learner -> syncer, each second: its progress, speed and fragment versions. Counters run from its start."""

    term: int = _f(_term)
    """Term of the syncer that last admitted this learner."""
    local_steps: int = _f(_count)
    tokens: int = _f(_count)
    step_seconds: float = _f(_seconds)
    """EMA of the duration of an inner step; 0 = no step timed yet (the first after a join is not timed)."""
    last_step_age_seconds: float = _f(_seconds)
    inner_seconds: float = _f(_seconds)
    """Time in inner steps since the first one began."""
    session_seconds: float = _f(_seconds)
    """Time in session calls since the first inner step began: the cost to the training thread."""
    since_first_step_seconds: float = _f(_seconds)
    loss: float | None = _f(_or_none(_real(-MAX_LOSS, MAX_LOSS)), default=None)
    versions: tuple[int, ...] = _f(_list(_version, MAX_FRAGMENTS), default=())
    """The version of each fragment that the learner has last applied to its model."""
    digests: tuple[str, ...] = _f(_list(_text(16), MAX_FRAGMENTS), default=())
    """Hash prefix of each fragment as received at `digest_versions`, so that the syncer can detect a wrong copy."""
    digest_versions: tuple[int, ...] = _f(_list(_version, MAX_FRAGMENTS), default=())
    bytes_up: int = _f(_count, default=0)
    bytes_down: int = _f(_count, default=0)
    gaps: int = _f(_count, default=0)
    """Messages that did not arrive, counted by gaps in the sequence numbers."""
    echo: float | None = _f(_or_none(_seconds), default=None)
    """The newest SyncerHeartbeat's `sent_at` plus the seconds since it arrived, for measuring the round trip."""
    downlink: tuple[int, int] = _f(_tuple(_count, _count), default=(0, 0))
    """(bytes per second that arrive, bytes per second that updates need) if the downlink is saturated; else (0, 0)."""
    download_seconds: float = _f(_seconds, default=0.0)
    """Time that the learner needs to download one update of every fragment; 0 = not measured yet."""
    leaving: bool = _f(_flag, default=False)
    """Whether the learner has stopped training in order to leave, so that rounds must not wait for it."""
    t: int = _f(_count, default=0)
    """The global step that the learner has reached. Used only if its steps set the run's clock (it is the pacer)."""
    remaining: tuple[int, ...] | None = _f(_or_none(_list(_fragment, MAX_FRAGMENTS)), default=None)
    """The fragments with unmerged work, while the learner waits for the final model; None while it trains."""
    first_losses: int = _f(_count, default=0)
    """A checksum of the first losses, which reveals equal batches if the learner's rows are not visible; 0 = none."""
    data: DataReport | None = _f(_or_none(_data_report), default=None)
    """What the learner has read, if the run leases its rows."""
    awaits_rows: bool = _f(_flag, default=False)
    """Whether the learner is idle because it has done its part of the shared job, and waits for more."""
    scales_lr: bool = _f(_flag, default=False)
    """Whether the learner's script uses the learning rate that is scaled for a shared job."""
    peak_lr: float = _f(_real(0, MAX_LR), default=0.0)
    """The highest learning rate of the learner's optimizers so far; 0 = unknown."""
    first_step_seconds: float = _f(_seconds, default=0.0)
    mean_step_seconds: float = _f(_seconds, default=0.0)
    """The script's own mean time per step, including evaluations, but not the first step (`first_step_seconds`); 0 =
    not measured yet."""
    batch_share: float = _f(_real(1 / MAX_ACCUMULATION_STEPS, 1), default=1.0)
    """The part of the script's batch in a recent step, averaged like `step_seconds`, so that both give a speed."""
    mean_batch_share: float = _f(_real(1 / MAX_ACCUMULATION_STEPS, 1), default=1.0)
    """The same, averaged over all `local_steps`."""


@dataclass(frozen=True, kw_only=True)
class Metrics(Identified, kind="metrics"):
    """Learner -> syncer: logged values, warnings and a sample of rows, resent until a Receipt acknowledges them."""

    upload: int = _f(_count, default=0)
    """Sequence number of the newest item, which the Receipt echoes to acknowledge it."""
    values: tuple[MetricRow, ...] = _f(
        _list(_tuple(_metric_name, _count, _or_none(_real(-MAX_METRIC_VALUE, MAX_METRIC_VALUE))), MAX_METRIC_NAMES)
    )
    evaluations: tuple[EvaluationRow, ...] = _f(
        _list(
            _tuple(_metric_name, _count, _real(-MAX_METRIC_VALUE, MAX_METRIC_VALUE), _list(_version, MAX_FRAGMENTS)), 2
        ),
        default=(),
    )
    """The learner's lowest and latest evaluation losses, and the models that they belong to."""
    warnings: tuple[tuple[str, str], ...] = _f(
        _list(_tuple(_one_of(tuple(LEARNER_WARNINGS)), _text(WARNING_CHARACTERS)), len(LEARNER_WARNINGS)), default=()
    )
    """The kind and the message of each warning that bears on the final model."""
    row_sample: RowSample | None = _f(
        _or_none(_record(RowSample, _count, _flag, _list(_column, SAMPLED_COLUMNS))), default=None
    )
    row_counts: tuple[tuple[int, int], ...] = _f(
        _list(_tuple(_whole(0, MAX_HASH), _whole(1)), COUNTED_HASHES), default=()
    )
    """The smallest hashes of the rows trained on since the join, with their counts. They need no Receipt, because
    each report replaces the previous one."""
    loader_kind: LoaderKind = _f(_one_of(get_args(LoaderKind)), default="own")


@dataclass(frozen=True, kw_only=True)
class Stop(Message, kind="stop"):
    """Learner or `diloco stop` -> syncer: finish the run now. A broker with keys checks the sender's permission."""

    name: str = _f(_name)


@dataclass(frozen=True, kw_only=True)
class Goodbye(Identified, kind="goodbye"):
    """Learner -> syncer: the learner's last message, sent when it closes its session."""

    reason: str = _f(_one_of(GOODBYE_REASONS))
    local_steps: int = _f(_count)
    tokens: int = _f(_count)


@dataclass(frozen=True, kw_only=True)
class Fetch(Identified, kind="fetch"):
    """Learner or observer -> syncer: a request for chunks of an update, a keyframe or the shared dataset."""

    term: int = _f(_term)
    what: str = _f(_one_of(("update", "keyframe", "data")))
    """The requested payload. update: the Update to `version` if it is still kept, otherwise a keyframe. keyframe: the
    fragment's current f32 values. data: the shared dataset, for which only `name` and `chunks` matter."""
    fragment: int = _f(_fragment)
    """Index of the requested fragment. The index after the last fragment requests the static tensors."""
    version: int = _f(_version)
    """The requested version; a keyframe of a newer version may be sent instead."""
    chunks: tuple[int, ...] = _f(_list(_whole(0, 2**22), FETCH_WINDOW))


@dataclass(frozen=True, kw_only=True)
class Delta(Upload, kind="delta"):
    """Learner -> syncer: the outer gradient of one fragment, and the interval of the learner's work that it covers."""

    round_id: int = _f(_count)
    attempt: int = _f(_whole(LAST_DELTA))
    base_version: int = _f(_version)
    """The version from which the delta is measured."""
    tokens_from: int = _f(_count)
    tokens_to: int = _f(_count)
    """The delta covers the training from `tokens_from` to `tokens_to` on the learner's cumulative token counter."""
    steps_from: int = _f(_count)
    steps_to: int = _f(_count)
    waited_seconds: float = _f(_seconds, default=0.0)
    """Time from receiving the request to copying the fragment. The syncer subtracts it when it times the upload."""
    codec: str = _f(_one_of(CODEC_NAMES))


@dataclass(frozen=True, kw_only=True)
class Receipt(Identified, kind="receipt"):
    """Syncer -> one learner: lists an upload's missing chunks or, if there are none, ends the upload."""

    term: int = _f(_term)
    for_metrics: bool = _f(_flag, default=False)
    """Whether this acknowledges a Metrics message rather than a tensor upload. The two are numbered separately."""
    upload: int = _f(_count)
    missing: tuple[int, ...] = _f(_list(_whole(0, 2**22), RECEIPT_CHUNKS), default=())
    """The chunks to send again."""
    reason: str = _f(_text(1000), default="")
    """Why the syncer discarded the upload; empty if it did not."""


@dataclass(frozen=True, kw_only=True)
class Update(Chunked, kind="fragment"):
    """Syncer -> all: a merged fragment, as the quantized step from version `base_version` to `version`."""

    name: str = _f(_receiver, default=EVERYONE)
    """The receiver that has requested this chunk with a Fetch, or EVERYONE for a broadcast."""
    term: int = _f(_term)
    round_id: int = _f(_count)
    t: int = _f(_count)
    """Global step at the merge."""
    version: int = _f(_version)
    base_version: int = _f(_version)
    contributors: tuple[tuple[str, int, int, int], ...] = _f(
        _list(_tuple(_name, _incarnation, _count, _count), 10_000), default=()
    )
    """For each merged delta: its learner's name and session ID, and the step and token counts at which it ends."""
    codec: str = _f(_one_of(CODEC_NAMES))
    digest: str = _f(_digest)
    """Identifies the new version (`version_digest` in common/tensors/digests.py)."""
    delayed: bool = _f(_flag, default=False)
    """Whether a storage outage delayed the broadcast of this update."""
    sent_at: float = _f(_seconds, default=0.0)
    """The syncer's clock at the broadcast. Learners use it to time their downlinks."""


@dataclass(frozen=True, kw_only=True)
class Keyframe(Chunked, kind="keyframe"):
    """Syncer -> one requester: a fragment's complete f32 values, for a receiver that joins or has fallen behind.

    The index after the last fragment carries the static tensors as raw bytes.
    """

    name: str = _f(_name)
    term: int = _f(_term)
    t: int = _f(_count)
    version: int = _f(_version)
    digest: str = _f(_digest)
    """BLAKE3 (hex) of the whole payload."""
    version_digest: str = _f(_digest)
    """The digest that identifies this version, as in the Update that made it."""


@dataclass(frozen=True, kw_only=True)
class DataChunk(Chunked, kind="data"):
    """Syncer -> one learner: a chunk of the shared dataset. Its own topic lets the broker deny it to observers."""

    OWN_CHUNK_BYTES: ClassVar[int | None] = DATA_CHUNK_BYTES

    name: str = _f(_name)


@dataclass(frozen=True, kw_only=True)
class Seed(Upload, kind="seed"):
    """Chosen learner -> syncer: one fragment of the run's initial model, in f32.

    The index after the last fragment carries the static tensors as raw bytes.
    """

    digest: str = _f(_digest)


@dataclass(frozen=True, kw_only=True)
class Ping(Message, kind="ping"):
    """Any process -> itself, through the broker: tests that the process can both send and receive on a plane.

    A ping with a payload on the bulk plane is a probe, which the broker answers instead of forwarding it.
    """

    HAS_PAYLOAD: ClassVar[bool] = True

    name: str = _f(_name)
    nonce: int = _f(_whole(1))
    """Random number that distinguishes this ping from others of the same name."""
    reply_bytes: int = _f(_whole(0, PROBE_BYTES), default=0)
    """In a bandwidth test: the bytes of padding that the broker is asked to send back."""
    package: str = _f(_text(64), default="")
    """In the broker's reply to a bandwidth test: its package version."""
    payload: bytes | memoryview = b""
    """Padding, to measure bandwidth."""


MESSAGES: dict[str, type[Message]] = {
    cls.KIND: cls
    for cls in (
        SyncerHeartbeat,
        Call,
        Hello,
        Welcome,
        Notice,
        LearnerHeartbeat,
        Metrics,
        Goodbye,
        Stop,
        Fetch,
        Delta,
        Receipt,
        Update,
        Keyframe,
        DataChunk,
        Seed,
        Ping,
    )
}
CHECKS: dict[type[Message], dict[str, Check]] = {
    cls: {f.name: f.metadata["check"] for f in fields(cls) if "check" in f.metadata} for cls in MESSAGES.values()
}
"""For each message class: the validator of each header field."""
FRAGMENT_KINDS = frozenset({"call", "delta", "seed"})
ADDRESSED_KINDS = frozenset({"welcome", "notice", "receipt", "fragment", "keyframe", "data"})
"""Message kinds that the syncer can send to one learner or observer, under that receiver's name."""
SESSION_KINDS = ADDRESSED_KINDS - {"data"}
"""The addressed message kinds that are needed to follow the model. Observers may receive no other addressed kinds."""
NAMED_KINDS = ADDRESSED_KINDS | {
    "hello",
    "learner_heartbeat",
    "metrics",
    "goodbye",
    "stop",
    "fetch",
    "delta",
    "seed",
    "ping",
}
BOTH_PLANES = frozenset({"heartbeat", "ping"})
"""Message kinds that are sent on both the control plane and the bulk plane."""


def heartbeat_topic(run: str = "") -> bytes:
    """Return the topic of a run's heartbeats or, without a run, the prefix for all runs."""
    return f"_/heartbeat/{run}/".encode() if run else b"_/heartbeat/"


def prefix(run: str, kind: str, detail: str | int = "") -> bytes:
    """Return a topic prefix to subscribe to: `RUN/KIND/` or `RUN/KIND/DETAIL/`."""
    return f"{run}/{kind}/{detail}/".encode() if detail != "" else f"{run}/{kind}/".encode()


def build_message(cls: type[Message], rows: dict[str, Any], **payload: Any) -> Message:
    checks = CHECKS[cls]
    if rows.keys() != checks.keys():
        odd = sorted(str(k)[:40] for k in rows.keys() ^ checks.keys())
        raise Malformed("header", f"missing or unknown in a {cls.KIND}: {', '.join(odd[:5])}")
    values = {}
    for name, check in checks.items():
        try:
            values[name] = check(rows[name])
        except ValueError as error:
            raise Malformed("field", f"{name} of a {cls.KIND} {error}") from None
    return cls(**values, **payload)
