"""Shards and Session.steps() without a run."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice
from typing import Any

import pytest
from decoupled_diloco import Job, SettingError, Shards, join
from torch import nn
from torch.utils.data import DataLoader, get_worker_info


def open_shard(index: int) -> range:
    return range(10 * index, 10 * index + 10)


def split_by_worker(index: int) -> Iterator[int]:
    """Like WebDataset, it gives each loader worker a part of its rows."""
    worker = get_worker_info()
    assert worker is not None
    yield from open_shard(index)[worker.id :: worker.num_workers]


def steps_alone(loader: Any, job: Job, max_passes: int | None = None) -> list[list[Any]]:
    steps = []
    with join(nn.Linear(1, 1), None, job=job, optional=True) as session:
        for micro_batches in session.steps(loader, max_passes=max_passes):
            steps.append(micro_batches)
            session.step(1)
        assert session.finished
    return steps


@pytest.fixture(autouse=True)
def _no_broker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("DILOCO_BROKER", raising=False)


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:This DataLoader will create")
def test_a_library_that_splits_by_worker_still_yields_whole_shards() -> None:
    loader = DataLoader(Shards(3, split_by_worker), batch_size=None, num_workers=2, multiprocessing_context="fork")
    assert sorted(loader) == list(range(30))


@pytest.mark.parametrize("shards", [2, 8])
def test_ranks_divide_few_or_many_shards(shards: int) -> None:
    dataset = Shards(shards, open_shard)
    rows: list[int] = []
    for rank in range(2):
        dataset.split = rank, 2
        rows += dataset
    assert sorted(rows) == list(range(10 * shards))


def test_endless_shards_take_turns() -> None:
    assert list(islice(Shards(2, lambda index: count(100 * index), endless=True), 4)) == [0, 100, 1, 101]


def test_steps_span_the_passes_of_a_stream_until_the_job_or_the_data_ends() -> None:
    job = Job(steps=4, accumulation=3)
    assert steps_alone(Shards(1, open_shard), job)[3] == [9, 0, 1]
    assert steps_alone(Shards(1, open_shard), job, max_passes=1)[3] == [9]
    assert steps_alone(iter(range(4)), job) == [[0, 1, 2], [3]]


def test_an_epoch_of_a_map_style_dataset_ends_with_a_short_step() -> None:
    dataset: Any = range(10)
    job = Job(epochs=2, dataset_size=10, batch_size=4, accumulation=2)
    assert list(map(len, steps_alone(DataLoader(dataset, 2), job))) == [2, 2, 1] * 2
    with pytest.raises(SettingError, match="epochs"):
        steps_alone(DataLoader(dataset, 2), job, max_passes=1)


def test_a_stream_continues_after_the_batches_of_a_checkpoint() -> None:
    assert steps_alone(Shards(2, open_shard), Job(steps=4, accumulation=2, start=0.5)) == [[4, 5], [6, 7]]


def test_missing_data_is_an_error() -> None:
    with pytest.raises(SettingError, match="data is on this machine"):
        Shards(0, open_shard)
    with pytest.raises(SettingError, match="no batches"):
        steps_alone(Shards(2, lambda _: ()), Job(steps=4))
