"""Fused kernels of codec int4, compiled by numba: one pass over memory, without the GIL.

Each kernel gives the same bits as the torch code that it replaces, which is its reference: in codec.py for
`encode` and `decode`, in syncer/model/outer_optimizer.py for `nesterov_step`, in syncer/model/aggregate.py for the
others. So none of them reorders sums or contracts a product and a sum into one operation.

Payloads are uint8 vectors as codec.py describes them; a vector has `blocks` blocks of ALIGN elements. No kernel checks
bounds: callers check all lengths.
"""

# ruff: noqa: ANN001, ANN201, ANN202, PLR0917 numba takes the types from the signatures
# mypy: disallow-untyped-defs=False, disallow-untyped-calls=False, disallow-untyped-decorators=False

from __future__ import annotations

from typing import Any

import numpy as np
from numba import carray, njit, types  # type: ignore[attr-defined]
from numba.extending import intrinsic

from ..errors import Malformed

BLOCK = 128
LEVELS = 7
SMALLEST = np.float32(2.0**-100)
LIMIT = np.float32(2.0**120)
SMALLEST_BITS = 0x0D80
LIMIT_BITS = 0x7B80
ROUNDER = np.float32(1.5 * 2.0**23)
MAGNITUDE = np.int32(0x7FFFFFFF)
INFINITY = np.int32(0x7F800000)

FINE, NOT_FINITE, BAD_SCALE, BAD_CODE = range(4)


def check(result: int) -> None:
    """Raise Malformed if a kernel's result code reports a non-finite value, or an invalid scale or code."""
    if result == NOT_FINITE:
        raise Malformed("nonfinite", "a value is NaN, infinite, or too large to encode")
    if result == BAD_SCALE:
        raise Malformed("scale", "a block's scale is not one that the codec writes")
    if result == BAD_CODE:
        raise Malformed("code", f"a code below -{LEVELS} in a payload of codec int4")


def _can_cache() -> bool:
    """Return whether numba has a writable cache folder. Without one, `cache=True` raises an error."""
    try:
        njit(cache=True)(_can_cache)
    except RuntimeError:
        return False
    return True


def kernel(*signature: str) -> Any:
    """Return a decorator that compiles a function with numba immediately, or loads it from numba's cache."""
    return njit(list(signature), nogil=True, error_model="numpy", cache=_can_cache())


helper = njit(nogil=True, error_model="numpy", forceinline=True)


@intrinsic
def _pointer(_, address):
    """Cast an integer address to a void pointer. numba supplies the first argument."""

    def code(context, builder, signature, arguments):
        return builder.inttoptr(arguments[0], context.get_value_type(signature.return_type))

    return types.voidptr(address), code


@helper
def _vector_at(address, length, dtype):
    return carray(_pointer(address), (length,), dtype)  # type: ignore[call-arg]


@helper
def _top(bits):
    """Return the largest magnitude in one block. Input and result are f32 bit patterns, so NaN and inf rank highest."""
    top = np.int32(0)
    for i in range(BLOCK):
        top = max(top, np.int32(bits[i] & MAGNITUDE))
    return top


@helper
def _float(number):
    """Convert a bf16 bit pattern to an f32 value."""
    return np.int32(np.int32(number) << 16).view(np.float32)


@helper
def _quantize(start, end, block, scales, values, bits):
    """Quantize one block of `end - start`: write its scale to scales[block], and its codes plus ROUNDER to `values`.

    start, end: the elements of this block alone. bits: a view of `values`. Returns FINE or NOT_FINITE.
    """
    for i in range(BLOCK):
        values[i] = end[i] - start[i]
    exact = np.float32(np.float64(np.int32(_top(bits)).view(np.float32)) * (1 / LEVELS))
    if not exact < LIMIT:
        return NOT_FINITE
    if exact < SMALLEST:
        scales[block] = 0
        inverse = np.float32(0)
    else:
        number = np.int32(exact.view(np.int32) + np.int32(0xFFFF)) >> 16
        scales[block] = np.uint16(number)
        inverse = np.float32(1 / np.float64(_float(number)))
    for i in range(BLOCK):
        values[i] = values[i] * inverse + ROUNDER
    return FINE


@helper
def _pack(low_bits, high_bits, out):
    """Pack two blocks' 4-bit codes into the low and high nibbles of `out`, given the f32 bits of code + ROUNDER."""
    for i in range(BLOCK):
        out[i] = np.uint8((low_bits[i] & 15) | ((high_bits[i] & 15) << 4))


@helper
def _part(vector, block):
    """Return a view of one block of `vector`. Unlike a slice, it avoids numba's costly reference counting."""
    return _vector_at(vector.ctypes.data + np.uint64(block * BLOCK * vector.itemsize), BLOCK, vector.dtype)


@helper
def _scale(number):
    """Decode a block's scale from its bf16 bit pattern. Return -1 if it is not a valid scale."""
    if number != 0 and not SMALLEST_BITS <= number < LIMIT_BITS:
        return np.float32(-1)
    return _float(number)


@helper
def _unpack(codes, block, middle, out):
    """Unpack one block's 4-bit codes into `out` as int8. Blocks from `middle` on are in the high nibbles."""
    if block < middle:
        packed = codes[block * BLOCK : (block + 1) * BLOCK]
        for i in range(BLOCK):
            out[i] = np.int8(packed[i] << 4) >> 4
    else:
        packed = codes[(block - middle) * BLOCK : (block - middle + 1) * BLOCK]
        for i in range(BLOCK):
            out[i] = np.int8(packed[i]) >> 4


@kernel("i8(f4[::1], f4[::1], u1[::1])")
def encode(start, end, payload):
    """Quantize `end - start` to int4 and write it to `payload`. Returns FINE or NOT_FINITE."""
    blocks = len(start) // BLOCK
    middle = (blocks + 1) // 2
    scales, codes = payload[: 2 * blocks].view(np.uint16), payload[2 * blocks :]
    low, high = np.zeros(BLOCK, np.float32), np.zeros(BLOCK, np.float32)
    low_bits, high_bits = low.view(np.int32), high.view(np.int32)
    for first in range(middle):
        result = _quantize(_part(start, first), _part(end, first), first, scales, low, low_bits)
        second = first + middle
        if second < blocks:
            result |= _quantize(_part(start, second), _part(end, second), second, scales, high, high_bits)
        else:
            high[:] = 0
        if result != FINE:
            return result
        _pack(low_bits, high_bits, _part(codes, first))
    return FINE


@helper
def _advance(delta, old_velocity, momentum, velocity):
    """Write one block's new momentum to `velocity`, and overwrite `delta` with the Nesterov step's direction."""
    for i in range(BLOCK):
        velocity[i] = old_velocity[i] * momentum + delta[i]
    for i in range(BLOCK):
        delta[i] = velocity[i] * momentum + delta[i]


@helper
def _step(block, public, residual, delta, lr, scales, values, target, new, tops):
    """Apply and quantize the outer step for one block of `nesterov_step`. `values` receives its codes plus ROUNDER."""
    a = _part(public, block)
    e = _part(residual, block)
    d = _part(delta, block)
    out = _part(new, block)
    for i in range(BLOCK):
        target[i] = a[i] + e[i] - d[i] * lr
    if _quantize(a, target, block, scales, values, values.view(np.int32)) != FINE:
        return NOT_FINITE
    scale = _scale(scales[block])
    for i in range(BLOCK):
        out[i] = a[i] + (values[i] - ROUNDER) * scale
    for i in range(BLOCK):
        d[i] = target[i] - out[i]
    tops[block] = max(_top(target.view(np.int32)), _top(out.view(np.int32)))
    return FINE


@kernel("i8(f4[::1], f4[::1], f4[::1], f4[::1], f4, f4, f4[::1], u1[::1], f4[::1], i4[::1], i8, i8)")
def nesterov_step(public, residual, delta, old_velocity, lr, momentum, velocity, payload, new, tops, begin, end):
    """Take a Nesterov outer step from `public + residual` to a target, and encode the update as int4.

    Both velocities are empty without momentum. `begin` and `end` count pairs of blocks, which share payload bytes.

    Writes the new velocity, the payload, the new public vector, the new residual in the place of `delta`, and for each
    block the largest magnitude of the target and of the new public values, as bits. Returns FINE or NOT_FINITE.
    """
    blocks = len(public) // BLOCK
    middle = (blocks + 1) // 2
    scales, codes = payload[: 2 * blocks].view(np.uint16), payload[2 * blocks :]
    low = np.zeros(BLOCK, np.float32)
    high = np.zeros(BLOCK, np.float32)
    target = np.empty(BLOCK, np.float32)
    for first in range(begin, end):
        second = first + middle
        if len(velocity):
            for block in range(first, blocks, middle):
                _advance(_part(delta, block), _part(old_velocity, block), momentum, _part(velocity, block))
        result = _step(first, public, residual, delta, lr, scales, low, target, new, tops)
        if second < blocks:
            result |= _step(second, public, residual, delta, lr, scales, high, target, new, tops)
        else:
            high[:] = 0
        if result != FINE:
            return result
        _pack(low.view(np.int32), high.view(np.int32), _part(codes, first))
    return FINE


@kernel("i8(u1[::1], f4[::1], f4[::1])")
def decode(payload, start, out):
    """Decode an int4 payload and write `start + difference` to `out`, which may alias `start`.

    An empty `start` counts as zero. Returns FINE, NOT_FINITE, BAD_SCALE or BAD_CODE.
    """
    blocks = len(out) // BLOCK
    middle = (blocks + 1) // 2
    scales, codes = payload[: 2 * blocks].view(np.uint16), payload[2 * blocks :]
    bits = out.view(np.int32)
    unpacked = np.empty(BLOCK, np.int8)
    lowest = np.int8(0)
    top = np.int32(0)
    zeros = np.zeros(BLOCK, np.float32)
    for block in range(blocks):
        scale = _scale(scales[block])
        if scale < 0:
            return BAD_SCALE
        _unpack(codes, block, middle, unpacked)
        before = zeros
        after = _part(out, block)
        magnitudes = _part(bits, block)
        if len(start):
            before = _part(start, block)
        for i in range(BLOCK):
            lowest = min(lowest, unpacked[i])
            after[i] = before[i] + np.float32(unpacked[i]) * scale
        for i in range(BLOCK):
            top = max(top, np.int32(magnitudes[i] & MAGNITUDE))
    if lowest < -LEVELS:
        return BAD_CODE
    return FINE if top < INFINITY else NOT_FINITE


@helper
def _payload_at(address, blocks):
    """Return views of the scales and the codes of the payload at this memory address."""
    middle = (blocks + 1) // 2
    return _vector_at(address, blocks, np.uint16), _vector_at(address + 2 * blocks, middle * BLOCK, np.uint8)


@kernel("i8(i8[::1], i8, i8[::1], f8[:, :, ::1])")
def inner_products(addresses, blocks, bounds, out):
    """Add the inner products of all pairs of payloads to `out`, [tensors, M, M]. addresses: of M payloads with
    `blocks` blocks each. Tensor t consists of the blocks from bounds[t] to bounds[t + 1]. Returns FINE, BAD_SCALE or
    BAD_CODE.
    """
    count = len(addresses)
    middle = (blocks + 1) // 2
    unpacked = np.empty(BLOCK, np.int8)
    codes = np.empty((count, BLOCK), np.int16)
    scales = np.empty(count)
    lowest = np.int8(0)
    for tensor in range(len(bounds) - 1):
        for block in range(bounds[tensor], bounds[tensor + 1]):
            for i in range(count):
                numbers, packed = _payload_at(addresses[i], blocks)
                scales[i] = _scale(numbers[block])
                if scales[i] < 0:
                    return BAD_SCALE
                _unpack(packed, block, middle, unpacked)
                for k in range(BLOCK):
                    lowest = min(lowest, unpacked[k])
                    codes[i, k] = unpacked[k]
                for j in range(i + 1):
                    total = np.int32(0)
                    first = codes[i]
                    second = codes[j]
                    for k in range(BLOCK):  # numba would multiply in int64
                        total = np.int32(total + np.int32(np.int32(first[k]) * np.int32(second[k])))
                    out[tensor, i, j] += scales[i] * scales[j] * total
        for i in range(count):
            for j in range(i):
                out[tensor, j, i] = out[tensor, i, j]
    return BAD_CODE if lowest < -LEVELS else FINE


@kernel("void(i8[::1], i8[::1], f8[:, ::1], f4[::1])")
def combine(addresses, bounds, factors, out):
    """Write the weighted sum of the M int4 payloads at `addresses` to `out`. `factors` has the shape [tensors, M]."""
    count = len(addresses)
    blocks = len(out) // BLOCK
    middle = (blocks + 1) // 2
    unpacked = np.empty(BLOCK, np.int8)
    total = np.empty(BLOCK)
    for tensor in range(len(bounds) - 1):
        for block in range(bounds[tensor], bounds[tensor + 1]):
            merged = _part(out, block)  # indexed from 0, or LLVM makes no vector code
            total[:] = -0.0  # changes no value that is added, not even -0.0
            for i in range(count):
                numbers, packed = _payload_at(addresses[i], blocks)
                scale = _scale(numbers[block])
                factor = factors[tensor, i]
                _unpack(packed, block, middle, unpacked)
                for k in range(BLOCK):
                    total[k] += np.float64(np.float32(unpacked[k]) * scale) * factor
            for k in range(BLOCK):
                merged[k] = total[k]
