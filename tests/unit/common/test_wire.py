"""Every message comes back as it was sent, and whatever else arrives gives Malformed and nothing else."""

from __future__ import annotations

import pickle
import struct
import tracemalloc
from collections.abc import Sequence
from dataclasses import fields, replace
from pathlib import Path
from typing import Any, get_args

import msgpack
import numpy as np
import pytest
from decoupled_diloco.common.config import (
    CHUNK_BYTES,
    CODEC_NAMES,
    MAX_FRAGMENTS,
    MESSAGE_BYTES,
    NAME_PATTERN,
    RunSettings,
    TaskSettings,
)
from decoupled_diloco.common.data.corpus import (
    LEASED_RANGES,
    MAX_SHARDS,
    Corpus,
    DataReport,
    LearnerAssignment,
    Lease,
    ReadCounts,
)
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.data.plan import LIMIT_REASONS, Finding, JobShare, JobState, RowLimit, SharedJob
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.hardware import ALL_CORES, Hardware
from decoupled_diloco.common.net.frames import chunk_count, decode, encode, most_learners, most_requests, pack, split
from decoupled_diloco.common.net.messages import (
    FETCH_WINDOW,
    FRAGMENT_KINDS,
    MAX_DECAY_SHARES,
    MESSAGES,
    METRIC_NAME,
    NAMED_KINDS,
    PROBE_BYTES,
    PROTOCOL,
    Chunked,
    Delta,
    DeltaRequest,
    Fetch,
    Hello,
    LearnerHeartbeat,
    Message,
    RowSample,
    SyncerHeartbeat,
    TimeBudget,
    Update,
    heartbeat_topic,
    prefix,
)
from decoupled_diloco.common.net.transfer import Assembly
from decoupled_diloco.common.schema import MAX_COUNT, parse
from decoupled_diloco.common.tensors.fragments import Provenance
from decoupled_diloco.common.tensors.memory_pool import POOLED_BYTES
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec import inspect
from searching import examples
from transport import delta

# --- any message at all ----------------------------------------------------------------------------------------------
NAMES = st.from_regex(NAME_PATTERN, fullmatch=True)
COUNTS = st.integers(0, MAX_COUNT)
INCARNATIONS = st.integers(1, MAX_COUNT)
FRAGMENTS = st.integers(0, MAX_FRAGMENTS)
SECONDS = st.floats(0, 1e12)
PRINTABLE = st.characters(exclude_categories=["Cc", "Cf", "Cs", "Co", "Cn", "Zl", "Zp", "Zs"])


def text(limit: int) -> st.SearchStrategy[str]:
    return st.text(PRINTABLE, max_size=limit)


def tuples(inner: st.SearchStrategy[Any], limit: int = 5) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.lists(inner, max_size=limit).map(tuple)


RANGES = tuples(st.sets(COUNTS, min_size=2, max_size=2).map(sorted).map(tuple))
AMOUNTS = st.floats(0, MAX_COUNT)
STREAMS = st.builds(
    Corpus, COUNTS, st.integers(1, MAX_SHARDS), COUNTS, st.just(False), INCARNATIONS, tuples(AMOUNTS), COUNTS
)
MAP_STYLE = st.builds(
    Corpus, st.integers(-(2**32), -1), st.just(1), INCARNATIONS, st.just(True), st.just(1), st.just(()), COUNTS
)
JOB_SHARES = st.builds(JobShare, st.floats(1, 1e4), st.floats(0, 1), AMOUNTS, AMOUNTS, st.booleans())
ROW_LIMITS = st.builds(RowLimit, fraction=st.floats(1e-6, 1), reason=st.sampled_from(list(LIMIT_REASONS)))
LEASES = st.builds(Lease, STREAMS | MAP_STYLE, tuples(RANGES, 2), *[st.booleans()] * 3, COUNTS, INCARNATIONS)
READ_COUNTS = st.builds(ReadCounts, COUNTS, COUNTS, COUNTS, COUNTS)
REPORTS = st.builds(
    DataReport, RANGES, st.none() | STREAMS, RANGES, tuples(st.none() | COUNTS), READ_COUNTS, st.booleans()
)
SCALARS = st.dictionaries(
    text(20), st.one_of(st.booleans(), st.integers(-(2**63), 2**63), st.floats(allow_nan=False), text(30)), max_size=5
)
FIELDS: dict[str, st.SearchStrategy[Any]] = {
    "run": NAMES,
    "name": NAMES,
    "sequence": COUNTS,
    "term": COUNTS,
    "round_id": COUNTS,
    "t": COUNTS,
    "steps": COUNTS,
    "fragment": FRAGMENTS,
    "version": COUNTS,
    "base_version": COUNTS,
    "attempt": INCARNATIONS,
    "incarnation": INCARNATIONS,
    "versions": tuples(COUNTS),
    "step_seconds": SECONDS,
    "settings": SCALARS,
    "task": SCALARS,
    "fingerprint": text(64),
    "data_hash": text(64),
    "model_hash": text(64),
    "syncer": COUNTS,
    "role": st.sampled_from(["learner", "observer"]),
    "device": text(64),
    "host": text(255),
    "hardware": st.builds(Hardware, text(16), text(16), st.integers(1, ALL_CORES)),
    "peak_lr": st.floats(0, 1),
    "optimizer": text(64),
    "first_step_seconds": SECONDS,
    "mean_step_seconds": SECONDS,
    "pid": st.integers(0, 2**31),
    "share_model": st.booleans(),
    "bulk_connected": st.booleans(),
    "deferred": tuples(NAMES),
    "waited_seconds": SECONDS,
    "decay_shares": tuples(st.floats(0, 1)),
    "sent_at": SECONDS,
    "downlink": st.tuples(st.integers(0, 2**53), st.integers(0, 2**53)),
    "echo": st.none() | SECONDS,
    "leaving": st.booleans(),
    "initial_learners": COUNTS,
    "row_limit": ROW_LIMITS,
    "finding": st.none() | st.sampled_from(get_args(Finding)),
    "job": st.none()
    | st.builds(
        SharedJob,
        INCARNATIONS,
        st.floats(1e-9, 1e12),
        st.booleans(),
        COUNTS,
        COUNTS,
        AMOUNTS,
        INCARNATIONS,
        ROW_LIMITS,
        st.booleans(),
        st.floats(0, 1),
        st.floats(0, 1),
    ),
    "job_state": st.none() | st.builds(JobState, AMOUNTS, st.floats(1, 1e4), st.floats(1, 3)),
    "assignments": tuples(
        st.builds(LearnerAssignment, NAMES, INCARNATIONS, st.none() | JOB_SHARES, st.none() | LEASES)
    ),
    "first_losses": COUNTS,
    "batch_share": st.floats(2**-32, 1),
    "mean_batch_share": st.floats(2**-32, 1),
    "data": st.none() | REPORTS,
    "awaits_rows": st.booleans(),
    "chosen_sync_every": st.integers(0, 10**6),
    "download_seconds": SECONDS,
    "pacer": st.none() | st.tuples(NAMES, INCARNATIONS),
    "ended_early": text(200),
    "missing_work": text(1000),
    "evaluations": st.lists(
        st.tuples(st.just("eval_loss"), COUNTS, st.floats(-1e38, 1e38), tuples(COUNTS)), max_size=2
    ).map(tuple),
    "warnings": tuples(st.tuples(st.just("rows_miscounted"), text(700))),
    "row_sample": st.none()
    | st.builds(RowSample, COUNTS, st.booleans(), tuples(st.tuples(text(64), tuples(st.none() | st.floats(-9, 9))))),
    "row_counts": tuples(st.tuples(st.integers(0, 2**64 - 1), INCARNATIONS)),
    "loader_kind": st.sampled_from(["table", "shards", "stream", "undivided", "own"]),
    "for_metrics": st.booleans(),
    "shared_data": st.booleans(),
    "loss_should_fall": st.none() | st.booleans(),
    "remaining": st.none() | tuples(FRAGMENTS),
    "fragments": FRAGMENTS,
    "plan_digest": text(64),
    "provenance": st.builds(Provenance, base=text(1024), adapter_config=text(1024), start_fraction=st.floats(0, 1)),
    "weights_id": text(64),
    "static_dtypes": text(64),
    "static_digest": text(16),
    "unmerged": tuples(st.tuples(FRAGMENTS, COUNTS, text(16))),
    "state": st.sampled_from(["waiting", "seeding", "running", "draining", "finished", "stopping"]),
    "verdict": st.sampled_from(["welcome", "wait", "seed", "refused", "finished"]),
    "kind": st.sampled_from(["reset", "work_lost"]),
    "message": text(1000),
    "countdown": COUNTS,
    "time_budget": st.none() | st.builds(TimeBudget, SECONDS, st.floats(1, 1e9), SECONDS, st.booleans()),
    "upload": COUNTS,
    "occupied": st.booleans(),
    "missing": tuples(FRAGMENTS),
    "local_steps": COUNTS,
    "tokens": COUNTS,
    "last_step_age_seconds": SECONDS,
    "inner_seconds": SECONDS,
    "session_seconds": SECONDS,
    "since_first_step_seconds": SECONDS,
    "loss": st.none() | st.floats(-1e15, 1e15),
    "digests": tuples(text(16)),
    "digest_versions": tuples(COUNTS),
    "bytes_up": COUNTS,
    "bytes_down": COUNTS,
    "gaps": COUNTS,
    "digest": text(64),
    "tokens_from": COUNTS,
    "what": st.sampled_from(["update", "keyframe"]),
    "needs_data": st.booleans(),
    "chunks": tuples(st.integers(0, 2**22), FETCH_WINDOW),
    "tokens_to": COUNTS,
    "steps_from": COUNTS,
    "steps_to": COUNTS,
    "codec": st.sampled_from(CODEC_NAMES),
    "delayed": st.booleans(),
    "is_final": st.booleans(),
    "nonce": INCARNATIONS,
    "package": text(64),
    "reply_bytes": st.integers(0, PROBE_BYTES),
    "delta_bytes": COUNTS,
    "update_bytes": COUNTS,
    "model_bytes": COUNTS,
    "version_digest": text(64),
    "values": tuples(st.tuples(st.from_regex(METRIC_NAME, fullmatch=True), COUNTS, st.none() | st.floats(-1e38, 1e38))),
}
PARTICULAR: dict[tuple[str, str], st.SearchStrategy[Any]] = {
    ("call", "contributors"): tuples(st.tuples(NAMES, INCARNATIONS)),
    ("fragment", "contributors"): tuples(st.tuples(NAMES, INCARNATIONS, COUNTS, COUNTS)),
    ("fragment", "name"): st.just("_") | NAMES,
    ("goodbye", "reason"): st.sampled_from(["finished", "left", "stopped", "diverged", "failed"]),
    ("hello", "job"): st.builds(
        Job,
        steps=st.none() | st.integers(1, 2**40),
        epochs=st.none() | st.floats(1e-9, 2**40),
        dataset_size=st.none() | st.integers(1, 2**53),
        batch_size=st.none() | st.floats(1e-9, 2**53),
        accumulation=st.integers(1, 2**32),
        start=st.just(0.0),
    ),
    ("welcome", "reason"): text(1000),
    ("receipt", "reason"): text(1000),
}
CHUNK_FIELDS = {"size", "chunk", "chunks", "crc", "payload"}
PAYLOADS = st.binary(max_size=300) | st.integers(1, 2 * CHUNK_BYTES + 5).map(bytes)


@st.composite
def messages(draw: st.DrawFn, kind: str) -> Message:
    cls = MESSAGES[kind]
    values: dict[str, Any] = {}
    for field in fields(cls):
        if field.name == "calls":
            values["calls"] = draw(tuples(messages("call"), 3))
        elif field.name == "payload" and kind in ("hello", "ping"):
            values["payload"] = draw(st.binary(max_size=300))
        elif not (issubclass(cls, Chunked) and field.name in CHUNK_FIELDS):
            values[field.name] = draw(
                PARTICULAR[of] if (of := (kind, field.name)) in PARTICULAR else FIELDS[field.name]
            )
    if issubclass(cls, Chunked):
        values |= draw(st.sampled_from(split(draw(PAYLOADS))))
    return cls(**values)


def with_unknown_fields(value: Any) -> Any:
    """Add a field to a header, and to each record in it, as a later release might."""
    if isinstance(value, list):
        return [with_unknown_fields(each) for each in value]
    if not isinstance(value, dict):
        return value
    records = {name: with_unknown_fields(each) for name, each in value.items() if name not in ("settings", "task")}
    return value | records | {"added_later": [1, {"nested": "text"}]}


def unbounded_parts(kind: inspect.Type, path: str) -> list[str]:
    """Return the path of each number, text or collection in `kind` that has no limit."""
    parts: Sequence[inspect.Type] = ()
    is_bounded = True
    match kind:
        case inspect.StructType() | inspect.DataclassType():
            return [found for each in kind.fields for found in unbounded_parts(each.type, f"{path}.{each.name}")]
        case inspect.IntType() | inspect.FloatType():
            is_bounded = kind.le is not None and (kind.ge, kind.gt) != (None, None)
        case inspect.StrType():
            is_bounded = bool(kind.max_length or kind.pattern)
        case inspect.VarTupleType():
            is_bounded = kind.max_length is not None
            parts = [kind.item_type]
        case inspect.TupleType():
            parts = kind.item_types
        case inspect.UnionType():
            parts = kind.types
        case _:
            is_bounded = isinstance(kind, inspect.BoolType | inspect.NoneType | inspect.LiteralType)
    return [found for each in parts for found in unbounded_parts(each, path)] if is_bounded else [path]


def test_every_field_of_every_message_declares_its_limits() -> None:
    unbounded = {path for kind in MESSAGES.values() for path in unbounded_parts(inspect.type_info(kind), "")}
    # The frame's size limits a payload, `Settings` and `Job` check their own values, and a row hash uses all 64 bits.
    of_job = {f".job.{name}" for name in ("steps", "epochs", "dataset_size", "batch_size", "accumulation", "start")}
    assert unbounded == {".payload", ".settings", ".task", ".row_counts", *of_job}


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (Hardware, {"machine": "\x1b[2J"}),
        (Provenance, {"base": "\u202e"}),
        (RowSample, {"rows": 1, "is_stored": True, "columns": [["a\nb", []]]}),
        (Job, {"steps": -1}),
        (Job, {"epochs": float("nan")}),
        (Job, {"accumulation": 2**60}),
        (Job, {"start": {"step": 1.0}}),
        (DataReport, {"drawn": [[4, 4]]}),
        (DataReport, {"corpus": {"key": -1}}),
        (DataReport, {"corpus": {"key": 1, "is_table": True}}),
        (DataReport, {"corpus": {"key": 1, "probes": [float("nan")]}}),
        (LearnerAssignment, {"name": "a", "incarnation": 1, "lease": {"corpus": {"key": 1}, "ranges": [[[5, 4]]]}}),
    ],
)
def test_an_invalid_value_is_malformed_at_any_depth(kind: Any, values: dict[str, Any]) -> None:
    with pytest.raises(Malformed, match=r"printable|regex|empty|map-style|probes|the job's"):
        parse(values, kind, "field")


def test_numpy_scalars_from_a_script_are_sent_as_plain_numbers() -> None:
    numbers: dict[str, Any] = {"shards": np.int64(3), "probes": (np.float64(0.5),)}
    assert msgpack.unpackb(pack(Corpus(key=1, **numbers))) == {"key": 1, "shards": 3, "probes": [0.5]}


def test_a_missing_optional_field_takes_its_default() -> None:
    header = header_of(delta())
    del header["waited_seconds"]
    assert decode(raw_header(msgpack.packb(header))) == delta()


@pytest.mark.hypothesis
@pytest.mark.parametrize("kind", sorted(MESSAGES))
def test_every_message_comes_back_as_it_was_sent_under_a_topic_that_ends_in_a_delimiter(kind: str) -> None:
    @settings(max_examples=examples(20), suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large])
    @given(messages(kind))
    def comes_back(message: Message) -> None:
        frames = encode(message)
        assert decode(frames) == message
        assert decode([memoryview(frame) for frame in frames]) == message, "views of received frames do as well"
        frames[1] = msgpack.packb(with_unknown_fields(header_of(message)))
        assert decode(frames) == message
        topic = message.topic()
        assert topic.startswith(heartbeat_topic(message.run) if kind == "heartbeat" else prefix(message.run, kind))
        assert topic.endswith(b"/")
        assert topic.count(b"/") == 2 + (kind in FRAGMENT_KINDS) + (kind in NAMED_KINDS) + (kind == "heartbeat")

    comes_back()


@settings(max_examples=examples(200))
@given(st.lists(st.binary(max_size=200), max_size=5), st.sampled_from(sorted(MESSAGES)), st.booleans())
def test_random_frames_are_malformed_and_nothing_else(frames: list[bytes], kind: str, under_a_topic: bool) -> None:
    if under_a_topic and frames:
        frames[0] = f"run/{kind}/3/a/".encode()
    with pytest.raises(Malformed):
        decode(frames)


@settings(max_examples=examples(200))
@given(st.data())
def test_a_genuine_message_with_a_few_bytes_changed_is_malformed_or_still_whole(data: st.DataObject) -> None:
    frames = [bytearray(frame) for frame in encode(delta(payload=b"\x01" * 50))]
    for _ in range(data.draw(st.integers(1, 3))):
        frame = data.draw(st.sampled_from(frames))
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    try:
        assert isinstance(decode([bytes(frame) for frame in frames]), Delta)
    except Malformed as wrong:
        assert wrong.reason  # noqa: PT017 - either outcome is right


# --- hostile frames --------------------------------------------------------------------------------------------------
def header_of(message: Message) -> dict[str, Any]:
    rows: dict[str, Any] = msgpack.unpackb(encode(message)[1])
    return rows


def with_header(**changed: Any) -> list[bytes]:
    """The frames of a genuine delta whose header says something else."""
    return raw_header(msgpack.packb(header_of(delta()) | changed))


def raw_header(header: bytes) -> list[bytes]:
    topic, _, payload = encode(delta())
    return [bytes(topic), header, bytes(payload)]


class Opener:
    """What runs when somebody unpickles it."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return (open, (str(self.path), "w"))


GENUINE = [bytes(frame) for frame in encode(delta())]
HEADER = GENUINE[1]
HOSTILE: dict[str, list[bytes]] = {
    "no frames": [],
    "one empty frame": [b""],
    "empty frames only": [b"", b"", b""],
    "one frame too few": GENUINE[:2],
    "one frame too many": [*GENUINE, b""],
    "a topic alone": GENUINE[:1],
    "4 KiB of noise in the header": raw_header(bytes(range(256)) * 16),
    "200 000 nested arrays": raw_header(b"\x91" * 200_000 + b"\xc0"),
    "200 000 nested maps": raw_header(b"\x81\xa1a" * 200_000 + b"\xc0"),
    "nested arrays in a field": raw_header(msgpack.packb(header_of(delta()))[:-1] + b"\x91" * 300 + b"\xc0"),
    "an array said to have 2^32-1 entries": raw_header(b"\xdd\xff\xff\xff\xff"),
    "a map said to have 2^32-1 entries": raw_header(b"\xdf\xff\xff\xff\xff"),
    "text said to have 2^32-1 bytes": raw_header(b"\x81\xa3run\xdb\xff\xff\xff\xff"),
    "bytes said to have 2^32-1 bytes": raw_header(b"\x81\xa3run\xc6\xff\xff\xff\xff"),
    "an extension said to have 2^32-1 bytes": raw_header(b"\x81\xa3run\xc9\xff\xff\xff\xff\x05"),
    "arrays within arrays, each said to be long": raw_header(
        b"\x81\xa3run" + (b"\xdd" + struct.pack(">I", 100_000)) * 500 + b"\xc0" * 200_000
    ),
    "nothing in the header": raw_header(b""),
    "a header cut short": raw_header(HEADER[:-3]),
    "bytes behind the header": raw_header(HEADER + b"\xc0"),
    "a second header behind the first": raw_header(HEADER + HEADER),
    "a key that stands twice": raw_header(
        bytes([HEADER[0], HEADER[1], HEADER[2] + 1]) + HEADER[3:] + msgpack.packb("term") + b"\x02"
    ),
    "a bare integer": raw_header(b"\x07"),
    "a list instead of a map": raw_header(msgpack.packb([1, 2])),
    "a key that is no text": raw_header(msgpack.packb({1: 2})),
    "an extension type": raw_header(msgpack.packb({"run": msgpack.ExtType(5, b"x" * 16)})),
    "an empty extension type": with_header(term=msgpack.ExtType(5, b"")),
    "a time stamp": with_header(term=msgpack.Timestamp(1, 0)),
    "bytes in place of text": with_header(name=b"node1"),
    "bad UTF-8 in a name": raw_header(HEADER.replace(b"\xa5node1", b"\xa5nod\xff\xfe")),
    "a name with a newline": with_header(name="node\n1"),
    "a name with a colon": with_header(name="node:1"),
    "a name with an asterisk": with_header(name="node*"),
    "an empty name": with_header(name=""),
    "a name of 41 letters": with_header(name="n" * 41),
    "a name ending in a newline": with_header(name="node1\n"),
    "another name in the header than in the topic": with_header(name="node10"),
    "another run in the header than in the topic": with_header(run="run1"),
    "another fragment in the header than in the topic": with_header(fragment=30),
    "a negative fragment": with_header(fragment=-1),
    "a fragment number that is a float": with_header(fragment=3.0),
    "a fragment number that is true": with_header(fragment=True),
    "a counter above 2^53": with_header(tokens_to=2**53 + 1),
    "a counter of 2^64-1": with_header(tokens_to=2**64 - 1),
    "incarnation 0": with_header(incarnation=0),
    "a missing field": raw_header(msgpack.packb({k: v for k, v in header_of(delta()).items() if k != "codec"})),
    "an unknown field that is too long": with_header(shape=[0] * (MAX_FRAGMENTS + 1)),
    "an unknown field of bytes": with_header(shape=b"x"),
    "too many unknown fields": with_header(**{f"field_{number}": 0 for number in range(256)}),
    "an unknown codec": with_header(codec="object"),
    "another protocol": with_header(protocol=PROTOCOL + 1),
    "no protocol": raw_header(msgpack.packb({k: v for k, v in header_of(delta()).items() if k != "protocol"})),
    "10^12 elements declared with a few bytes": with_header(size=10**12, chunks=chunk_count(10**12)),
    "a size that its chunks do not have": with_header(size=10**12),
    "a chunk beyond the last": with_header(chunk=1),
    "a payload longer than declared": [*GENUINE[:2], b"123456789"],
    "a payload shorter than declared": [*GENUINE[:2], b""],
    "a payload with one bit changed": [*GENUINE[:2], b"12345679"],
    "an unknown kind": [b"run/eval/", *GENUINE[1:]],
    "a topic without its last delimiter": [b"run/delta/3/node1", *GENUINE[1:]],
    "a topic that is no text": [b"run/\xff\xfe/3/node1/", *GENUINE[1:]],
    "a topic of a MiB": [b"run/" * 2**18, *GENUINE[1:]],
    "the topic of another kind": [b"run/seed/3/node1/", *GENUINE[1:]],
    "a header above the largest message": [GENUINE[0], b"\xc0" * (MESSAGE_BYTES + 1), GENUINE[2]],
}


@pytest.mark.parametrize("frames", HOSTILE.values(), ids=HOSTILE)
def test_what_is_not_a_message_is_malformed_and_takes_no_more_memory_than_itself(frames: list[bytes]) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(Malformed) as caught:
            decode(frames)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    size = sum(len(frame) for frame in frames)
    assert caught.value.reason.isidentifier(), "the reason is a word that counters and Redis fields can carry"
    assert str(caught.value).isprintable(), "what the peer wrote cannot forge a line in the log"
    assert len(str(caught.value)) < 1000
    assert peak < 200_000 + 12 * size, f"{peak} bytes taken for a message of {size}"


def test_a_pickle_inside_a_message_is_never_opened(tmp_path: Path) -> None:
    bomb, trace = pickle.dumps(Opener(tmp_path / "was-here")), tmp_path / "was-here"
    with pytest.raises(Malformed):
        decode(raw_header(bomb))
    with pytest.raises(Malformed):
        decode(with_header(codec=bomb.decode("latin-1")))
    message = decode(encode(delta(bomb)))
    assert isinstance(message, Delta)
    assert bytes(message.payload) == bomb, "as a payload it is bytes like any others"
    assert not trace.exists()


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1.0, 1e16, "1", None, True])
def test_seconds_that_are_no_finite_number_are_malformed(value: Any) -> None:
    heartbeat = LearnerHeartbeat(
        run="run",
        name="a",
        incarnation=1,
        term=1,
        local_steps=0,
        tokens=0,
        step_seconds=0,
        last_step_age_seconds=0,
        inner_seconds=0,
        session_seconds=0,
        since_first_step_seconds=0,
    )
    with pytest.raises(Malformed, match="step_seconds"):
        decode([heartbeat.topic(), msgpack.packb(header_of(heartbeat) | {"step_seconds": value})])


@pytest.mark.parametrize("shares", [[-0.01], [1.01], [float("nan")], ["0.1"], [0.0] * (MAX_DECAY_SHARES + 1)])
def test_shares_of_decay_beyond_their_limits_are_malformed(shares: list[Any]) -> None:
    with pytest.raises(Malformed, match="decay_shares"):
        decode(with_header(decay_shares=shares))


def test_a_whole_chunk_with_the_most_shares_of_decay_can_be_sent() -> None:
    message = replace(delta(payload=bytes(CHUNK_BYTES)), decay_shares=(1 / 3,) * MAX_DECAY_SHARES)
    assert sum(map(len, encode(message))) <= MESSAGE_BYTES
    assert decode(encode(message)) == message


def test_a_request_inside_a_heartbeat_is_checked_like_any_other() -> None:
    request = DeltaRequest(run="run", term=1, round_id=1, t=1, fragment=1, version=1, attempt=1)
    heartbeat = SyncerHeartbeat(
        run="run", term=1, state="running", t=1, steps=9, step_seconds=0.1, syncer=1, calls=(request,)
    )
    rows = header_of(heartbeat)
    for changed in ({"attempt": 0}, {"deferred": ["A:*"]}, {"contributors": [["a", 0]]}):
        with pytest.raises(Malformed):
            decode([heartbeat.topic(), msgpack.packb(rows | {"calls": [rows["calls"][0] | changed]})])
    not_requests: list[Any] = [[1], [None], [[]], {}, "calls"]
    for requests in not_requests:
        with pytest.raises(Malformed):
            decode([heartbeat.topic(), msgpack.packb(rows | {"calls": requests})])


def test_the_protocol_has_at_most_17_kinds_of_messages() -> None:
    assert len(MESSAGES) <= 17


def test_a_fetch_asks_for_no_more_chunks_than_may_be_in_flight() -> None:
    def fetch(chunks: int) -> Fetch:
        asked = tuple(range(chunks))
        return Fetch(run="run", name="a", incarnation=1, term=1, what="keyframe", fragment=1, version=2, chunks=asked)

    decode(encode(fetch(FETCH_WINDOW)))
    with pytest.raises(Malformed, match="chunks"):
        decode(encode(fetch(FETCH_WINDOW + 1)))


# --- topics and chunks -----------------------------------------------------------------------------------------------
def test_no_run_fragment_or_learner_is_a_prefix_of_another() -> None:
    assert not delta(run="a2").topic().startswith(prefix("a", "delta"))
    assert not delta(fragment=10).topic().startswith(prefix("run", "delta", 1))
    assert (
        not Hello(run="run", name="node10", incarnation=1, role="learner", fingerprint="", bulk_connected=True)
        .topic()
        .startswith(prefix("run", "hello", "node1"))
    )
    assert not heartbeat_topic("a2").startswith(heartbeat_topic("a"))


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, POOLED_BYTES + 1])
def test_chunks_in_any_order_and_repeated_make_the_payload_again(size: int) -> None:
    payload = bytes(i * 31 % 251 for i in range(1000)) * (size // 1000 + 1)
    parts = [
        Update(run="r", term=1, round_id=1, t=1, fragment=1, version=1, base_version=0, codec="f32", digest="", **part)
        for part in split(payload[:size])
    ]
    assembly = Assembly(size)
    done = [assembly.add(part) for part in [*reversed(parts), parts[0]]]
    assert done[len(parts) - 1 :] == [True, True]
    assert not any(done[: len(parts) - 1])
    assert bytes(assembly.payload) == payload[:size]
    assert [row["chunk"] for row in split(payload[:size], [0, len(parts), 10**6])] == [0], "chunks beyond are left out"


def test_a_chunk_of_another_size_does_not_enter_an_assembly() -> None:
    with pytest.raises(Malformed, match="size"):
        Assembly(7).add(delta())


@pytest.mark.parametrize(("fragments", "requests"), [(24, 2), (24, 24), (2000, 1000), (MAX_FRAGMENTS, 2)])
def test_the_largest_heartbeat_and_update_of_the_most_learners_and_requests_can_be_sent(
    fragments: int, requests: int
) -> None:
    def named(learners: int) -> list[tuple[str, int]]:
        return [(f"{number:040}", MAX_COUNT) for number in range(learners)]

    def size(message: Message) -> int:
        decode(encode(message))
        return sum(len(frame) for frame in encode(message))

    learners = most_learners(fragments, requests)
    assert most_requests(fragments, learners) >= requests
    names = named(learners)
    far: dict[str, Any] = dict.fromkeys(("term", "round_id", "t", "version"), MAX_COUNT) | {"run": "r" * 40}
    asked = DeltaRequest(
        **far,
        fragment=MAX_FRAGMENTS,
        attempt=MAX_COUNT,
        contributors=tuple(names),
        deferred=tuple(name for name, _ in names),
    )
    corpus = Corpus(key=-(2**32), shard_rows=MAX_COUNT, is_map_style=True)
    lease = Lease(corpus, (((MAX_COUNT - 1, MAX_COUNT),) * LEASED_RANGES,), reserve=MAX_COUNT, readers=learners)
    heartbeat = SyncerHeartbeat(
        assignments=tuple(LearnerAssignment(*who, JobShare(1.5, 0.5, 0.5, 0.5), lease) for who in names),
        run="r" * 40,
        term=MAX_COUNT,
        state="running",
        t=MAX_COUNT,
        steps=MAX_COUNT,
        step_seconds=1e12,
        versions=(MAX_COUNT,) * fragments,
        calls=(asked,) * requests,
        settings=RunSettings().to_map(),
        task=TaskSettings().to_map(),
        fingerprint="f" * 64,
        syncer=MAX_COUNT,
    )
    assert size(heartbeat) <= MESSAGE_BYTES
    merged = tuple((*pair, MAX_COUNT, MAX_COUNT) for pair in names)
    update = Update(
        **far,
        base_version=MAX_COUNT,
        fragment=MAX_FRAGMENTS,
        contributors=merged,
        codec="int8",
        digest="d" * 64,
        **split(bytes(CHUNK_BYTES))[0],
    )
    assert size(update) <= MESSAGE_BYTES
