"""Every message, with the type and limits of each field. docs/reference/protocol.md is tested against this module."""

import re
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, TypeVar, get_args

from msgspec import Meta

from ..config import (
    CODEC_NAMES,
    MAX_ACCUMULATION_STEPS,
    MAX_FRAGMENTS,
    MAX_SYNC_EVERY,
    MAX_TENSORS,
    NAME_PATTERN,
)
from ..data.corpus import DataReport, LearnerAssignment
from ..data.job import Job
from ..data.plan import Finding, JobState, RowLimit, SharedJob
from ..hardware import Hardware
from ..model_warnings import LEARNER_WARNINGS, WARNING_CHARACTERS
from ..schema import (
    MAX_SECONDS,
    Count,
    Digest,
    DigestPrefix,
    Name,
    PositiveCount,
    Proportion,
    Record,
    Seconds,
    ShortText,
    Validated,
    matching,
)
from ..tensors.fragments import Provenance
from ..version import __version__

PROTOCOL = 31
"""Version of the wire format, in every header. Both sides must use the same. A new optional field does not raise it."""
MAX_LOSS = MAX_LR = 1e15
"""The largest loss (MAX_LOSS) and learning rate (MAX_LR) in a valid message. Senders clamp their values to them."""
GoodbyeReason = Literal["finished", "left", "stopped", "diverged", "failed"]
GOODBYE_REASONS: tuple[GoodbyeReason, ...] = get_args(GoodbyeReason)
WarningNotice = Literal[
    "work_lost", "duplicate_batches", "outlier", "messages_rejected", "data_differs", "rows_differ", "rows_repeated"
]
WARNING_NOTICES: tuple[WarningNotice, ...] = get_args(WarningNotice)
"""The kinds of Notice that a learner only logs, as events of the same name."""
NoticeKind = Literal["reset", "membership_lost", "name_taken", "refused", "run_stopped", WarningNotice]
MAX_OPEN_REQUESTS = 1_000
"""Maximum number of pending delta requests that one SyncerHeartbeat repeats."""
FETCH_WINDOW = 16
"""Maximum number of payload chunks that a learner can request in one Fetch message."""
RECEIPT_CHUNKS = 4096
"""Maximum number of an upload's missing chunks that the syncer can request again in one Receipt."""
MAX_DECAY_SHARES = 4096
"""A fragment with more tensors reports no weight decay, because its shares might not fit beside a chunk."""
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
METRIC_CHARACTERS = "A-Za-z0-9_./@-"
METRIC_NAME = re.compile(f"[{METRIC_CHARACTERS}]{{1,64}}")
MAX_METRIC_NAMES = 64
"""Maximum number of names that one learner can pass to session.log(), and that a view of the whole run shows."""
MAX_METRIC_VALUE = 1e38
"""Largest magnitude of a logged metric. Larger values count as infinite, as they would in f32."""
METRICS_SECONDS = 1.0
"""Minimum interval between two Metrics messages of a learner, except for its last one."""
LAST_DELTA = 0
"""The value of `Delta.attempt` that marks a delta that a leaving learner sends unasked. Such a delta belongs to no
round, so its `round_id` field holds the fragment's index."""
EVERYONE = "_"
"""The `name` of a broadcast Update. No learner can have this name."""

# --- types of fields -------------------------------------------------------------------------------------------------
Item = TypeVar("Item")
PerFragment = Annotated[tuple[Item, ...], Meta(max_length=MAX_FRAGMENTS)]
PerLearner = Annotated[tuple[Item, ...], Meta(max_length=10_000)]
FragmentIndex = Annotated[int, Meta(ge=0, le=MAX_FRAGMENTS)]
ChunkIndex = Annotated[int, Meta(ge=0, le=2**22)]
BatchShare = Annotated[float, Meta(ge=1 / MAX_ACCUMULATION_STEPS, le=1)]
Explanation = Annotated[str, Meta(max_length=1000)]
SettingValue = Annotated[str, Meta(max_length=4096)] | int | float | bool
SettingsMap = Annotated[dict[ShortText, SettingValue], Meta(max_length=64)]
RowHash = Annotated[int, Meta(ge=0)]  # msgpack has no integer above MAX_HASH
Fingerprint = Annotated[float, Meta(ge=-(2**16), le=2**16)]
Column = tuple[ShortText, Annotated[tuple[Fingerprint | None, ...], Meta(max_length=SAMPLED_ROWS)]]
WarningRow = tuple[
    Annotated[str, matching("|".join(LEARNER_WARNINGS))], Annotated[str, Meta(max_length=WARNING_CHARACTERS)]
]
MetricName = Annotated[str, matching(METRIC_NAME.pattern)]
MetricValue = Annotated[float, Meta(ge=-MAX_METRIC_VALUE, le=MAX_METRIC_VALUE)]
MetricRow = tuple[MetricName, Count, MetricValue | None]
"""One value from session.log(): (name, global step, value). The value is None if it is not finite."""
ReportedEvaluation = tuple[MetricName, Count, MetricValue, PerFragment[Count]]
"""One evaluation result: (metric name, global step, loss, version of each fragment of the evaluated model)."""
Who = tuple[Name, PositiveCount]
"""Identifies one session of a learner or observer: (name, incarnation). The incarnation is a random session ID."""
if TYPE_CHECKING:
    Payload = bytes | memoryview
else:
    Payload = Any  # msgspec supports no union of buffers, and must pass the frame on without a copy


class TimeBudget(Record, frozen=True):
    """A run's time limit (--max-time), and how much of it has been used."""

    max_seconds: Seconds
    training_seconds: Annotated[float, Meta(gt=0, le=MAX_SECONDS)]
    """The time limit minus the reserve for the final merges. Learning-rate schedules end at this time."""
    used_seconds: Seconds
    is_counting: bool


class RowSample(Record, frozen=True):
    """Fingerprints of a few rows of a learner's dataset (see learner/checks/row_sample.py)."""

    rows: Count
    """The length of the dataset, which determines the indices of the sampled rows."""
    is_stored: bool
    """Whether the rows were read from stored data, rather than computed by the user's code."""
    columns: Annotated[tuple[Column, ...], Meta(max_length=SAMPLED_COLUMNS)]
    """Each column's name, and its fingerprint in each sampled row, or None if the value cannot be compared."""


class Plane(Enum):
    """A traffic class: small control messages or bulk payloads. Separate sockets keep bulk from starving control."""

    CONTROL = 0
    BULK = 1


# --- messages --------------------------------------------------------------------------------------------------------
@dataclass(frozen=True, kw_only=True)
class Message(Validated):
    """Base class of all messages."""

    KIND: ClassVar[str]
    PLANE: ClassVar[Plane] = Plane.CONTROL
    HAS_PAYLOAD: ClassVar[bool] = False

    run: Name
    sequence: Count = 0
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

    name: Name
    incarnation: PositiveCount

    @property
    def who(self) -> Who:
        return self.name, self.incarnation


@dataclass(frozen=True, kw_only=True)
class Chunked(Message):
    """Base of bulk messages: each carries one chunk, of at most CHUNK_BYTES, of a larger payload."""

    PLANE: ClassVar[Plane] = Plane.BULK
    HAS_PAYLOAD: ClassVar[bool] = True

    fragment: FragmentIndex
    size: Annotated[int, Meta(ge=0, le=2**42)]
    """Bytes of the whole payload, over all chunks."""
    chunk: ChunkIndex
    chunks: Annotated[int, Meta(ge=1, le=2**22)]
    crc: Annotated[int, Meta(ge=0, le=2**32 - 1)]
    """CRC-32 of this chunk's payload."""
    payload: Payload = b""
    """Sent as the third frame, not in the header."""


@dataclass(frozen=True, kw_only=True)
class Upload(Identified, Chunked):
    """Base of the messages that carry a chunk of a delta or of the initial model to the syncer (see transfer.py)."""

    term: Count
    upload: Count = 0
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
class DeltaRequest(Message, kind="call"):
    """Syncer -> all: requests a Delta of one fragment from each learner that has new training progress on it."""

    term: Count
    round_id: Count
    t: Count
    """Global step at which the round begins."""
    fragment: FragmentIndex
    version: Count
    """The fragment's current version, v; the merge will make v + 1."""
    attempt: PositiveCount
    contributors: PerLearner[Who] = ()
    """The learners whose deltas were merged into `version`. Each of them must adopt that version before it answers."""
    deferred: PerLearner[Name] = ()
    """Learners that must not send their delta yet. The request is repeated without a name once it is due."""
    is_final: bool = False
    """Whether this is the fragment's last round. The run then needs no more steps, and requests all fragments."""


@dataclass(frozen=True, kw_only=True)
class SyncerHeartbeat(Message, kind="heartbeat"):
    """Syncer -> all: the heartbeat, which has everything a joining process needs to know.

    Sent at least every second on both planes, under `_/heartbeat/RUN/`.
    """

    term: Count
    state: Literal["waiting", "seeding", "running", "draining", "finished", "stopping", "busy"]
    """A "busy" syncer is reading or writing the whole model. Such a heartbeat only postpones timeouts."""
    t: Count
    steps: Count
    """T, the run's number of global steps; 0 until the first learner has determined it."""
    initial_learners: Count = 0
    """Number of learners at the start of the run; 0 until then."""
    pacer: Who | None = None
    """The learner that sets the run's clock, if any: each of its optimizer steps counts as one global step."""
    job: SharedJob | None = None
    job_state: JobState | None = None
    """The job and its progress, if the learners share it."""
    assignments: PerLearner[LearnerAssignment] = ()
    """Each learner's part of that job, and the rows that it is to read next."""
    tokens: Count = 0
    """The tokens that all learners have reported since the start of the run."""
    ended_early: Annotated[str, Meta(max_length=200)] = ""
    """Why the run ends before its planned last step; empty if it does not."""
    time_budget: TimeBudget | None = None
    """The run's time limit and the time used so far; None without --max-time."""
    chosen_sync_every: Annotated[int, Meta(ge=0, le=MAX_SYNC_EVERY)] = 0
    """The sync interval that an adaptive run has chosen and stored; 0 while the initial interval applies."""
    step_seconds: Seconds
    """Seconds per global step: the learners' median step time, weighted by token rate; 0 = not known yet."""
    versions: PerFragment[Count] = ()
    """Current version of each fragment; empty until the syncer has the initial model."""
    calls: Annotated[tuple[DeltaRequest, ...], Meta(max_length=MAX_OPEN_REQUESTS)] = ()
    """All pending delta requests, repeated for learners that missed one. The field's name is part of the protocol."""
    settings: SettingsMap = field(default_factory=dict)
    """The run's `RunSettings`, as a map."""
    task: SettingsMap = field(default_factory=dict)
    """The run's `TaskSettings`, as a map; empty if the learners bring their own model."""
    fingerprint: Digest = ""
    """Hash of the model's tensor names, shapes and dtypes (`Layout.fingerprint`); empty until there is a model."""
    data_hash: Digest = ""
    needs_data: bool = False
    """Whether the built-in task trains on --data, rather than on default data that every machine has."""
    model_hash: Digest = ""
    """sha256 over all final fragments; set when finished."""
    missing_work: Explanation = ""
    """In a finished run: a warning if unusually much training work was left unmerged; otherwise empty."""
    sent_at: Seconds = 0.0
    """The syncer's clock in seconds, which learners echo to measure the round trip."""
    syncer: Count
    """Random ID of the syncer process. A heartbeat with a different ID and a higher term supersedes this syncer."""
    package: ShortText = ""
    """The syncer's package version."""
    delta_bytes: Count = 0
    update_bytes: Count = 0
    model_bytes: Count = 0
    """Payload bytes, summed over all fragments, of a learner's deltas (`delta_bytes`), the syncer's updates
    (`update_bytes`) and the full f32 values (`model_bytes`); 0 until the syncer has the initial model."""

    @property
    def is_busy(self) -> bool:
        return self.state == "busy"

    def topic(self) -> bytes:
        return heartbeat_topic(self.run)


@dataclass(frozen=True, kw_only=True)
class Hello(Identified, kind="hello"):
    """Learner or observer -> syncer: a join request, repeated until a Welcome. `pack_layout` makes the payload."""

    HAS_PAYLOAD: ClassVar[bool] = True

    role: Literal["learner", "observer"]
    fingerprint: Digest
    data_hash: Digest = ""
    device: ShortText = ""
    host: Annotated[str, Meta(max_length=255)] = ""
    pid: Annotated[int, Meta(ge=0, le=2**31)] = 0
    hardware: Hardware = Hardware()
    provenance: Provenance = Provenance()
    job: Job = Job()
    """What the sender's script does alone. Its `start` is in `provenance` instead, which is stored with the weights."""
    row_limit: RowLimit = RowLimit()
    shared_data: bool = True
    loss_should_fall: bool | None = None
    """Whether a lower training loss means a better model; None if unknown."""
    share_model: bool = True
    """Whether the sender is willing to upload its weights as the run's initial model."""
    bulk_connected: bool
    """Whether the broker accepts the sender's bulk messages yet, so that its deltas will not be lost silently."""
    package: ShortText = __version__
    """The sender's package version, which a syncer of any protocol can read."""
    payload: Payload = b""


@dataclass(frozen=True, kw_only=True)
class Welcome(Identified, kind="welcome"):
    """Syncer -> one learner or observer: the decision on its join request (Hello), and the model's current versions."""

    term: Count
    verdict: Literal["welcome", "wait", "seed", "refused", "finished"]
    """The syncer's decision. wait: repeat the Hello later, because the initial model is still arriving or the name is
    in use. seed: upload the initial model. finished: fetch the final model."""
    reason: Explanation = ""
    occupied: bool = False
    """With verdict refused: the name is in use or the run is full, so the same learner may be admitted later."""
    fragments: Annotated[int, Meta(ge=0, le=MAX_FRAGMENTS)] = 0
    """The number of fragments that the model is split into (P)."""
    plan_digest: Digest = ""
    versions: PerFragment[Count] = ()
    digests: PerFragment[DigestPrefix] = ()
    """The first 16 hex digits of each fragment's digest at `versions`. The receiver keeps its fragments that match."""
    static_dtypes: Annotated[str, Meta(max_length=MAX_TENSORS)] = ""
    """The dtypes in which the run sends untrained tensors (`Layout.static_dtypes`); empty = the receiver's own."""
    static_digest: DigestPrefix = ""
    unmerged: PerFragment[tuple[FragmentIndex, Count, DigestPrefix]] = ()
    """(fragment, version, hash prefix) of each fragment that is identified by a hash of its values, as before its first
    merge. The receiver skips the download if its own weights have that hash."""
    weights_id: Digest = ""
    """Identifies the checkpoint from which the run's first learner loaded the initial weights."""
    missing: PerFragment[FragmentIndex] = ()
    """With verdict seed: the fragments of the initial model that remain to be uploaded. The index after the last
    fragment stands for the static tensors."""
    countdown: Count = 0
    """With verdict wait: a progress value, such as the chunks left to seed. Each change restarts the join timeout."""


@dataclass(frozen=True, kw_only=True)
class Notice(Identified, kind="notice"):
    """Syncer -> one learner: a warning, or an instruction to reset, rejoin or leave."""

    term: Count
    kind: NoticeKind
    """reset: drop all pending work and fetch every fragment again. membership_lost: join again. name_taken, refused:
    give up. run_stopped: upload the unmerged work and leave; it is also sent to a learner that is still joining."""
    message: Explanation
    """The explanation for the user. No decision depends on it."""


@dataclass(frozen=True, kw_only=True)
class LearnerHeartbeat(Identified, kind="learner_heartbeat"):
    """Learner -> syncer, at least each second: its progress, speed and fragment versions. Counters are cumulative."""

    term: Count
    """Term of the syncer that last admitted this learner."""
    local_steps: Count
    tokens: Count
    step_seconds: Seconds
    """EMA of the duration of an inner step; 0 = no step timed yet (the first after a join is not timed)."""
    last_step_age_seconds: Seconds
    inner_seconds: Seconds
    """Time in inner steps since the first one began."""
    session_seconds: Seconds
    """Time in session calls since the first inner step began: the cost to the training thread."""
    since_first_step_seconds: Seconds
    loss: Annotated[float, Meta(ge=-MAX_LOSS, le=MAX_LOSS)] | None = None
    versions: PerFragment[Count] = ()
    """The version of each fragment that the learner has last applied to its model."""
    digests: PerFragment[DigestPrefix] = ()
    """Hash prefix of each fragment as received at `digest_versions`, so that the syncer can detect a wrong copy."""
    digest_versions: PerFragment[Count] = ()
    bytes_up: Count = 0
    bytes_down: Count = 0
    gaps: Count = 0
    """Messages that did not arrive, counted by gaps in the sequence numbers."""
    echo: Seconds | None = None
    """The newest SyncerHeartbeat's `sent_at` plus the seconds since it arrived, for measuring the round trip."""
    downlink: tuple[Count, Count] = (0, 0)
    """(bytes per second that arrive, bytes per second that updates need) if the downlink is saturated; else (0, 0)."""
    download_seconds: Seconds = 0.0
    """Time that the learner needs to download one update of every fragment; 0 = not measured yet."""
    leaving: bool = False
    """Whether the learner has stopped training in order to leave, so that rounds must not wait for it."""
    t: Count = 0
    """The global step that the learner has reached. Used only if its steps set the run's clock (it is the pacer)."""
    remaining: PerFragment[FragmentIndex] | None = None
    """The fragments with unmerged work, while the learner waits for the final model; None while it trains."""
    first_losses: Count = 0
    """A checksum of the first losses, which reveals equal batches if the learner's rows are not visible; 0 = none."""
    data: DataReport | None = None
    """What the learner has read, if the run leases its rows."""
    awaits_rows: bool = False
    """Whether the learner is idle because it has done its part of the shared job, and waits for more."""
    peak_lr: Annotated[float, Meta(ge=0, le=MAX_LR)] = 0.0
    """The highest learning rate of the learner's optimizers so far; 0 = unknown."""
    optimizer: ShortText = ""
    """The class name of the optimizer that had `peak_lr`."""
    first_step_seconds: Seconds = 0.0
    mean_step_seconds: Seconds = 0.0
    """The script's own mean time per step, including evaluations, but not the first step (`first_step_seconds`); 0 =
    not measured yet."""
    batch_share: BatchShare = 1.0
    """The part of the script's batch in a recent step, averaged like `step_seconds`, so that both give a speed."""
    mean_batch_share: BatchShare = 1.0
    """The same, averaged over all `local_steps`."""
    finding: Finding | None = None
    """Why the script needs whole batches, if the learner has found that it does."""


@dataclass(frozen=True, kw_only=True)
class Metrics(Identified, kind="metrics"):
    """Learner -> syncer: logged values, warnings and a sample of rows, resent until a Receipt acknowledges them."""

    upload: Count = 0
    """Sequence number of the newest item, which the Receipt echoes to acknowledge it."""
    values: Annotated[tuple[MetricRow, ...], Meta(max_length=MAX_METRIC_NAMES)]
    evaluations: Annotated[tuple[ReportedEvaluation, ...], Meta(max_length=2)] = ()
    """The learner's lowest and latest evaluation losses, and the models that they belong to."""
    warnings: Annotated[tuple[WarningRow, ...], Meta(max_length=len(LEARNER_WARNINGS))] = ()
    """The kind and the message of each warning that bears on the final model."""
    row_sample: RowSample | None = None
    row_counts: Annotated[tuple[tuple[RowHash, PositiveCount], ...], Meta(max_length=COUNTED_HASHES)] = ()
    """The smallest hashes of the rows trained on since the join, with their counts. They need no Receipt, because
    each report replaces the previous one."""
    loader_kind: LoaderKind = "own"


@dataclass(frozen=True, kw_only=True)
class Stop(Message, kind="stop"):
    """Learner or `diloco stop` -> syncer: finish the run now. A broker with keys checks the sender's permission."""

    name: Name


@dataclass(frozen=True, kw_only=True)
class Goodbye(Identified, kind="goodbye"):
    """Learner -> syncer: the learner's last message, sent when it closes its session."""

    reason: GoodbyeReason
    local_steps: Count
    tokens: Count


@dataclass(frozen=True, kw_only=True)
class Fetch(Identified, kind="fetch"):
    """Learner or observer -> syncer: a request for chunks of an update or a keyframe."""

    term: Count
    what: Literal["update", "keyframe"]
    """The requested payload. update: the Update to `version` if it is still kept, otherwise a keyframe. keyframe: the
    fragment's current f32 values."""
    fragment: FragmentIndex
    """Index of the requested fragment. The index after the last fragment requests the static tensors."""
    version: Count
    """The requested version; a keyframe of a newer version may be sent instead."""
    chunks: Annotated[tuple[ChunkIndex, ...], Meta(max_length=FETCH_WINDOW)]


@dataclass(frozen=True, kw_only=True)
class Delta(Upload, kind="delta"):
    """Learner -> syncer: the outer gradient of one fragment, and the interval of the learner's work that it covers."""

    round_id: Count
    attempt: Count
    base_version: Count
    """The version from which the delta is measured."""
    tokens_from: Count
    tokens_to: Count
    """The delta covers the training from `tokens_from` to `tokens_to` on the learner's cumulative token counter."""
    steps_from: Count
    steps_to: Count
    waited_seconds: Seconds = 0.0
    """Time from receiving the request to copying the fragment. The syncer subtracts it when it times the upload."""
    decay_shares: Annotated[tuple[Proportion, ...], Meta(max_length=MAX_DECAY_SHARES)] = ()
    """For each tensor of the fragment, the share of its anchor that weight decay has removed, and that the payload
    leaves out. Empty if there is none."""
    codec: ShortText

    def validate(self) -> None:
        _check_codec(self.codec)


@dataclass(frozen=True, kw_only=True)
class Receipt(Identified, kind="receipt"):
    """Syncer -> one learner: lists an upload's missing chunks or, if there are none, ends the upload."""

    term: Count
    for_metrics: bool = False
    """Whether this acknowledges a Metrics message rather than a tensor upload. The two are numbered separately."""
    upload: Count
    missing: Annotated[tuple[ChunkIndex, ...], Meta(max_length=RECEIPT_CHUNKS)] = ()
    """The chunks to send again."""
    reason: Explanation = ""
    """Why the syncer discarded the upload; empty if it did not."""


@dataclass(frozen=True, kw_only=True)
class Update(Chunked, kind="fragment"):
    """Syncer -> all: a merged fragment, as the quantized step from version `base_version` to `version`."""

    name: Annotated[str, matching(f"{EVERYONE}|{NAME_PATTERN.pattern}")] = EVERYONE
    """The receiver that has requested this chunk with a Fetch, or EVERYONE for a broadcast."""
    term: Count
    round_id: Count
    t: Count
    """Global step at the merge."""
    version: Count
    base_version: Count
    contributors: PerLearner[tuple[Name, PositiveCount, Count, Count]] = ()
    """For each merged delta: its learner's name and session ID, and the step and token counts at which it ends."""
    codec: ShortText
    digest: Digest
    """Identifies the new version (`version_digest` in common/tensors/digests.py)."""
    delayed: bool = False
    """Whether a storage outage delayed the broadcast of this update."""
    sent_at: Seconds = 0.0
    """The syncer's clock at the broadcast. Learners use it to time their downlinks."""

    def validate(self) -> None:
        _check_codec(self.codec)


@dataclass(frozen=True, kw_only=True)
class Keyframe(Chunked, kind="keyframe"):
    """Syncer -> one requester: a fragment's complete f32 values, for a receiver that joins or has fallen behind.

    The index after the last fragment carries the static tensors as raw bytes.
    """

    name: Name
    term: Count
    t: Count
    version: Count
    digest: Digest
    """BLAKE3 (hex) of the whole payload."""
    version_digest: Digest
    """The digest that identifies this version, as in the Update that made it."""


@dataclass(frozen=True, kw_only=True)
class Seed(Upload, kind="seed"):
    """Chosen learner -> syncer: one fragment of the run's initial model, in f32.

    The index after the last fragment carries the static tensors as raw bytes.
    """

    digest: Digest


@dataclass(frozen=True, kw_only=True)
class Ping(Message, kind="ping"):
    """Any process -> itself, through the broker: tests that the process can both send and receive on a plane.

    A ping with a payload on the bulk plane is a probe, which the broker answers instead of forwarding it.
    """

    HAS_PAYLOAD: ClassVar[bool] = True

    name: Name
    nonce: PositiveCount
    """Random number that distinguishes this ping from others of the same name."""
    reply_bytes: Annotated[int, Meta(ge=0, le=PROBE_BYTES)] = 0
    """In a bandwidth test: the bytes of padding that the broker is asked to send back."""
    package: ShortText = ""
    """In the broker's reply to a bandwidth test: its package version."""
    payload: Payload = b""
    """Padding, to measure bandwidth."""


MESSAGES: dict[str, type[Message]] = {
    cls.KIND: cls
    for cls in (
        SyncerHeartbeat,
        DeltaRequest,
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
        Seed,
        Ping,
    )
}
FRAGMENT_KINDS = frozenset({"call", "delta", "seed"})
ADDRESSED_KINDS = frozenset({"welcome", "notice", "receipt", "fragment", "keyframe"})
"""Message kinds that the syncer can send to one learner or observer, under that receiver's name."""
SYNCER_KINDS = ("hello", "learner_heartbeat", "metrics", "goodbye", "stop", "fetch", "delta", "seed")
"""Message kinds that are sent to the syncer, under the sender's name."""
NAMED_KINDS = ADDRESSED_KINDS | {*SYNCER_KINDS, "ping"}
BOTH_PLANES = frozenset({"heartbeat", "ping"})
"""Message kinds that are sent on both the control plane and the bulk plane."""


def _check_codec(name: str) -> None:
    if name not in CODEC_NAMES:  # not a Literal, because users can register codecs
        raise ValueError(f"codec must be one of {', '.join(CODEC_NAMES)}")


def heartbeat_topic(run: str = "") -> bytes:
    """Return the topic of a run's heartbeats or, without a run, the prefix for all runs."""
    return f"_/heartbeat/{run}/".encode() if run else b"_/heartbeat/"


def prefix(run: str, kind: str, detail: str | int = "") -> bytes:
    """Return a topic prefix to subscribe to: `RUN/KIND/` or `RUN/KIND/DETAIL/`."""
    return f"{run}/{kind}/{detail}/".encode() if detail != "" else f"{run}/{kind}/".encode()
