"""Hashes each row of a batch to 64 bits, with the same result on every machine.

When in doubt, rows count as distinct: a batch that cannot be split into rows is one row, and a batch with any part that
cannot be read is not counted. The run may then overlook repeats, but it does not invent them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from math import prod
from typing import Any, NamedTuple

import msgpack
import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from torch import Tensor

from ...common.tensors.device import CPU, Events, is_asynchronous, is_done, record_events
from ..model.tensors import own_part

WHOLE_ELEMENTS = 1024
SAMPLED_ELEMENTS = 256
"""Of an image or a vector with more than WHOLE_ELEMENTS, at most SAMPLED_ELEMENTS are read. Tokens are all read."""
MIN_CHANGES = 16
"""A sample whose value changes less often than this is mostly background, and does not identify its row."""
PENDING_BATCHES = 512
"""While this many batches wait for the next step or for their device, further ones are not counted."""
_MASK = "attention_mask"
_BASE = 0x9E3779B97F4A7C15
_INVERSE = pow(_BASE, -1, 2**64)
_COLUMN_FACTOR = np.uint64(0xD1342543DE82EF95)
_UNREADABLE = (TypeError, ValueError, OverflowError, RuntimeError)

Hashes = NDArray[np.uint64]
Array = Tensor | NDArray[Any]


class _Column(NamedTuple):
    """One array of a batch, or a sample of it, with the rows in its first dimension."""

    name: str
    values: Array
    is_sampled: bool


class RowHasher:
    """Hashes batches on the host at once, and those on a device after a copy has arrived. Never waits for a device."""

    def __init__(self) -> None:
        self._hashes: list[Hashes] = []
        self._pending: deque[tuple[Events, list[_Column]]] = deque()

    def add(self, batch: object) -> None:
        """Read a batch, which the caller may then overwrite. A batch that cannot be read is ignored."""
        if len(self._hashes) + len(self._pending) >= PENDING_BATCHES:
            return
        with suppress(*_UNREADABLE):
            columns = _columns(list(_arrays(batch, "")))
            devices = {each.values.device for each in columns if isinstance(each.values, Tensor)}
            if devices <= {CPU}:
                self._hashes.append(_hash_rows(columns))
            else:
                copies = [each._replace(values=_copy(each.values)) for each in columns]
                self._pending.append((record_events(devices), copies))

    def take(self) -> Hashes:
        """Return a hash for each row that has reached the host since the last call."""
        while self._pending and is_done(self._pending[0][0]):
            _, columns = self._pending.popleft()
            with suppress(*_UNREADABLE):
                self._hashes.append(_hash_rows(columns))
        hashes = self._hashes
        self._hashes = []
        return _mix(np.concatenate(hashes)) if hashes else np.empty(0, np.uint64)


def _arrays(value: object, name: str) -> Iterator[tuple[str, Array]]:
    """Yield each array in a batch, with its key. Plain values become arrays of hashes. Raises TypeError for others."""
    if isinstance(value, Tensor):
        tensor = own_part(value)
        if tensor.is_nested or tensor.layout != torch.strided or tensor.is_meta:
            raise TypeError("not a dense tensor")
        is_numpy_ready = tensor.is_cpu and tensor.dtype != torch.bfloat16
        yield name, tensor.numpy() if is_numpy_ready else tensor  # numpy's small operations are faster
    elif isinstance(value, np.ndarray | np.generic):
        if value.dtype.kind in "biuf":
            yield name, np.asarray(value)
        else:
            yield from _arrays(value.tolist(), name)
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from _arrays(value[key], str(key))
    elif isinstance(value, list | tuple):
        try:
            hashes = np.array([_hash_plain(row) for row in value], np.uint64)
        except TypeError:  # it holds arrays, so its items are columns, as in (inputs, targets)
            for item in value:
                yield from _arrays(item, name)
        else:
            are_numbers = all(isinstance(row, int | float) for row in value)
            yield name, hashes if are_numbers else hashes[:, None]
    elif value is not None:
        yield name, np.array(_hash_plain(value), np.uint64)


def _hash_plain(value: object) -> int:
    return int.from_bytes(blake3(msgpack.packb(value)).digest(8), "little")


def _columns(arrays: list[tuple[str, Array]]) -> list[_Column]:
    """Return the arrays that have rows. If their lengths differ, as in a batch of graphs, the batch is one row."""
    with_rows = [(name, array) for name, array in arrays if array.ndim]
    if len({array.shape[0] for _, array in with_rows}) != 1:
        with_rows = [(name, array[None]) for name, array in arrays]
    mask_shape = next((array.shape for name, array in with_rows if name == _MASK), None)
    columns = []
    for name, array in with_rows:
        is_float = array.is_floating_point() if isinstance(array, Tensor) else array.dtype.kind == "f"
        is_sequence = array.ndim == 2 and (not is_float or array.shape == mask_shape)
        is_sampled = not is_sequence and prod(array.shape[1:]) > WHOLE_ELEMENTS
        columns.append(_Column(name, _sample(array) if is_sampled else array, is_sampled))
    return columns


def _sample(array: Array) -> Array:
    """Return a view of an even grid in each row. The grid does not depend on the batch's size or memory layout."""
    while prod(array.shape[1:]) > SAMPLED_ELEMENTS:
        longest = max(range(1, array.ndim), key=array.shape.__getitem__)
        array = array[(slice(None),) * longest + (slice(1, None, 2),)]
    return array


def _copy(array: Array) -> Array:
    if not isinstance(array, Tensor):
        return np.array(array)
    if not is_asynchronous(array.device):
        return array.clone()  # it is read in step(), which has waited for such a device anyway
    host = torch.empty(array.shape, dtype=array.dtype, device="cpu", pin_memory=True)
    return host.copy_(array, non_blocking=True)


def _as_numpy(array: Array) -> NDArray[Any]:
    if not isinstance(array, Tensor):
        return array
    host = array.cpu()
    return (host.float() if host.dtype == torch.bfloat16 else host).numpy()


def _hash_rows(columns: list[_Column]) -> Hashes:
    arrays = [_as_numpy(each.values) for each in columns]
    if not arrays:
        return np.empty(0, np.uint64)
    # Bare numbers that recur are the tokens of one sequence, rather than the indices of rows.
    if all(array.ndim == 1 and len(np.unique(array)) < len(array) for array in arrays):
        arrays = [array[None] for array in arrays]
    masks = [array != 0 for column, array in zip(columns, arrays, strict=True) if column.name == _MASK]
    has_padding = bool(masks) and masks[0].ndim == 2 and not masks[0].all()
    mask = masks[0].astype(np.uint64) if has_padding else None

    hashes = np.full(len(arrays[0]), _BASE, np.uint64)
    are_varied = []
    for column, array in zip(columns, arrays, strict=True):
        words = _words(array)
        is_padded = mask is not None and array.shape == mask.shape
        hashes = hashes * _COLUMN_FACTOR + _weighted_sums(words, mask if is_padded else None)
        if column.is_sampled:
            are_varied.append((words[:, 1:] != words[:, :-1]).sum(axis=1) >= MIN_CHANGES)
    return hashes[np.any(are_varied, axis=0)] if are_varied else hashes


def _words(array: NDArray[Any]) -> Hashes:
    """Return one word for each element, in one line for each row. Integers of all widths give the same words."""
    array = array.reshape(len(array), -1)
    if array.dtype.kind != "f":
        return array.astype(np.int64, casting="same_kind", copy=False).view(np.uint64)
    words: Hashes = array.view(f"u{array.itemsize}").astype(np.uint64)
    if array.itemsize == 8:
        words ^= words >> np.uint64(32)  # round numbers differ only in their top bits, which products would drop
    return words


def _weighted_sums(words: Hashes, mask: Hashes | None) -> Hashes:
    """Return each row's sum of word[i] * BASE^i modulo 2^64, where i counts from its first word that is not padding."""
    length = words.shape[1]
    weights = _powers(_BASE, length.bit_length())[:length]
    sums: Hashes
    if mask is None:
        sums = np.einsum("rw,w->r", words, weights)
        return sums
    inverses = _powers(_INVERSE, length.bit_length())
    sums = np.einsum("rw,rw,w->r", words, mask, weights)
    sums *= inverses[mask.argmax(axis=1)]
    return sums


@cache
def _powers(base: int, bits: int) -> Hashes:
    """Return the first 2^bits powers of `base`, starting with 1."""
    factors = np.full(2**bits, base, np.uint64)
    factors[0] = 1
    return np.cumprod(factors, dtype=np.uint64)


def _mix(hashes: Hashes) -> Hashes:
    """Apply the finalizer of SplitMix64, so that the smallest hashes are a random sample of the rows."""
    hashes = (hashes ^ (hashes >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    hashes = (hashes ^ (hashes >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    hashes ^= hashes >> np.uint64(31)
    return hashes
