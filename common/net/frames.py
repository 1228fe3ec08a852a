"""Wire format: messages as ZeroMQ frames, and large payloads as chunks.

Frames: [topic][header: one msgpack map][at most one payload frame]. The topic is RUN "/" KIND "/" DETAIL "/"; the last
delimiter matters, since subscriptions match prefixes. `decode` checks every field before any use and raises Malformed,
whose `reason` receivers count. There is no pickle, and there are no extension types. Unknown fields are ignored, within
the limits of `unpack`.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgpack

from ..config import CHUNK_BYTES, MAX_FRAGMENTS, MAX_TENSORS, MESSAGE_BYTES
from ..errors import Malformed, ProtocolMismatch
from ..schema import parse, to_builtins
from ..tensors.fragments import Layout, TensorSpec
from ..version import __version__
from .messages import MAX_OPEN_REQUESTS, MESSAGES, PROTOCOL, Chunked, Message, Upload

try:
    from isal.isal_zlib import crc32  # gives the same value as zlib's, in a fifth of the time
except ImportError:
    from zlib import crc32

LAYOUT_STEP_BYTES = 2**14
LAYOUT_ROW_BYTES = 2**16
LAYOUT_BYTES = 2**25
"""A joining learner's list of tensors is decompressed LAYOUT_STEP_BYTES at a time. It is rejected if one entry exceeds
LAYOUT_ROW_BYTES or the whole exceeds LAYOUT_BYTES, because zlib can inflate a message a thousandfold."""
MAX_FIELDS = 256
"""Maximum number of entries in a header, or in any other map."""
MAX_NAMES = 1024
"""Maximum number of names of one tensor (tied weights have several)."""


class Version(NamedTuple):
    """The protocol and package versions that a process reports. 0 and an empty string mean unknown."""

    protocol: int
    package: str

    def __str__(self) -> str:
        protocol = f"protocol {self.protocol}" if self.protocol else "an unknown protocol"
        return f"{self.package} ({protocol})" if self.package else protocol


OWN_VERSION = Version(PROTOCOL, __version__)


def encode(message: Message) -> list[bytes | memoryview]:
    """Encode `message` as frames: topic, header, and the payload if its kind has one."""
    header = vars(message) | {"protocol": PROTOCOL}
    payload = header.pop("payload", None)
    frames: list[bytes | memoryview] = [message.topic(), pack(header)]
    if message.HAS_PAYLOAD:
        frames.append(payload)
    return frames


def decode(frames: Sequence[bytes | memoryview]) -> Message:
    """Decode and validate a message. Raise Malformed if a field is invalid or the topic contradicts the header.

    Allocates no more memory than the frames take.
    """
    try:
        return _decode(frames)
    except Malformed:
        # Another version may have different kinds, frames or field types, and fail any check before that of `protocol`.
        stated = _version_fields(frames[1]) if len(frames) > 1 else {}
        if stated.get("protocol", PROTOCOL) != PROTOCOL:
            raise ProtocolMismatch(PROTOCOL, stated["protocol"], stated.get("package")) from None
        raise


def _version_fields(header: bytes | memoryview) -> dict[str, object]:
    """Return `protocol` and `package`, as far as they can be read, without parsing the header's other values."""
    found = {}
    size = min(max(1, len(header)), MESSAGE_BYTES)
    scan = msgpack.Unpacker(read_size=size, max_buffer_size=size, max_array_len=0, max_map_len=0)
    with suppress(ValueError, msgpack.UnpackException):
        scan.feed(header)
        for _ in range(min(scan.read_map_header(), MAX_FIELDS)):
            if (name := scan.unpack()) in ("protocol", "package"):
                found[name] = scan.unpack()
            else:
                scan.skip()
    return found


def _decode(frames: Sequence[bytes | memoryview]) -> Message:
    if not 2 <= len(frames) <= 3:
        raise Malformed("frames", f"{len(frames)} frames")
    if len(frames[0]) > 256 or len(frames[1]) > MESSAGE_BYTES:
        raise Malformed("frames", "a frame is too long")
    topic = bytes(frames[0])
    parts = topic.split(b"/")
    cls = MESSAGES.get(parts[1].decode("ascii", "replace")) if len(parts) > 2 else None
    if cls is None:
        raise Malformed("topic", repr(topic[:80]))
    if (len(frames) == 3) != cls.HAS_PAYLOAD:
        raise Malformed("frames", f"{len(frames)} frames in a {cls.KIND}")
    header = unpack(frames[1], "header")
    if type(header) is not dict:
        raise Malformed("header", "not a map")
    if header.pop("protocol", None) != PROTOCOL:
        raise ProtocolMismatch(PROTOCOL)
    if cls.HAS_PAYLOAD:
        header["payload"] = frames[2]
    message = parse(header, cls, "field")
    if message.topic() != topic:
        raise Malformed("topic", f"{topic[:80]!r} does not fit the {cls.KIND}'s header")
    if isinstance(message, Chunked):
        _check_chunk(message)
    return message


def pack(value: object) -> bytes:
    """Serialize a value as msgpack, with each record as a map."""
    packed: bytes = msgpack.packb(value, default=to_builtins)
    return packed


def unpack(frame: bytes | memoryview, what: str) -> Any:
    """Unpack a msgpack value. Raise Malformed with the reason `what` if it is invalid or has an unused type."""
    size = len(frame)
    try:
        scan = msgpack.Unpacker(read_size=max(1, size), max_buffer_size=max(1, size))
        scan.feed(frame)
        scan.skip()  # allocates nothing: a declared length beyond the frame's end fails here, before memory is taken
        return msgpack.unpackb(
            frame,
            raw=False,
            strict_map_key=True,
            object_pairs_hook=_map_of_unique_keys,
            max_ext_len=0,
            max_str_len=size,
            max_bin_len=0,
            max_array_len=min(size, MAX_FRAGMENTS),
            max_map_len=min(size, MAX_FIELDS),
        )
    except (ValueError, TypeError, msgpack.UnpackException, UnicodeDecodeError, RecursionError) as error:
        raise Malformed(what, f"{type(error).__name__}: {error}"[:200]) from error


def _map_of_unique_keys(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise ValueError("a key occurs twice")
    return result


def _check_chunk(message: Chunked) -> None:
    is_marker = isinstance(message, Upload) and message.is_marker
    if message.chunks != chunk_count(message.size) or (message.chunk >= message.chunks and not is_marker):
        raise Malformed("chunk", f"chunk {message.chunk} of {message.chunks} does not fit {message.size} bytes")
    expected_bytes = 0 if is_marker else min(CHUNK_BYTES, message.size - message.chunk * CHUNK_BYTES)
    if len(message.payload) != expected_bytes:
        raise Malformed("chunk", f"{len(message.payload)} bytes in chunk {message.chunk} of {message.size} bytes")
    if crc32(message.payload) != message.crc:
        raise Malformed("checksum", f"chunk {message.chunk} of a {message.KIND}")


HEADER_BYTES = 8192
"""Upper bound of a header without the fields that grow with the run: fragments, learners, delta requests."""
REQUEST_BYTES = 256
NAMED_IN_REQUEST_BYTES = 96
NAMED_IN_UPDATE_BYTES = 72
"""Upper bounds of encoded sizes, which limit how many learners fit into a message. A DeltaRequest takes REQUEST_BYTES,
plus NAMED_IN_REQUEST_BYTES per learner that it lists. An Update takes NAMED_IN_UPDATE_BYTES per contributor."""
ASSIGNMENT_BYTES = 576
"""Upper bound of the bytes that one `LearnerAssignment` takes in a syncer's heartbeat, if it has one reader."""


def most_requests(fragments: int, learners: int) -> int:
    """Return how many pending delta requests fit into a syncer's heartbeat, if each lists `learners` names."""
    room = MESSAGE_BYTES - HEADER_BYTES - 9 * fragments - ASSIGNMENT_BYTES * learners
    return max(0, min(MAX_OPEN_REQUESTS, room // (REQUEST_BYTES + NAMED_IN_REQUEST_BYTES * learners)))


def most_learners(fragments: int, requests: int) -> int:
    """Return the most learners that a run's messages have room to list, with that many delta `requests` open."""
    room = MESSAGE_BYTES - HEADER_BYTES - 9 * fragments
    in_update = (MESSAGE_BYTES - CHUNK_BYTES - HEADER_BYTES) // NAMED_IN_UPDATE_BYTES
    in_heartbeat = (room - requests * REQUEST_BYTES) // (requests * NAMED_IN_REQUEST_BYTES + ASSIGNMENT_BYTES)
    return max(1, min(in_update, in_heartbeat))


def chunk_count(size: int) -> int:
    """Return the number of chunks in a payload of `size` bytes. An empty payload is sent as one empty chunk."""
    return max(1, -(-size // CHUNK_BYTES))


def byte_range(chunk: int) -> slice:
    """Return the slice of a payload that chunk number `chunk` covers."""
    return slice(chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES)


def split(payload: bytes | memoryview, chunks: Sequence[int] | None = None) -> list[dict[str, Any]]:
    """Split `payload` into the chunk fields (size, chunk, chunks, crc, payload), optionally only for `chunks`.

    >>> [part["chunk"] for part in split(b"abc")]
    [0]
    """
    view = memoryview(payload).cast("B") if len(payload) else memoryview(b"")
    size = len(view)
    count = chunk_count(size)
    parts = []
    for chunk in range(count) if chunks is None else [c for c in chunks if c < count]:
        part = view[byte_range(chunk)]
        parts.append({"size": size, "chunk": chunk, "chunks": count, "crc": crc32(part), "payload": part})
    return parts


def pack_layout(layout: Layout) -> bytes:
    """Serialize a layout as a Hello's payload: one msgpack map per tensor, compressed with zlib."""
    return zlib.compress(b"".join(map(pack, layout.tensors)))


def unpack_layout(payload: bytes | memoryview) -> Layout:
    """Parse the layout in a Hello's payload, inflating at most LAYOUT_BYTES. Raise Malformed if it is invalid."""
    try:
        return Layout.of_tensors(tuple(parse(row, TensorSpec, "layout") for row in _layout_rows(payload)))
    except (zlib.error, ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
        raise Malformed("layout", f"{type(error).__name__}: {error}"[:200]) from error


def _layout_rows(payload: bytes | memoryview) -> Iterator[object]:
    """Decompress a layout incrementally and yield each tensor's row, so that the caller can stop at an invalid one."""
    inflate = zlib.decompressobj()
    rest = bytes(payload)
    rows = 0
    scan = msgpack.Unpacker(
        raw=False,
        strict_map_key=True,
        max_ext_len=0,
        max_bin_len=0,
        max_map_len=MAX_FIELDS,
        max_str_len=LAYOUT_ROW_BYTES,
        max_array_len=MAX_NAMES,
    )
    row_began = fed = 0
    while not inflate.eof:
        part = inflate.decompress(rest, LAYOUT_STEP_BYTES)
        rest = inflate.unconsumed_tail
        if not part and not rest:
            raise Malformed("layout", "it ends early")
        scan.feed(part)
        fed += len(part)
        if fed > LAYOUT_BYTES:
            raise Malformed("layout", f"its names and shapes take more than {LAYOUT_BYTES} bytes")
        for row in scan:
            yield row
            row_began = scan.tell()
            rows = rows + 1
            if rows > MAX_TENSORS:
                raise Malformed("layout", f"more than {MAX_TENSORS} tensors")
        if fed - row_began > LAYOUT_ROW_BYTES:
            raise Malformed("layout", "a tensor takes too much room")
    if fed > row_began or inflate.unused_data:
        raise Malformed("layout", "bytes follow after its end")
