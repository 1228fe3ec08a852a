"""Settings: frozen, keyword-only dataclasses. Field names carry their unit, and `setting` declares their bounds.

`RunSettings` and `TaskSettings` belong to the run: the syncer sends them in every heartbeat, so that a learner needs
only the broker's address and cannot disagree with the syncer. Each `...Config` class belongs to one process on one
machine.
"""

from __future__ import annotations

import operator
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal, TypeVar, get_args, get_origin, get_type_hints

import msgspec
from typing_extensions import Self

from .errors import Malformed, SettingError
from .redaction import KeySource

NAME_PATTERN = re.compile(r"[a-z0-9][a-z0-9-]{0,39}")
DEFAULT_PORT = 5550
DEFAULT_BROKER = f"tcp://127.0.0.1:{DEFAULT_PORT}"
DASHBOARD_PORT = 8550
CHUNK_BYTES = 2**20
"""Maximum payload size of one bulk message, in bytes."""
MESSAGE_BYTES = CHUNK_BYTES + 2**16
"""Maximum size of any message, in bytes: a chunk and its header."""
MAX_FRAGMENTS = 16_384
"""Maximum number of fragments in a plan. A learner's heartbeat takes 35 bytes for each, and must fit in a message."""
MAX_STEPS = 2**40
ENDLESS_STEPS = 10**9
"""The length of a script that sets no limit, and trains until it is stopped."""
MAX_EPOCHS = 10_000
MAX_ACCUMULATION_STEPS = 2**32
MAX_TIME_SECONDS = 10**9
OUT_OF_TIME = "--max-time was reached"
"""The reason that is reported in `ended_early` when a run reaches its time limit."""
MAX_DATASET_SIZE = 2**53
MAX_SYNC_EVERY = 1_000_000
ADAPTIVE = 0
SHORTEST = -1
"""The values of `sync_every` for --sync-every adaptive (the default) and --sync-every shortest."""
SYNC_EVERY_NAMES = {ADAPTIVE: "adaptive", SHORTEST: "shortest"}
USUAL_SYNC_EVERY = 24
"""The paper's sync interval (H). It is a large model's default number of fragments, and usually the initial H."""
FRAGMENT_PARAMETERS = 200_000
FEWEST_FRAGMENTS = 4
"""By default, a small model gets one fragment per FRAGMENT_PARAMETERS, but at least FEWEST_FRAGMENTS. With smaller
fragments, the fixed cost of each merge slows the run. Larger ones take too long to cross a slow link: this size is
0.1 MB in int4, or 0.08 s at 10 Mbit/s."""
SHORT_RUN_CYCLES = 40
SHORT_RUN_SYNC_EVERY = 12
"""A short adaptive run lowers its sync interval so that every fragment is merged SHORT_RUN_CYCLES times, but not below
SHORT_RUN_SYNC_EVERY steps, because each merge delays or loses some work."""
FAST_LINK_CYCLES = 25
FAST_LINK_SYNC_EVERY = 4
"""A run that still has fewer than FAST_LINK_CYCLES cycles goes down to FAST_LINK_SYNC_EVERY steps, once the links
and the syncer have been measured and allow it. The number of cycles bounds the traffic, since links may be metered."""
SHORTEST_SYNC_EVERY = 3
SHORTEST_FRAGMENTS = 12
"""With --sync-every shortest, the sync interval is at least SHORTEST_SYNC_EVERY steps: a learner needs one each to send
a delta, apply the merge and do new work. The model has up to SHORTEST_FRAGMENTS fragments by default, because more
would cost too many merges per step."""
MAX_TENSORS = 100_000
"""Maximum number of tensors in a model."""
DEFAULT_KEEP_GB = 10.0
KEEP_GB_BOUNDS = {"at_least": 0, "at_most": 10**6}
HEARTBEAT_SECONDS = 1.0
"""Interval between the heartbeats of the syncer, and of each learner. Very short steps shorten it."""
HEARTBEAT_STEPS = 64
"""A heartbeat is also due after this many steps, which affects only steps of under 16 ms (see `heartbeat_interval`)."""
MIN_HEARTBEAT_SECONDS = 0.2
"""The shortest interval between regular heartbeats, which bounds their cost."""
SLOWEST_BYTES_PER_SECOND = 2**17
"""The slowest transfer to allow for. A timeout grows by the transfer's size divided by this."""
SLOWEST_LOCAL_BYTES_PER_SECOND = 10**7
"""The same for hashing, encoding or flushing a file, whose progress cannot be observed."""
MOMENTUM_ROUNDS = 200
"""Outer momentum triggers a warning in runs with up to this many rounds per fragment. It hardly changed the final loss
in such runs; longer runs were not measured (docs/method/results.md#a-larger-job)."""
MAX_LAG = 2
"""A delta is rejected as stale if it was measured from a version more than this many merges old. A slightly stale delta
does little harm, while discarding it wastes work."""
SILENT_HEARTBEATS = 3
"""A peer is considered lost after this many heartbeat intervals of silence."""
RETURN_SECONDS = 30.0
"""The end of a run waits for a lost learner until it has been silent for this long."""
DERIVED = ("model", "start_step", "shares_job")
"""Settings without an option: they come from a stored run, from --init, or from the first learner's script."""
LAB_ONLY = ("gamma", "weighting")
"""Settings that are options only in `diloco-lab`. `--preset paper` selects the paper's weighting."""
SYNCER_ONLY = ("max_lead", "exclude_outliers")
"""Settings that are options of `diloco syncer`, but not of `diloco up`, where `--preset` selects them."""
FLAGS = {
    "directory": "--dir",
    "join_timeout_seconds": "--join-timeout",
    "orphan_timeout_seconds": "--orphan-timeout",
    "as_json": "--json",
    "exit_when_idle_seconds": "--exit-when-idle",
    "timeout_seconds": "--timeout",
}
"""The command-line option of each setting whose option is not just its name with dashes."""

CODEC_NAMES = ["f32", "bf16", "int8", "int4"]
"""Names of the codecs in common/tensors/codec.py, listed here so that this module needs no torch. `register` adds to
the list."""
CodecName = Annotated[str, CODEC_NAMES]
ADOPT_NAMES = ("rebase", "overwrite")
AdoptName = Annotated[str, ADOPT_NAMES]
DEPRECATED_ADOPT = "hybrid"
"""The default of --adopt up to version 0.9.0, whose runs have stored it. It now means rebase."""
Divide = Literal["auto", "batch", "steps"]
InnerOptimizerName = Literal["adamw", "muon"]
PresetName = Literal["decoupled", "paper", "streaming", "diloco"]
ALL_LEARNERS = -1
"""Placeholder quorum of a preset that waits for every learner. `preset` replaces it with their number."""
_PUBLISHED = {
    "sync_every": USUAL_SYNC_EVERY,
    "max_lead": 0.0,
    "exclude_outliers": False,
    "flatten_gain": 0.0,
    "adopt": "overwrite",
    "divide": "steps",
    "outer_lr": 0.7,
    "outer_momentum": 0.9,
}
"""Settings that all published methods share: Nesterov momentum, and none of this package's additions."""
_SYNCHRONOUS = {**_PUBLISHED, "quorum": ALL_LEARNERS, "grace_seconds": 0.0, "weighting": "mean"}
PRESETS: Mapping[PresetName, Mapping[str, Any]] = {
    "decoupled": {},
    "paper": {**_PUBLISHED, "weighting": "paper"},
    "streaming": {**_SYNCHRONOUS, "outer_lr": 0.4, "codec_down": "bf16"},
    "diloco": {**_SYNCHRONOUS, "fragments": 1, "overlap": 1, "codec_up": "f32", "codec_down": "f32"},
}
"""Overrides of the defaults, for Decoupled DiLoCo (arXiv 2604.21428), Streaming DiLoCo (arXiv 2501.18512) and DiLoCo
(arXiv 2311.08105). The first paper gives no values for the outer optimizer, so they are DiLoCo's.
docs/method/departures.md lists the remaining differences."""
ENV_PREFIX = "DILOCO_"
RESTART_VARIABLE = "DECOUPLED_DILOCO_RESTARTED"
"""Set by `diloco up` for a copy of the command that continues a run, and may find its own earlier files."""
COPY_VARIABLE = "DILOCO_COPY"
"""The variable that holds the 1-based index of a copy started by `diloco up -- COMMAND`."""
INVITATION_VARIABLE = "DILOCO_INVITATION"
SSH_COMMAND_VARIABLE = "DILOCO_SSH_COMMAND"
"""The variable that holds the ssh program and its options for --via, like GIT_SSH_COMMAND."""
FIRST_LEARNER = "learner-1"
"""Name of the first learner that `diloco up` starts. It may end the run, and owns the script's output directory."""
JOIN_OPTIONS_VARIABLE = "DECOUPLED_DILOCO_JOIN_OPTIONS"
"""The variable in which a launcher passes arguments of join() to a script, as a JSON object."""
LEARNER_TIMEOUTS = ("join_timeout_seconds", "orphan_timeout_seconds", "notice_seconds")
DEPLOYMENT_FIELDS = (*LEARNER_TIMEOUTS, "directory", "tape")
"""The fields of LearnerConfig that a script takes from its launcher or the environment, and not from join()."""


def check_name(what: str, name: str) -> str:
    """Return `name` if it is a valid run or learner name. Raise SettingError otherwise."""
    if not NAME_PATTERN.fullmatch(name):
        raise SettingError(f"{what} {name!r} must match [a-z0-9][a-z0-9-]{{0,39}}: lower-case letters, digits, dashes")
    return name


def parse_metrics_address(address: str) -> tuple[str, int]:
    """Return the host and the port of a --metrics-address. Raise SettingError if it is invalid.

    >>> parse_metrics_address("9551"), parse_metrics_address(":9551"), parse_metrics_address("[::1]:9551")
    (('127.0.0.1', 9551), ('0.0.0.0', 9551), ('::1', 9551))
    """
    match = re.fullmatch(r"(?:([\w.-]*|\[[0-9a-fA-F:.]+\]):)?([0-9]{1,5})", address)
    if match is None or not 0 < int(match[2]) < 2**16:
        raise SettingError(f"--metrics-address must be PORT or HOST:PORT, such as 0.0.0.0:9551, not {address[:80]!r}")
    host, port = match[1], int(match[2])
    if host is None:
        return "127.0.0.1", port
    return host.strip("[]") or "0.0.0.0", port  # noqa: S104 as in Prometheus


def flag(name: str) -> str:
    """Return the command-line option of a setting: `sync_every` -> `--sync-every`."""
    return FLAGS.get(name, "--" + name.replace("_", "-"))


def preset(name: PresetName, learners: int | None) -> dict[str, Any]:
    """Return the RunSettings fields that a preset overrides. `learners` is the run's size, or None if unknown."""
    changes = dict(PRESETS[name])
    if changes.get("quorum") == ALL_LEARNERS:
        if learners is None:
            raise SettingError(f"--preset {name} waits for all learners; pass their number as --quorum")
        changes["quorum"] = learners
    return changes


_COMPARISONS = {"at_least": operator.ge, "above": operator.gt, "at_most": operator.le, "below": operator.lt}
Number = TypeVar("Number", int, float)


def setting(default: Number, **bounds: float) -> Number:
    """Declare a numeric `Settings` field with its default and bounds: `at_least` or `above`, `at_most` or `below`."""
    return field(default=default, metadata=bounds)


def check_bounds(name: str, value: float, **bounds: float) -> None:
    """Raise a SettingError that names the setting's option if `value` is outside `bounds` or is NaN."""
    if not all(_COMPARISONS[kind](value, bound) for kind, bound in bounds.items()):
        allowed = " and ".join(f"{kind.replace('_', ' ')} {bound}" for kind, bound in bounds.items())
        raise SettingError(f"{flag(name)} must be {allowed}, not {value}")


def choices(kind: Any) -> Sequence[str]:
    """Return the values that a type allows, or an empty sequence if it allows any value."""
    if get_origin(kind) is Literal:
        return get_args(kind)
    return get_args(kind)[1] if get_origin(kind) is Annotated else ()


@dataclass(frozen=True, kw_only=True)
class Settings:
    """Base class of all settings. Validates numbers against their bounds, and names against their type's choices."""

    @classmethod
    @cache
    def types(cls) -> dict[str, Any]:
        """Return the type of each field."""
        return get_type_hints(cls, include_extras=True)

    def __post_init__(self) -> None:
        types = self.types()
        for f in fields(self):
            value = getattr(self, f.name)
            kind = types[f.name]
            if value is not None:
                check_bounds(f.name, value, **f.metadata)
            names = choices(kind)
            if names and value not in names:
                raise SettingError(f"{flag(f.name)} must be one of {', '.join(names)}, not {value!r}")

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> Self:
        """Build settings from the entries of `options` that name a field. Raise SettingError for an invalid value."""
        return cls(**{name: options[name] for name in cls.types() if name in options})

    def to_map(self) -> dict[str, Any]:
        """Return the settings as a plain dictionary, for sending and storing."""
        return asdict(self)

    @classmethod
    def from_map(cls, values: Mapping[str, Any]) -> Self:
        """Parse the result of to_map(). Unknown settings are ignored, and missing ones take their defaults.

        Raises:
            Malformed: The map is empty, or a value is invalid.
        """
        if not values:
            raise Malformed("settings", "there are none")
        try:
            return msgspec.convert(values, cls)
        except (SettingError, msgspec.ValidationError) as error:
            raise Malformed("settings", str(error)) from error


@dataclass(frozen=True, kw_only=True)
class RunSettings(Settings):
    """Settings of the algorithm (arXiv 2604.21428). The syncer sends the same ones to all learners of a run."""

    run: str = "run"
    """Name of the run: lower-case letters, digits and dashes. Used in message topics, Redis keys and folder names."""
    seed: int = setting(0, at_least=0, at_most=2**53 - 1)
    """Random seed for the initial model, each learner's batches and the validation windows."""
    steps: int = setting(432, at_least=1, at_most=MAX_STEPS)
    """Length of the run in global steps (T), each of which is one inner step of a typical learner. If omitted, a run of
    your own scripts uses the length that its first learner declares."""
    epochs: float = setting(0.0, at_least=0, at_most=MAX_EPOCHS)
    """Length of the run in passes over --data, such as 3 or 0.5, instead of --steps. The built-in learners share that
    work."""
    quorum: int = setting(1, at_least=1, at_most=10_000)
    """Minimum number of learners that must contribute to a merge (K). It is never lowered automatically."""
    grace_seconds: float = setting(10.0, at_least=0, at_most=86_400)
    """Maximum seconds to wait for more deltas after the quorum is reached; the actual wait is adaptive. With lead
    times, a round also waits for deltas that are not due yet. 0 = merge at the quorum."""
    gamma: float = setting(0.8, above=0, below=1)
    """Fraction of the slack that the grace window may use (arXiv 2604.21428, equation 3): above 0, below 1."""
    sync_every: int = setting(ADAPTIVE, at_least=SHORTEST, at_most=MAX_SYNC_EVERY)
    """Global steps between two merges of the same fragment (H). adaptive: 24, as few as 4 in a short run, and more
    while the links or the syncer need it. shortest: also as few as 3 if they allow it, for up to 8 times the traffic.
    A number fixes H."""
    fragments: int = setting(0, at_least=0, at_most=MAX_FRAGMENTS)
    """Number of fragments to split the model into (P). 0 = one per 200,000 trainable parameters, from 4 to 24 (to 12
    with --sync-every shortest), or one per step of a fixed --sync-every; but at most one per tensor."""
    overlap: int = setting(2, at_least=1)
    """Number of rounds that may be open at once (tau), in addition to those that the measured latency and lead times
    require. Must be less than --fragments, or 1 with a single fragment."""
    max_lead: float = setting(0.5, at_least=0, at_most=0.9)
    """Maximum head start for a distant or slow learner, which is asked before the others, as a fraction of
    --sync-every. 0 = the published method: all learners are asked together, and --overlap is fixed."""
    codec_up: CodecName = "int4"
    """Encoding of the deltas that learners send. Bytes per parameter: f32 4, bf16 2, int8 1, int4 0.52."""
    codec_down: CodecName = "int4"
    """Encoding of the updates that the syncer sends, with the same sizes as --codec-up."""
    weighting: Literal["clipped", "paper", "mean"] = "clipped"
    """How deltas are weighted in a merge. clipped: by tokens, or by dataset size if the data is private, and a delta
    that is far larger than its peers' is clipped, and the merge is rescaled if some deltas cover fewer steps. paper:
    by tokens squared over steps, without clipping or rescaling. mean: the plain average, also without RDA."""
    exclude_outliers: bool = True
    """Exclude a learner from the merges while its training loss is far above that of its peers on the same data. This
    applies only if the loss is known to be supervised, and if the other learners form a quorum."""
    flatten_gain: float = setting(2.2, at_least=0, at_most=10)
    """When several deltas are merged, the singular values of each hidden weight matrix's update are raised to this
    multiple of their RMS, and LoRA updates are lengthened. The value is for four learners; it is scaled by 0.76 for
    two, and by 1.32 for eight or more, and it falls if deltas cover over 96 steps. A matrix's update is then scaled
    back, as far as to its former norm, unless it continues in the direction of the previous one. 0 = no flattening."""
    outer_optimizer: str = "nesterov"
    """Outer optimizer: nesterov, or one that was added to syncer/model/outer_optimizer.py."""
    outer_lr: float = setting(1.0, above=0, at_most=100)
    """Learning rate of the outer optimizer. 1 = apply the merged update in full."""
    outer_momentum: float = setting(0.0, at_least=0, at_most=0.999)
    """Nesterov momentum of the outer optimizer. 0 = none; other values gave no clear gain in runs of up to 200 rounds.
    It lengthens the step, so lower --outer-lr with it, or pass --flatten-gain 0."""
    adopt: AdoptName = "rebase"
    """How a learner applies a merged fragment. rebase: if its delta was in the merge, it keeps the steps that it has
    taken since. overwrite: it discards those steps, as in the paper."""
    divide: Divide = "auto"
    """What learners that share a job divide. auto: each takes every step, on its share of the micro-batches and, if
    those are too few, of their rows, unless its first steps show that the script needs whole batches. batch: the same
    without that check, for a GPU that fits only its share. steps: each keeps whole batches and takes fewer steps, with
    a later decay of the learning rate; choose it for slow links, or for GPUs that small batches would leave idle."""
    checkpoint_every: int = setting(100, at_least=0, at_most=2**40)
    """Global steps between checkpoints. The syncer skips those that would write more than 2 MB per second on average,
    and adds one whenever its log grows long. 0 = only those, and the final one."""
    start_step: int = setting(0, at_least=0, at_most=MAX_STEPS)
    """The global step at which the run begins: 0, or that of --init or of the first learner's checkpoint."""
    shares_job: bool = False
    """Whether the learners divide the job of the first learner's script among themselves."""

    def __post_init__(self) -> None:
        if self.adopt == DEPRECATED_ADOPT:
            object.__setattr__(self, "adopt", "rebase")
        super().__post_init__()
        check_name("--run", self.run)
        if self.start_step >= self.steps:
            raise SettingError(f"the run would start at step {self.start_step} of {self.steps}; raise --steps")
        if self.fragments:  # an adaptive H may be less than P, in which case several rounds share a step
            check_schedule(self.fragments if self.adapts else self.sync_every, self.fragments, self.overlap)

    @property
    def adapts(self) -> bool:
        """Whether the syncer may change the sync interval (H) during the run."""
        return self.sync_every in SYNC_EVERY_NAMES

    @property
    def rebases(self) -> bool:
        """Whether the contributors to a merge keep the steps that they take until its result arrives."""
        return self.adopt == "rebase"

    @property
    def separates_decay(self) -> bool:
        """Whether learners report weight decay apart from their deltas. The published methods do not."""
        return self.weighting == "clipped"

    @property
    def min_sync_every(self) -> int:
        """The shortest sync interval (H) that the run may use."""
        if self.sync_every == ADAPTIVE:
            for_enough_cycles = (self.steps - self.start_step) // FAST_LINK_CYCLES
            return min(self.initial_sync_every, max(FAST_LINK_SYNC_EVERY, for_enough_cycles))
        return SHORTEST_SYNC_EVERY if self.sync_every == SHORTEST else self.sync_every

    @property
    def initial_sync_every(self) -> int:
        """The sync interval (H) that applies until the links have been measured."""
        if self.sync_every == ADAPTIVE:
            for_enough_cycles = (self.steps - self.start_step) // SHORT_RUN_CYCLES
            return min(USUAL_SYNC_EVERY, max(SHORT_RUN_SYNC_EVERY, for_enough_cycles))
        return USUAL_SYNC_EVERY if self.sync_every == SHORTEST else self.sync_every

    def default_fragments(self, parameters: int, tensors: int = MAX_TENSORS) -> int:
        """Return the default number of fragments (P), which is chosen before the run's length and links are known.

        Args:
            parameters: The number of trainable parameters.
            tensors: The number of tensors, since each fragment needs at least one.
        """
        if not self.adapts:
            return min(self.sync_every, tensors, MAX_FRAGMENTS)  # one merge per step, as in the paper
        fewest = max(FEWEST_FRAGMENTS, self.overlap + 1)  # or `resolved_overlap` would lower --overlap
        most = SHORTEST_FRAGMENTS if self.sync_every == SHORTEST else USUAL_SYNC_EVERY
        return min(max(parameters // FRAGMENT_PARAMETERS, fewest), most, tensors)

    def starting_at(self, fraction: float) -> RunSettings:
        """Return the settings of a run that skips at least this part of its steps, but never the last step."""
        step = min(round(fraction * self.steps), self.steps - 1)
        return replace(self, start_step=max(self.start_step, step))

    def with_length(self, source: RunSettings) -> RunSettings:
        return replace(self, steps=source.steps, epochs=source.epochs, shares_job=source.shares_job)

    def advice(self) -> list[str]:
        """Return warnings about settings that are valid but rarely a good choice."""
        rounds = self.steps // self.initial_sync_every
        if self.outer_optimizer == "nesterov" and self.outer_momentum > 0 and rounds <= MOMENTUM_ROUNDS:
            message = (
                f"--outer-momentum {self.outer_momentum} with {rounds} rounds per fragment is unlikely to help: in "
                f"comparisons of up to {MOMENTUM_ROUNDS} rounds, momentum gave no clear gain, and "
                "0.9 was worse; leave it at 0, or compare both"
            )
            return [message]
        return []

    def resolved_overlap(self, fragments: int) -> int:
        """Return how many rounds may be open at once: --overlap, limited to `fragments` - 1, but at least 1."""
        return 1 if fragments == 1 else min(self.overlap, fragments - 1)


def heartbeat_interval(step_seconds: float, usual_seconds: float) -> float:
    """Return the seconds until the next heartbeat. `step_seconds` is 0 until a step has been timed.

    Heartbeats correct each learner's share of the batch and its position in the schedule. With steps of 3 ms, one per
    second would leave the speed that was measured in the first two steps in force for hundreds of them.
    """
    if not step_seconds:
        return usual_seconds
    return min(usual_seconds, max(MIN_HEARTBEAT_SECONDS, HEARTBEAT_STEPS * step_seconds))


def allows_more_time(max_time: float, before: float) -> bool:
    """Return whether the new `max_time` (0 = no limit) extends a run that has reached its old limit, `before`."""
    return not max_time or max_time > before


def check_schedule(sync_every: int, fragments: int, overlap: int) -> None:
    """Raise SettingError unless the merges can be scheduled: overlap < fragments <= sync_every.

    A single fragment requires an overlap of 1 instead.
    """
    if fragments > sync_every:
        raise SettingError(
            f"--fragments {fragments} is more than --sync-every {sync_every}: "
            "some fragments would never be merged; lower --fragments or raise --sync-every"
        )
    if fragments == 1 and overlap != 1:
        raise SettingError(f"--fragments 1 needs --overlap 1, not {overlap}")
    if fragments > 1 and overlap >= fragments:
        raise SettingError(f"--overlap {overlap} must be smaller than --fragments {fragments}")


@dataclass(frozen=True, kw_only=True)
class TaskSettings(Settings):
    """Settings of the built-in learner's task, which by default trains a byte-level transformer."""

    task: str = "text"
    """Task to train. text = language modeling, with a small byte-level transformer. Installed packages may add other
    tasks."""
    layers: int = setting(4, at_least=1, at_most=256)
    """Number of transformer blocks."""
    width: int = setting(128, at_least=32, at_most=65_536)
    """Hidden size of the transformer. Must be a multiple of 32, the attention head size."""
    sequence_length: int = setting(128, at_least=1, at_most=65_536)
    """Length of a training sequence in tokens (bytes)."""
    batch_sequences: int = setting(16, at_least=1, at_most=65_536)
    """Sequences per batch on each learner."""
    inner_optimizer: InnerOptimizerName = "adamw"
    """Inner optimizer. muon: Muon for the hidden weight matrices and AdamW for all other parameters, with the same
    --inner-lr; it requires PyTorch 2.9 or later."""
    inner_lr: float = setting(1.5e-3, above=0)
    """Peak learning rate of the inner optimizer (5 times this for the embeddings, head and gains of the byte-level
    model). It warms up over a learner's first 20 steps, but at most a tenth of a run in epochs, and decays to zero at
    the end."""
    model: str = ""
    """The --model of a run of version 0.8.0. It is read only to tell such a run from one of the byte-level model."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_name("--task", self.task)
        if self.width % 32:
            raise SettingError(f"--width must be a multiple of 32, not {self.width}")

    def check_supported(self, run: str) -> None:
        """Raise SettingError if `run` used the fine-tuning trainer of version 0.8.0, which has been removed."""
        if self.model:
            export = shlex.join(["diloco", "export", run, "--model", self.model, "--merge", "--to", "exported"])
            raise SettingError(
                f"{run} was started with --model, which this version no longer trains. Export its weights on the hub "
                f"with `{export}`, and continue with `diloco up -- trl sft --model_name_or_path exported ...`; see "
                "`diloco docs fine-tuning`"
            )


@dataclass(frozen=True, kw_only=True)
class BrokerConfig(Settings):
    """Configuration of a broker process, which listens on one TCP port."""

    host: str = "127.0.0.1"
    """Address to listen on. An address that other machines can reach requires --keys or --insecure."""
    port: int = setting(DEFAULT_PORT, at_least=1, at_most=65_535)
    """TCP port to listen on. It is the only port that learners and syncers need to reach."""
    max_connections: int = setting(4096, at_least=4)
    """Maximum number of connections; a learner uses four. Unauthenticated connections are evicted first."""
    queue_mib: int = setting(640, at_least=1)
    """Maximum MiB of messages to queue for one slow receiver. Further messages are dropped. The default holds two
    int4 updates of a 14 B model in 24 fragments."""
    keys: Path | None = None
    """The broker's key folder, created by `diloco keys new`. If omitted, clients are not authenticated."""
    insecure: bool = False
    """Accept clients from other machines without authentication. Use only on a trusted network."""
    exit_when_idle_seconds: float = setting(0.0, at_least=0, at_most=10**9)
    """Exit after this many seconds without a subscribed client, once a run has used the broker. 0 = never."""
    metrics_address: str = ""
    """Serve the broker's metrics for Prometheus at http://ADDRESS/metrics, without authentication. ADDRESS is PORT (on
    127.0.0.1) or HOST:PORT, such as 0.0.0.0:9552."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.keys is None and not self.insecure and self.host not in ("127.0.0.1", "::1", "localhost"):
            raise SettingError(
                f"--host {self.host} is reachable from other machines, but clients would not be authenticated; pass "
                "--keys (see diloco keys new), listen on 127.0.0.1, or pass --insecure on a trusted network"
            )


@dataclass(frozen=True, kw_only=True)
class SyncerConfig(Settings):
    """Configuration of a syncer process."""

    settings: RunSettings
    task: TaskSettings | None
    """Settings of the built-in task; None if the learners bring their own model through join()."""
    broker: str = DEFAULT_BROKER
    """Address of the broker: tcp://HOST:PORT."""
    directory: Path
    """The `global` subfolder of the run's folder: holds local files and is the default storage. model.safetensors and
    summary.json are written to the run's folder itself."""
    storage: str = ""
    """Shared folder or object store (s3://BUCKET/PREFIX, gs://, az://) for the run's checkpoints and log, from which
    any machine can resume the run. Defaults to the run's folder."""
    redis: str | None = field(default=None, repr=False)
    """URL of the Redis or Valkey server to publish the run's state to, such as redis://HOST:6379/0. If omitted, nothing
    is published."""
    init: Path | None = None
    """Initial model: a safetensors file, or a Hugging Face folder with a model or a LoRA adapter. RUN@STEP or RUN@best
    continues from a checkpoint of another run (its name, folder or storage), at that step and with that run's settings
    unless you override them. So does the file that an orphaned learner saves. Defaults to the first learner's
    weights."""
    keep_gb: float | None = field(default=None, metadata=KEEP_GB_BOUNDS)
    """Storage in GB for older checkpoints, but at most a quarter of a folder's file system. The last two checkpoints
    and the best one are always kept, and do not count. If set, no periodic checkpoint is deleted while there is room.
    By default, they get sparser with age, and take up to 10 GB."""
    data_hash: str = ""
    """SHA-256 of the run's dataset. Every learner's hash must match."""
    needs_data: bool = False
    """Whether the built-in task trains on --data, rather than on default data that every machine has."""
    open_length: bool = False
    """Whether `settings.steps` is only a default, which the first learner may override."""
    learners: int = setting(0, at_least=0, at_most=10_000)
    """Expected number of learners. Training waits one to two minutes for those that are late. 0 = unknown."""
    wait_for: int = setting(0, at_least=0, at_most=10_000)
    """Start training once this many learners are connected, however long that takes. It does not change the quorum,
    and a run that has already begun does not wait again."""
    max_time: float = setting(0.0, at_least=0, at_most=MAX_TIME_SECONDS)
    """Time limit from the first step to the final model, such as 90s, 45m or 1h30m. If the steps or epochs would take
    longer, the learning rate decays by the clock, and the run ends on time. 0 = no limit."""
    lease_seconds: float = setting(5.0, at_least=0.5, at_most=3600)
    """Seconds after which a spare syncer on the same storage takes over if this one stops responding."""
    listen_seconds: float = 3.0
    """Seconds to listen for learners before refusing to start because one has a newer model than the storage."""
    stop_seconds: float = 4.0
    """Seconds to wait for open rounds when stopping."""
    dismiss_seconds: float = 30.0
    """Seconds to wait for dismissed learners to leave, counted from the latest chunk of their last deltas."""
    drain_seconds: float = RETURN_SECONDS
    """Seconds of silence after which a finished run stops waiting for a learner to leave. The exit code is still 0."""
    drain_most_seconds: float = 600.0
    """Maximum seconds to serve a finished run once its learners have downloaded the final model."""
    key: KeySource | None = None
    """Key file with the syncer role, or its text, if the broker requires keys. It also determines the run's name."""
    threads: int = setting(0, at_least=0)
    """Maximum number of threads for merges. 0 = one per core."""
    memory_gb: float = setting(0.0, at_least=0, at_most=10**6)
    """Memory budget of the syncer in GB. State that does not fit spills to temporary files in the run's folder. 0 =
    three quarters of the machine's or container's memory."""
    tape: Path | None = None
    """Folder in which to record an event tape, for debugging (`diloco docs lab`). By default, no tape is recorded."""
    stop_redis: bool = False
    """Tell Redis to save and shut down once the run has finished and is saved."""
    keep_serving: bool = False
    """Keep running after the run has finished and is saved, and send the final model to late learners until stopped."""
    serve_finished: bool = False
    """Send learners the final model even if the run had finished before this command, so that a script can save it.
    This is off by default, because a script would train for no steps, and save the old model as its result."""
    metrics_address: str = ""
    """Serve the run's metrics for Prometheus at http://ADDRESS/metrics, without authentication. ADDRESS is PORT (on
    127.0.0.1) or HOST:PORT, such as 0.0.0.0:9551."""
    tensorboard: bool = False
    """Write TensorBoard events to the folder `tensorboard` in the run's folder."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.stop_redis and self.redis is None:
            raise SettingError("--stop-redis needs --redis URL; add it, or omit --stop-redis")
        if self.stop_redis and self.keep_serving:
            raise SettingError("--keep-serving keeps using the Redis that --stop-redis shuts down; omit one of them")

    @property
    def storage_location(self) -> str:
        return self.storage or str(self.directory)


@dataclass(frozen=True, kw_only=True)
class LearnerConfig(Settings):
    """Configuration of a learner process, or of one join() in a user's script."""

    broker: str = DEFAULT_BROKER
    """Address of the broker: tcp://HOST:PORT. If spare syncers have their own brokers, list all of them,
    separated by commas."""
    name: str
    run: str = ""
    """Name of the run to join. Defaults to the only run on the broker."""
    join_timeout_seconds: float = setting(60.0, above=0)
    """Seconds to wait without progress while joining before failing with exit code 3. The log shows what is missing."""
    orphan_timeout_seconds: float = setting(600.0, above=0)
    """Seconds without a syncer heartbeat after which the learner saves the global model and exits with code 5."""
    notice_seconds: float = setting(25.0, at_least=0, at_most=86_400)
    """Seconds that a learner may spend uploading its unmerged work when it leaves mid-run, for example on SIGTERM."""
    directory: Path | None = None
    """Folder for the final model, and for the global model if the learner loses contact with the run. Defaults to the
    working directory."""
    key: KeySource | None = None
    """Key file from `diloco keys new`, or its text, if the broker requires keys. It also determines the run's name."""
    tape: Path | None = None
    """Folder in which to record this learner's event tape (`diloco docs lab`). By default, none is recorded."""
    share_model: bool = True
    """Whether the learner may upload its weights as the run's initial model."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_name("--name", self.name)
        if self.run:
            check_name("--run", self.run)


def variable(field: str) -> str:
    """Return the environment variable of a field: `sync_every` -> DILOCO_SYNC_EVERY."""
    return ENV_PREFIX + field.upper()


def without_options(environment: Mapping[str, str]) -> dict[str, str]:
    """Return `environment` without DILOCO_ variables, for a child process that gets its options as arguments."""
    return {name: value for name, value in environment.items() if not name.startswith(ENV_PREFIX)}


def storage_location(given: str) -> str:
    """Normalize --storage to an absolute path or a bucket URL. Errors omit the value, which may contain a secret."""
    scheme, is_url, rest = given.partition("://")
    looks_like_url = is_url or re.match(r"\w+:/", given)  # also a mistyped one, such as s3:/bucket
    is_file_url = scheme == "file" and rest.startswith("/")
    if is_file_url or not looks_like_url:
        return str(Path(rest if is_url else given).absolute())
    if scheme not in ("s3", "gs", "az") or not re.fullmatch(r"[\w.-]+(/[^@?#]*)?", rest):
        raise SettingError(
            "--storage must be a folder, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX; "
            "set credentials and the endpoint in environment variables (see `diloco docs recovery`)"
        )
    return given.rstrip("/")
