"""The f32, bf16, int8 and int4 codecs for flat f32 host vectors. Results are bit-identical across machines.

Each codec is an entry in `CODECS` (see docs/method/extending.md). A payload begins with one bf16 scale (little
endian) for each block of 128 elements, followed by the codes:

    f32    no scales; the values themselves, 4 bytes each
    bf16   no scales; each value rounded to the nearest bf16, 2 bytes each
    int8   codes -127..127, one byte each
    int4   codes -7..7, two per byte: the low nibbles carry the first half of the blocks (the larger half, if their
           number is odd), the high nibbles the second half; both in two's complement

Scales are bf16, so that `code * scale` is exact in f32: eager, compiled and fused kernels then agree
exactly. For the same reason no element is divided, and inexact values are computed once for each block, in f64. A block
whose scale would be below 2^-100 is zero. With int8 and int4, scales are rounded up, the error of an element is at most
half its block's scale (times 1 + 2^-15, since the product before rounding is in f32), and a scale is at most
1.008 * max|block| / 7 (int8: / 127).

The papers (arXiv 2604.21428, appendix D.3; Streaming DiLoCo, arXiv 2501.18512) do not specify the block size, scale
format or rounding.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from ..config import CODEC_NAMES
from ..errors import Malformed
from . import kernels
from .flat_vectors import new_vector
from .fragments import ALIGN

Buffer = bytes | bytearray | memoryview | Tensor
"""A payload: any contiguous bytes, or a 1-D uint8 tensor."""

SMALLEST_SCALE = 2.0**-100
"""A block with a smaller scale is encoded as zero, to avoid subnormal products, which some devices flush to zero."""
SCALE_LIMIT = 2.0**120
"""Exclusive upper bound on scales, so that code * scale cannot overflow. A block beyond it counts as non-finite."""
SLAB = 255 * ALIGN
"""Elements per operation on a CPU. A slab fits in the L2 cache, and torch does not parallelize operations on fewer than
2^15 elements (the network thread must not compete with the training thread for all cores)."""
BAND = 16 * SLAB
"""Elements whose scales are computed together on a CPU, to amortize the cost of operations on scales."""

_SMALLEST_BITS = 0x0D80
_LIMIT_BITS = 0x7B80
"""SMALLEST_SCALE and SCALE_LIMIT as bf16; the bit patterns of positive numbers are ordered like the numbers."""

_ROUNDER = 1.5 * 2.0**23
"""Adding and then subtracting this rounds a small f32 to an integer, because f32 has no fractions at this magnitude."""


class Codec(ABC):
    """Base class for the encodings of fragments sent between learners and the syncer.

    A subclass sets `name` and implements `most_bytes`, `encode` and `decode`. It must be thread-safe. All vectors are
    1-D f32 tensors whose length is a multiple of ALIGN (128), and input vectors must not be modified.
    """

    name: str
    needs_anchor = False
    """Whether `decode_delta` needs the values that a delta was measured from, so the syncer keeps recent versions."""
    block_bytes: tuple[int, ...] = ()
    """If blocks of ALIGN elements are encoded independently: the bytes per block in each section of a payload, such as
    (2, 128) for all scales followed by all codes. Each rank of a mesh then encodes and decodes its own shards."""

    @abstractmethod
    def most_bytes(self, length: int) -> int:
        """Return the maximum payload size in bytes for `length` elements. Receivers reject larger payloads unread."""

    @abstractmethod
    def encode(self, start: Tensor, end: Tensor, payload: Tensor) -> int:
        """Encode `end - start` into `payload`.

        Args:
            start: The vector to subtract, f32 of shape (n,).
            end: The vector to subtract from, f32 of shape (n,).
            payload: The output buffer, uint8 of shape (most_bytes(n),).

        Returns:
            The number of bytes written.

        Raises:
            Malformed: A value is NaN, infinite or too large for the codec (reason "nonfinite").
        """

    @abstractmethod
    def decode(self, payload: Tensor, start: Tensor | None, out: Tensor) -> None:
        """Decode a difference from `payload` and write `start + difference` to `out`.

        Each output element may depend only on the same element of `start`, because other elements may not have arrived
        yet. Payloads are untrusted: reject an invalid one before allocating more than `most_bytes` for it.

        Args:
            payload: The encoded difference, 1-D uint8.
            start: The vector to add the difference to, f32 of shape (n,). If None, `out` receives the difference.
            out: The output buffer, f32 of shape (n,).

        Raises:
            Malformed: `encode` could not have produced the payload, or a sum overflows (reason "nonfinite").
        """

    @torch.no_grad()
    def encode_delta(self, anchor: Tensor, theta: Tensor) -> Tensor:
        """Encode a fragment's outer gradient, `anchor - theta` (arXiv 2604.21428, section 3).

        Args:
            anchor: The fragment that the learner's steps started from, f32 of shape (n,).
            theta: The learner's current fragment, f32 of shape (n,).

        Returns:
            The payload, 1-D uint8.

        Raises:
            Malformed: See `encode`.
        """
        return self._encoded(theta, anchor)

    @torch.no_grad()
    def decode_delta(self, anchor: Tensor, payload: Buffer) -> Tensor:
        """Decode an outer gradient.

        Args:
            anchor: The delta's anchor, f32 of shape (n,). Unless `needs_anchor` is set, only its length is
                used.
            payload: The result of `encode_delta`.

        Returns:
            The outer gradient, f32 or f64 of shape (n,).

        Raises:
            Malformed: See `decode`.
        """
        delta = torch.empty_like(anchor)
        self.decode(payload_tensor(payload), None, delta)
        return delta

    @torch.no_grad()
    def encode_step(self, public: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
        """Encode the syncer's update, which moves the fragment that the learners hold (`public`) toward `target`.

        Args:
            public: The fragment that the learners hold, f32 of shape (n,).
            target: The syncer's exact fragment, f32 of shape (n,).

        Returns:
            The payload and the new public fragment, which is bit-identical to `apply_step(public, payload)`. Its
            difference from `target` is the residual for error feedback.

        Raises:
            Malformed: Encoding fails (see `encode`), or the new public fragment would be non-finite.
        """
        payload = self._encoded(public, target)
        return payload, self.apply_step(public, payload)

    @torch.no_grad()
    def apply_step(self, public: Tensor, payload: Buffer) -> Tensor:
        """Apply a payload from `encode_step` to `public`, and return the result as a new f32 tensor of the same shape.

        Raises:
            Malformed: See `decode`.
        """
        new = new_vector(len(public))
        self.decode(payload_tensor(payload), public, new)
        return new

    def select_blocks(self, payload: Tensor, length: int, selections: Sequence[Tensor]) -> Iterator[Tensor]:
        """Yield one payload for each selection, as if only its blocks had been encoded. Requires `block_bytes`.

        Args:
            payload: The encoding of `length` elements, 1-D uint8.
            length: A multiple of ALIGN.
            selections: Vectors of block indices, int64.

        Raises:
            Malformed: The payload has the wrong size.
        """
        _check_size(payload, self.most_bytes(length))
        sections = self._sections(payload, _blocks(length))
        for indices in selections:
            yield self._payload([section.index_select(0, indices) for section in sections])

    def merge_blocks(self, pieces: Sequence[tuple[Tensor, Tensor]], length: int) -> Tensor:
        """Combine (block indices, payload) pairs into one payload of `length` elements; inverts `select_blocks`."""
        blocks = _blocks(length)
        sections = [new_vector(blocks * size, torch.uint8).view(blocks, size) for size in self.block_bytes]
        for indices, payload in pieces:
            for section, rows in zip(sections, self._sections(payload, len(indices)), strict=True):
                section.numpy()[indices.numpy()] = rows.numpy()  # copies whole rows, unlike index_copy_
        return self._payload(sections)

    def _sections(self, payload: Tensor, blocks: int) -> list[Tensor]:
        """Split a payload into uint8 matrices of shapes [blocks, block_bytes[i]]."""
        parts = payload.split_with_sizes([blocks * size for size in self.block_bytes])
        return [part.view(blocks, size) for part, size in zip(parts, self.block_bytes, strict=True)]

    def _payload(self, sections: Sequence[Tensor]) -> Tensor:
        payload = new_vector(sum(section.numel() for section in sections), torch.uint8)
        return torch.cat([section.view(-1) for section in sections], out=payload)

    def _encoded(self, start: Tensor, end: Tensor) -> Tensor:
        _check_pair(start, end)
        payload = new_vector(self.most_bytes(len(start)), torch.uint8)
        return payload[: self.encode(start, end, payload)]


class F32(Codec):
    """Lossless codec. It sends the f32 values instead of their differences, so that the syncer can subtract in f64."""

    name = "f32"
    needs_anchor = True
    block_bytes = (4 * ALIGN,)

    def most_bytes(self, length: int) -> int:
        return 4 * length

    def encode(self, start: Tensor, end: Tensor, payload: Tensor) -> int:
        del start
        _copy_finite(end, payload.view(torch.float32))
        return len(payload)

    def decode(self, payload: Tensor, start: Tensor | None, out: Tensor) -> None:
        del start
        _check_size(payload, self.most_bytes(len(out)))
        _copy_finite(payload.view(torch.float32), out)

    def encode_delta(self, anchor: Tensor, theta: Tensor) -> Tensor:
        return super().encode_delta(theta, anchor)

    @torch.no_grad()
    def decode_delta(self, anchor: Tensor, payload: Buffer) -> Tensor:
        delta = torch.empty_like(anchor, dtype=torch.float64)
        self.decode(payload_tensor(payload), None, delta)
        for part in slabs(delta):
            torch.sub(anchor[part], delta[part], out=delta[part])
        return delta


class BF16(Codec):
    """Sends differences, each rounded to the nearest bf16."""

    name = "bf16"
    block_bytes = (2 * ALIGN,)

    def most_bytes(self, length: int) -> int:
        return 2 * length

    def encode(self, start: Tensor, end: Tensor, payload: Tensor) -> int:
        values = payload.view(torch.bfloat16)
        for part in slabs(values):
            values[part] = end[part] - start[part]
            check_finite(values[part])
        return len(payload)

    def decode(self, payload: Tensor, start: Tensor | None, out: Tensor) -> None:
        _check_size(payload, self.most_bytes(len(out)))
        values = payload.view(torch.bfloat16)
        for part in slabs(out):
            out[part] = values[part]
            check_finite(out[part] if start is None else out[part].add_(start[part]))


class BlockQuantized(Codec):
    """Sends differences as codes from -levels to levels, with one scale per block of ALIGN elements."""

    def __init__(self, name: str, levels: int) -> None:
        self.name = name
        self.levels = levels
        self.block_bytes = (2, ALIGN)
        self._packed = levels < 8
        """Whether each byte holds two codes."""

    def most_bytes(self, length: int) -> int:
        blocks = _blocks(length)
        return blocks * 2 + ((blocks + 1) // 2 if self._packed else blocks) * ALIGN

    def encode(self, start: Tensor, end: Tensor, payload: Tensor) -> int:
        room = torch.empty_like(end[:BAND])
        for part, scales, codes, high in self._block_runs(payload, len(end), BAND):
            values = room[: part.stop - part.start]
            found = self._subtract(start[part], end[part], values)
            scales.copy_(found)
            inverse = inverse_scales(found).unsqueeze(1)
            for slab in slabs(values):
                own = inverse[slab.start // ALIGN : slab.stop // ALIGN]
                new = block_codes(values[slab].view(-1, ALIGN), own).view(-1)
                if high:
                    codes[slab].add_(new, alpha=16)
                elif self._packed:
                    torch.bitwise_and(new, 15, out=codes[slab])
                else:
                    codes[slab] = new
        return len(payload)

    def decode(self, payload: Tensor, start: Tensor | None, out: Tensor) -> None:
        _check_size(payload, self.most_bytes(len(out)))
        _check_scales(payload[: len(out) // ALIGN * 2].view(torch.int16))
        for part, scales, codes, high in self._block_runs(payload, len(out), SLAB):
            if self._packed:
                codes = codes >> 4 if high else (codes << 4).bitwise_right_shift_(4)  # noqa: PLW2901
            if int(codes.amin()) < -self.levels:
                raise Malformed("code", f"a code below -{self.levels} in a payload of codec {self.name}")
            out[part].copy_(codes).view(-1, ALIGN).mul_(scales.unsqueeze(1))
            if start is not None:
                check_finite(out[part].add_(start[part]))

    def _block_runs(self, payload: Tensor, length: int, size: int) -> Iterator[tuple[slice, Tensor, Tensor, bool]]:
        """Split a payload into runs of blocks with contiguous codes, at most `size` elements each.

        Yields each run's slice of the flat vector, its scales (a bf16 view), its codes (an int8 view), and whether the
        codes are high nibbles. Runs of low nibbles come first.
        """
        blocks = length // ALIGN
        middle = (blocks + 1) // 2 * ALIGN if self._packed else length
        scales, codes = payload[: blocks * 2].view(torch.bfloat16), payload[blocks * 2 :].view(torch.int8)
        for first, last in ((0, middle), (middle, length)):
            for part in _slices(first, last, size):
                own = scales[part.start // ALIGN : part.stop // ALIGN]
                yield part, own, codes[part.start - first : part.stop - first], first > 0

    def _subtract(self, start: Tensor, end: Tensor, out: Tensor) -> Tensor:
        """Write end - start to `out` and return the block scales. Raise Malformed if a value is non-finite."""
        tops = end.new_empty(len(end) // ALIGN)
        sizes = torch.empty_like(end[:SLAB])
        for part in slabs(out):
            difference = torch.sub(end[part], start[part], out=out[part])
            magnitudes = torch.abs(difference, out=sizes[: len(difference)]).view(-1, ALIGN)
            torch.amax(magnitudes, 1, out=tops[part.start // ALIGN : part.stop // ALIGN])
        scales = block_scales(tops, self.levels)
        if not float(scales.amax()) < torch.inf:
            raise Malformed("nonfinite", "a value is NaN, infinite, or too large to encode")
        return scales


class Int4(BlockQuantized):
    """The 4-bit codec, with codes from -7 to 7. On a CPU, it uses the fused kernels once they are loaded."""

    def __init__(self) -> None:
        super().__init__("int4", 7)

    def encode(self, start: Tensor, end: Tensor, payload: Tensor) -> int:
        int4 = kernels.int4
        if int4 is None:
            return super().encode(start, end, payload)
        self._check_lengths(payload, start, end)
        int4.check(int4.encode(start.numpy(), end.numpy(), payload.numpy()))
        return len(payload)

    def decode(self, payload: Tensor, start: Tensor | None, out: Tensor) -> None:
        int4 = kernels.int4
        if int4 is None:
            super().decode(payload, start, out)
            return
        _check_size(payload, self.most_bytes(len(out)))
        if start is None:
            start = out[:0]
        else:
            self._check_lengths(payload, start, out)
        int4.check(int4.decode(payload.numpy(), start.numpy(), out.numpy()))

    def _sections(self, payload: Tensor, blocks: int) -> list[Tensor]:
        """Split a payload into per-block scales and codes, unpacked to a byte each, since two blocks share bytes."""
        packed = payload[2 * blocks :]
        codes = new_vector(blocks * ALIGN, torch.uint8)
        torch.bitwise_and(packed, 15, out=codes[: len(packed)])
        np.right_shift(packed[: len(codes) - len(packed)].numpy(), 4, out=codes[len(packed) :].numpy())
        return [payload[: 2 * blocks].view(blocks, 2), codes.view(blocks, ALIGN)]

    def _payload(self, sections: Sequence[Tensor]) -> Tensor:
        scales, codes = sections  # both are copies, which may be overwritten
        low, high = codes.tensor_split(2)
        low[: len(high)].add_(high, alpha=16)
        return super()._payload([scales, low])

    def _check_lengths(self, payload: Tensor, start: Tensor, end: Tensor) -> None:
        """Raise ValueError unless the lengths match, because the kernels do not check bounds."""
        if len(start) != len(end) or len(payload) != self.most_bytes(len(end)):
            raise ValueError(f"{len(payload)} bytes for vectors of {len(start)} and {len(end)} elements")


CODECS: dict[str, Codec] = {codec.name: codec for codec in (F32(), BF16(), BlockQuantized("int8", 127), Int4())}
"""All codecs by name. The names are also listed in `CODEC_NAMES`."""


def register(codec: Codec) -> None:
    """Register a codec, so that this process accepts its name in settings, messages and options."""
    CODECS[codec.name] = codec
    if codec.name not in CODEC_NAMES:
        CODEC_NAMES.append(codec.name)


def slabs(vector: Tensor) -> Iterator[slice]:
    """Yield slices that cover a flat vector. An operation on one slice stays in the cache and the calling thread."""
    return _slices(0, len(vector), SLAB)


# --- quantizing ------------------------------------------------------------------------------------------------------
def block_scales(tops: Tensor, levels: int) -> Tensor:
    """Return the scales of blocks whose largest magnitudes are `tops` (f32, any shape), rounded up to bf16 values.

    The result is f32: 0 for a block encoded as zero, and infinity for one that is non-finite or reaches SCALE_LIMIT.
    """
    exact = (tops.double() * (1 / levels)).float()  # f64, so that a block made of codes * scale has that scale again
    raised = ((exact.view(torch.int32) + 0xFFFF) & -0x10000).view(torch.float32)
    scales = torch.where(exact < SMALLEST_SCALE, 0.0, raised)
    return torch.where(exact < SCALE_LIMIT, scales, torch.inf)  # NaN gives infinity, too


def block_codes(blocks: Tensor, inverse: Tensor) -> Tensor:
    """Quantize an f32 matrix with one block per row to int8 codes, rounding ties to even.

    `inverse` is a column of 1 / scale. `blocks` is overwritten.
    """
    blocks.mul_(inverse)
    blocks.add_(_ROUNDER).sub_(_ROUNDER)  # equals round_(), which would start a pool of threads
    return blocks.to(torch.int8)


def inverse_scales(scales: Tensor) -> Tensor:
    """Return 1 / scale as f32, computed in f64; 0 for a scale of 0."""
    return torch.where(scales > 0, scales.double().reciprocal().float(), 0.0)


def _blocks(length: int) -> int:
    if length < 0 or length % ALIGN:
        raise ValueError(f"a flat vector has a multiple of {ALIGN} elements, not {length}")
    return length // ALIGN


def _slices(first: int, last: int, size: int) -> Iterator[slice]:
    for start in range(first, last, size):
        yield slice(start, min(start + size, last))


# --- checks ----------------------------------------------------------------------------------------------------------
def payload_tensor(payload: Buffer) -> Tensor:
    """Return a payload as a 1-D uint8 tensor. Read-only memory is copied, because torch rejects it."""
    if not isinstance(payload, Tensor):
        view = memoryview(payload).cast("B")
        if not view:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        payload = torch.frombuffer(bytearray(view) if view.readonly else view, dtype=torch.uint8)
    return payload


def _check_size(payload: Tensor, expected: int) -> None:
    if len(payload) != expected:
        raise Malformed("size", f"{len(payload)} bytes instead of {expected}")


def _check_scales(bits: Tensor) -> None:
    """Raise Malformed unless each scale is zero or in [SMALLEST_SCALE, SCALE_LIMIT)."""
    for part in slabs(bits):
        some = bits[part]
        least, most = torch.aminmax(some)
        if int(least) >= _SMALLEST_BITS and int(most) < _LIMIT_BITS:
            continue  # the usual case: no scale is zero
        fine = (some == 0) | ((some >= _SMALLEST_BITS) & (some < _LIMIT_BITS))
        if not fine.all():
            raise Malformed("scale", f"a block's scale is {some[~fine].view(torch.bfloat16)[0].item()}")


def check_finite(values: Tensor) -> None:
    """Raise Malformed ("nonfinite") if a value is NaN or infinite."""
    # Any non-finite value makes the sum non-finite; checking each value takes twenty times as long.
    if not math.isfinite(float(values.sum())) and not values.isfinite().all():
        raise Malformed("nonfinite", "a value is NaN, infinite, or too large to encode")


def _copy_finite(source: Tensor, target: Tensor) -> None:
    for part in slabs(source):
        check_finite(target[part].copy_(source[part]))


def _check_pair(first: Tensor, second: Tensor) -> None:
    for vector in (first, second):
        if vector.dtype != torch.float32 or vector.ndim != 1 or not vector.is_contiguous():
            raise ValueError(f"expected a flat contiguous f32 vector, not {vector.dtype} {list(vector.shape)}")
    if len(first) != len(second):
        raise ValueError(f"vectors of {len(first)} and {len(second)} elements have different lengths")
