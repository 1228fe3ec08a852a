"""Which differences between two learners' datasets are refused, reported or ignored."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from decoupled_diloco.learner.checks.row_sample import sample_rows
from decoupled_diloco.syncer.protocol.row_check import RowCheck
from decoupled_diloco.syncer.rounds.membership import Member, Membership
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler, TensorDataset, random_split

ROWS = 200
_generator = torch.Generator().manual_seed(0)
IDS, LABELS = torch.randint(500, [ROWS, 8], generator=_generator), torch.arange(ROWS) % 4
FLOATS = torch.randn(ROWS, 64, generator=_generator)
PIXELS = np.random.default_rng(0).integers(1, 254, (ROWS, 16, 16, 3), dtype=np.uint8)


class Computed(Dataset[Any]):
    def __init__(self, row: Callable[[int], Any]) -> None:
        self.row = row

    def __len__(self) -> int:
        return ROWS

    def __getitem__(self, index: int) -> Any:
        return self.row(index)


def stored(row: Callable[[int], Any]) -> list[Any]:
    return [row(index) for index in range(ROWS)]


def split(dataset: Any, seed: int) -> Any:
    """Return a random permutation of the rows that, unlike a Subset, does not expose its indices."""
    indices = random.Random(seed).sample(range(ROWS), ROWS)
    return (Computed if isinstance(dataset, Computed) else stored)(lambda index: dataset[indices[index]])


def refusals(dataset: Callable[[int], Any], names: tuple[str, str] = ("a", "b"), *, epochs: bool = True) -> Any:
    """Return the refused names if learner n holds `dataset(n)`: [] for a warning, and None without a difference."""
    check, members = RowCheck(), Membership()
    for number, name in enumerate(names):
        member = members.by_name[name] = Member(name, number + 1, joined_at=0.0, heard_at=0.0)
        sample = sample_rows(dataset(number), SimpleNamespace(num_workers=0))
        assert sample is not None
        difference = check.check(member, sample, members, shares_job=epochs)
    return difference and [each.name for each in difference.refused]


HARMLESS: dict[str, Callable[[int], Any]] = {
    "a seeded split": lambda _: split(TensorDataset(IDS, LABELS), 0),
    "noise": lambda _: Computed(lambda i: (FLOATS[i] + torch.randn(64), LABELS[i])),
    "a private generator": lambda _: Computed(lambda i: (random.SystemRandom().sample(range(50), 8), LABELS[i])),
    "paths": lambda n: stored(lambda i: {"file": (f"{i}.png", f"/my data/{i}.png")[n], "dir": f"C:\\{n}", "y": i}),
    "a date in the template": lambda n: stored(lambda i: [*range(20), 900 + n, *IDS[i].tolist() * 2] + [0] * 99),
    "half precision": lambda n: TensorDataset(FLOATS.bfloat16() if n else FLOATS, FLOATS[:, 0] * 1e-9 * (-1) ** n),
    "another decoder": lambda n: stored(lambda i: PIXELS[i] + n * (PIXELS[i] % 2)),
    "another integer type": lambda n: TensorDataset(IDS.int() if n else IDS),
}
CERTAIN: dict[str, Callable[[int], Any]] = {
    "tokens": lambda n: split(TensorDataset(IDS, torch.ones(ROWS), LABELS), n),
    "markup": lambda n: split(stored(lambda i: f"Put {i} + 1/2 between <a> and </a>"), n),
    "prices": lambda n: split(stored(lambda i: 1000.0 * i), n),
    "floats": lambda n: split(TensorDataset(FLOATS), n),
    "chats": lambda n: split(stored(lambda i: {"messages": [{"role": "user", "content": f"question {i}"}]}), n),
    "two swapped labels": lambda n: stored(lambda i: {"ids": IDS[i], "labels": (n, 1 - n, 2, 3)[i % 4]}),
}
UNCERTAIN: dict[str, Callable[[int], Any]] = {
    "a split of augmented rows": lambda n: split(Computed(lambda i: (torch.randn(4), LABELS[i])), n),
    "a split of images": lambda n: split(Computed(PIXELS.__getitem__), n),
    "other inputs for the same labels": lambda n: TensorDataset(IDS + n, LABELS),
    "a random_split": lambda _: random_split(Computed(lambda _: torch.randn(4)), [0.9, 0.1])[0],
    "another length": lambda n: TensorDataset(IDS[5 * n :]),
}


@pytest.mark.parametrize("dataset", HARMLESS.values(), ids=HARMLESS)
def test_correct_copies_match(dataset: Callable[[int], Any]) -> None:
    assert refusals(dataset) is None


@pytest.mark.parametrize("dataset", CERTAIN.values(), ids=CERTAIN)
def test_a_certain_difference_is_refused(dataset: Callable[[int], Any]) -> None:
    assert refusals(dataset) == ["b"]


@pytest.mark.parametrize("dataset", UNCERTAIN.values(), ids=UNCERTAIN)
def test_any_other_difference_is_a_warning(dataset: Callable[[int], Any]) -> None:
    assert refusals(dataset) == []


@pytest.mark.parametrize("second_seed", [0, 1])
def test_an_unseeded_split_by_samplers_is_a_warning(second_seed: int) -> None:
    check, members = RowCheck(), Membership()
    dataset = TensorDataset(IDS, LABELS)
    for name, seed in (("a", 0), ("b", second_seed)):
        member = members.by_name[name] = Member(name, 1, joined_at=0.0, heard_at=0.0)
        indices = random.Random(seed).sample(range(ROWS), ROWS // 2)
        sample = sample_rows(dataset, DataLoader(dataset, sampler=SubsetRandomSampler(indices)))
        assert sample is not None
        difference = check.check(member, sample, members, shares_job=True)
    assert (difference is not None and "validation rows may leak" in difference.message) == bool(second_seed)


def test_with_a_length_in_steps_other_rows_may_be_shards_but_other_labels_are_wrong() -> None:
    assert refusals(CERTAIN["tokens"], epochs=False) == []
    assert refusals(CERTAIN["two swapped labels"], epochs=False) == ["b"]


def test_the_first_learner_of_up_stays_even_if_it_reports_second() -> None:
    assert refusals(CERTAIN["tokens"], ("learner-2", "learner-1")) == ["learner-2"]


def test_a_lone_learner_that_restarts_with_other_rows_is_only_warned() -> None:
    assert refusals(CERTAIN["tokens"], ("a", "a")) == []


def test_a_dataset_that_workers_may_read_is_not_opened_in_the_training_process() -> None:
    opened = []

    def row(index: int) -> Any:
        opened.append(index)
        return torch.randn(4), IDS[index]

    state = torch.get_rng_state()
    sample = sample_rows(Computed(row))
    assert not opened
    assert torch.equal(state, torch.get_rng_state())
    assert sample is not None
    assert sample == sample_rows(Computed(row), SimpleNamespace(num_workers=0))


def test_the_worker_does_not_move_the_offset_of_an_open_file(tmp_path: Path) -> None:
    (tmp_path / "rows").write_bytes(bytes(range(ROWS)))
    with (tmp_path / "rows").open("rb", buffering=0) as file:
        assert sample_rows(Computed(lambda index: (file.seek(index), file.read(1)[0]))) is not None
        assert file.tell() == 0


def test_a_dataset_that_cannot_be_read_has_no_sample() -> None:
    assert sample_rows(Computed(lambda index: index / 0)) is None
