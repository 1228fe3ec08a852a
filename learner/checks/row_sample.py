"""Fingerprints a few rows of a dataset, so that the syncer can tell whether the learners hold the same rows.

Each column of a row becomes one number. Whatever may differ between correct copies of a dataset is left out or
tolerated: random augmentation, file paths, dates and rounding. syncer/protocol/row_check.py compares the results.
"""

from __future__ import annotations

import fcntl
import os
import random
import re
import warnings
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from itertools import groupby, islice
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset

from ...common.log import get_logger
from ...common.net.messages import SAMPLED_COLUMNS, SAMPLED_ROWS, RowSample
from ...common.printable import printable

log = get_logger("learner")

MAX_ELEMENTS = 2**14
"""Approximate limit on the elements of an array that count toward its fingerprint."""
PREAMBLE_TOKENS = 64
MIN_TOKENS = 16
"""A fingerprint omits the first PREAMBLE_TOKENS of a sequence, but always covers its last MIN_TOKENS."""
_PATH = re.compile(r"(/|~/|\.+/|[A-Za-z]:\\).*|.*[/\\].*\.\w{1,5}")
"""One line that starts or ends like a path, which may contain spaces."""
ROW_SECONDS = 10.0
"""How long a worker process may take to read one row, before the check is skipped."""


def sample_rows(dataset: Any, loader: Any = None) -> RowSample | None:
    """Return the fingerprints of a map-style dataset, or None if its rows cannot be read or have nothing to compare.

    Args:
        dataset: The training set.
        loader: The DataLoader that reads it, if that is known.
    """
    if isinstance(dataset, range):
        return None
    try:
        is_stored = _is_stored(dataset)
        generator = random.Random(0)  # evenly spaced rows could all fall on one class
        indices = [int(generator.random() * len(dataset)) for _ in range(SAMPLED_ROWS)]
        # Many datasets open their files at the first read, and break if workers are forked after that.
        needs_worker = not is_stored and getattr(loader, "num_workers", 1) > 0
        if needs_worker:
            rows = _read_in_worker(dataset, 2 * indices, getattr(loader, "worker_init_fn", None))
        else:
            rows = [_fingerprints(dataset[index]) for index in 2 * indices]
    except Exception as error:  # noqa: BLE001 - the user's code may need its own loader, and must still train
        message = f"the rows are not compared with those of other learners, because reading one failed: {error!r:.200}"
        log.info("rows_not_compared", message=message)
        return None
    columns: list[tuple[str, tuple[float | None, ...]]] = []
    if type(dataset) is Subset:  # this reveals an unseeded random_split() even if every column is augmented
        columns.append(("the subset's indices", tuple(_fingerprint(dataset.indices[index]) for index in indices)))
    if isinstance(sampler := getattr(loader, "sampler", None), SubsetRandomSampler) and len(sampler):
        chosen = (sampler.indices[index % len(sampler)] for index in indices)  # the other common way to split a dataset
        columns.append(("the sampler's indices", tuple(map(_fingerprint, chosen))))
    for name in sorted({name for row in rows for name in row}):
        values = tuple(row.get(name) for row in rows)
        is_repeatable = values[:SAMPLED_ROWS] == values[SAMPLED_ROWS:]  # otherwise it is randomly augmented
        if is_repeatable:
            columns.append((printable(name)[:64], values[:SAMPLED_ROWS]))
    return RowSample(len(dataset), is_stored, tuple(columns[:SAMPLED_COLUMNS])) if columns else None


def _is_stored(dataset: Any) -> bool:
    """Whether indexing the dataset only looks up a row, and runs none of the user's code."""
    kind = type(dataset)
    if kind is Subset:
        return _is_stored(dataset.dataset)
    if kind.__module__ == "datasets.arrow_dataset":
        return bool(dataset.format["type"] != "custom")
    return kind in (list, tuple, Tensor, np.ndarray, TensorDataset)


def _read_in_worker(dataset: Any, indices: list[int], worker_init_fn: Any) -> list[dict[str, float]]:
    def start_worker(worker_id: int) -> None:
        _reopen_files()
        if worker_init_fn is not None:
            worker_init_fn(worker_id)

    loader = DataLoader(
        dataset,
        batch_size=None,
        sampler=indices,
        collate_fn=_fingerprints,
        num_workers=1,
        worker_init_fn=start_worker,
        timeout=ROW_SECONDS,
        multiprocessing_context="fork",  # other methods would run a script without a main guard again
        generator=torch.Generator(),  # leaves the script's random numbers as they are
    )
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about a fork with threads, which the timeout covers
        return list(loader)


def _reopen_files() -> None:
    """Give a forked process its own file offsets, so that its reads do not move those of the training process."""
    for link in list(Path("/proc/self/fd").iterdir()):
        descriptor = int(link.name)
        if link.is_file() and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            with link.open("rb", buffering=0) as own:
                own.seek(os.lseek(descriptor, 0, os.SEEK_CUR))
                os.dup2(own.fileno(), descriptor)


def row_checksum(row: Any) -> int:
    """Return a checksum of a stream's row. Paths and other objects count only if the row has nothing else."""
    encoded = {name: zlib.crc32(value) for name, value in _columns(row, "row") if isinstance(value, bytes)}
    return zlib.crc32(repr((_fingerprints(row) | encoded) or row).encode())


def row_fingerprint(row: Any) -> float:
    """Return one number for a row, which rounding errors in its values change only slightly."""
    encoded = [_checksum(value) for _, value in _columns(row, "row") if isinstance(value, bytes)]
    return sum(_fingerprints(row).values()) + sum(encoded[:SAMPLED_COLUMNS])


def _fingerprints(row: Any) -> dict[str, float]:
    columns = islice(_columns(row, "row"), 4 * SAMPLED_COLUMNS)
    return {name: number for name, value in columns if (number := _fingerprint(value)) is not None}


def _columns(value: Any, name: str) -> Iterator[tuple[str, Any]]:
    """Yield the leaves of a nested row, with names such as `row[0]` and `row.labels`. A list of numbers is a leaf."""
    if is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield from islice(_columns(value[key], f"{name}.{key}"), SAMPLED_COLUMNS // 4)
    elif isinstance(value, tuple) or (isinstance(value, list) and not all(isinstance(each, Real) for each in value)):
        for index, each in enumerate(value):
            yield from islice(_columns(each, f"{name}[{index}]"), SAMPLED_COLUMNS // 4)
    else:
        yield name, value


def _fingerprint(value: Any) -> float | None:
    """Return a checksum of text or integers, a number that varies smoothly for floats or pixels, or else None."""
    if isinstance(value, str):
        if _PATH.fullmatch(value[:1000]):
            return None
        words = [word for word in value.split() if "/" not in word and "\\" not in word]
        return _checksum(" ".join(_without_preamble(words)).encode(errors="replace")) if words else None
    if isinstance(value, Tensor):
        if value.layout != torch.strided:
            return None
        value = value.detach().cpu()
        value = (value.float() if value.is_floating_point() else value).numpy()
    if not (isinstance(value, Real | list) or hasattr(value, "__array_interface__")):
        return None
    array = np.asarray(value).reshape(-1)
    array = array[:: array.size // MAX_ELEMENTS | 1]
    # Image and audio decoders round differently, too.
    is_rounded = array.dtype.kind == "f" or (array.dtype in (np.uint8, np.int16) and array.size > 1)
    if is_rounded:
        array = np.nan_to_num(array.astype(np.float64)).clip(-1e30, 1e30)
        if array.size == 1:
            return round(float(np.arcsinh(array[0])), 3)
        # A random projection: about 1 apart for unrelated arrays, and 0.01 apart for a relative error of 1%.
        signs = np.random.RandomState(0).choice([-1.0, 1.0], array.size)
        return round(float((signs * array).sum() / (np.sqrt(np.square(array).sum()) + 1e-3)), 3)
    if array.dtype.kind not in "biu":
        return None
    runs = [(int(value), len(list(run))) for value, run in groupby(array.tolist())]  # so padding counts as one token
    return _checksum(repr((array.size, _without_preamble(runs))).encode())


def _without_preamble(tokens: list[Any]) -> list[Any]:
    """Drop the first tokens or words of a text, because some chat templates begin with today's date."""
    return max(tokens[PREAMBLE_TOKENS:], tokens[-MIN_TOKENS:], key=len)


def _checksum(content: bytes) -> float:
    return float(zlib.crc32(content) % 2**16)
