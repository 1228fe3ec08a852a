"""How learners divide the rows of each batch, when a script has no gradient accumulation to divide."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import islice, pairwise
from pathlib import Path
from random import Random
from statistics import fmean, mode
from typing import Any

import pytest
import torch
from decoupled_diloco import Job, Shards
from diloco_lab.simulator.network import VirtualStorage
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from logged import logged
from scripted_run import Learner, Run, new_model
from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler, SubsetRandomSampler

ROWS = 3200
EPOCHS = 2
BATCH = 32
STEPS = EPOCHS * ROWS // BATCH


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(ROWS))


class Buckets(BatchSampler):
    """A script's own batch sampler, whose batches must stay as they are."""


def shuffled(batch: int = BATCH, **options: Any) -> DataLoader[Any]:
    return DataLoader(range(ROWS), batch, shuffle=True, **options)  # type: ignore[arg-type]


def sharded() -> DataLoader[Any]:
    return DataLoader(Shards(8, lambda shard: range(shard, ROWS, 8)), BATCH)


LOADERS: dict[str, Callable[[], Any]] = {
    "shuffled": shuffled,
    "in order": lambda: DataLoader(range(ROWS), BATCH),  # type: ignore[arg-type]
    "own sampler": lambda: DataLoader(range(ROWS), BATCH, sampler=SubsetRandomSampler(range(ROWS))),  # type: ignore[arg-type]
    "own collator": partial(shuffled, collate_fn=torch.tensor),
    "stream": lambda: DataLoader(Stream(), BATCH),
    "shards": sharded,
}


def with_batch_norm(*, is_training: bool = True) -> nn.Module:
    """Return the model of `Run`, with a layer that adds no tensors to it."""
    model = new_model()
    model.add_module("norm", nn.BatchNorm1d(1, affine=False, track_running_stats=False).train(is_training))
    return model


class Script:
    """A loop over a DataLoader, without accumulation. It records the rows of each step."""

    def __init__(self, learners: int, loader: Callable[[], Any] = shuffled, **options: Any) -> None:
        self.run = Run(learners, limit_seconds=2000, **options)
        self.loader = loader
        self.job = Job(epochs=EPOCHS, dataset_size=ROWS, batch_size=BATCH)
        self.schedule: Callable[[float], float] = lambda fraction: 1 - fraction
        self.batches: defaultdict[str, list[list[int]]] = defaultdict(list)
        self.rate_excess = 0.0
        """The most by which a learning rate has exceeded the script's schedule."""

    def add(
        self,
        name: str,
        *,
        row_seconds: float = 0.005,
        step_seconds: float = 0.0,
        at: float = 0.0,
        dies_at: int = 0,
        model: nn.Module | None = None,
    ) -> Learner:
        def train(me: Learner) -> None:
            session = me.session
            jitter = Random(name)
            for (batch,) in session.steps(self.loader()):
                self.batches[name].append(batch.tolist())
                me.spend((step_seconds + row_seconds * len(batch)) * jitter.uniform(0.9, 1.1))
                rate = session.learning_rate(self.schedule) / session.adapter.ramp
                self.rate_excess = max(self.rate_excess, rate - self.schedule(session.progress.fraction))
                session.step(len(batch))
                if session.local_steps == dies_at:
                    me.link.abandon()
                    return

        return self.run.add(name, self.job, train, at, model=model)

    def finish(self, names: str = "", **options: Any) -> None:
        """Add these equal learners, run to the end, and check that each row was visited once per epoch."""
        for name in names:
            self.add(name, **options)
        self.run.finish()
        visits = Counter(row for batches in self.batches.values() for batch in batches for row in batch)
        assert len(visits) == ROWS
        assert sum(abs(count - EPOCHS) for count in visits.values()) <= 0.02 * EPOCHS * ROWS

    def sizes(self, name: str) -> list[int]:
        return [len(batch) for batch in self.batches[name]]


@pytest.mark.parametrize("learners", ["ab", "efgh"])
@pytest.mark.parametrize("loader", LOADERS)
def test_equal_learners_keep_the_scripts_steps_batch_and_schedule(loader: str, learners: str, tmp_path: Path) -> None:
    script = Script(len(learners), LOADERS[loader], tape=tmp_path)
    script.finish(learners)
    for name in learners:
        assert mode(script.sizes(name)) == BATCH // len(learners)
        assert len(script.sizes(name)) == pytest.approx(STEPS, rel=0.05)
        assert len(set(script.sizes(name))) <= 3
    assert script.rate_excess < 0.03
    assert replay_decisions(read_tape(tmp_path)).complete


@pytest.mark.parametrize("loader", ["in order", "stream"])
def test_a_lone_learner_gets_exactly_its_scripts_batches(loader: str) -> None:
    script = Script(1, LOADERS[loader])
    script.finish("a")
    assert script.batches["a"] == [batch.tolist() for _ in range(EPOCHS) for batch in LOADERS[loader]()]


@pytest.mark.parametrize("loader", ["shuffled", "stream"])
def test_a_faster_learner_gets_more_rows(loader: str) -> None:
    script = Script(2, LOADERS[loader])
    slow = "d"  # the name seeds its jitter, on which the rows that a stream repeats depend: from 0.2% to 2.7%
    script.add(slow, row_seconds=0.015)
    script.finish("a")
    assert mode(script.sizes(slow)) < mode(script.sizes("a"))
    assert sum(script.sizes("a")) == pytest.approx(3 * sum(script.sizes(slow)), rel=0.1)


@pytest.mark.parametrize("row_seconds", [0.0, 0.0005])
@pytest.mark.parametrize("learners", ["ab", "abcd"])
def test_equal_learners_keep_equal_shares_if_the_time_of_a_step_is_fixed(learners: str, row_seconds: float) -> None:
    script = Script(len(learners))
    script.finish(learners, step_seconds=0.1, row_seconds=row_seconds)
    late_sizes = [fmean(script.sizes(name)[STEPS // 2 : -5]) for name in learners]
    assert late_sizes == pytest.approx([BATCH / len(learners)] * len(learners), rel=0.1)


def test_the_shares_of_unequal_learners_add_up_if_the_time_of_a_step_is_fixed() -> None:
    script = Script(2)
    script.add("slow", step_seconds=0.2, row_seconds=0)
    script.finish("a", step_seconds=0.1, row_seconds=0)
    slow, fast = (mode(script.sizes(name)) for name in ("slow", "a"))
    assert slow + fast == pytest.approx(BATCH, abs=2)
    assert slow >= BATCH / 8


@pytest.mark.parametrize("loader", ["shuffled", "own sampler", "shards"])
def test_the_batch_shrinks_when_a_learner_joins_and_grows_when_it_dies(loader: str) -> None:
    script = Script(1, LOADERS[loader])
    script.add("late", row_seconds=0.02, at=15, dies_at=40)
    script.finish("a", row_seconds=0.02)
    sizes = script.sizes("a")
    assert (sizes[0], sizes[45], sizes[-5]) == (BATCH, BATCH // 2, BATCH)
    assert sum(earlier != later for earlier, later in pairwise(sizes)) <= 8


def test_the_sizes_survive_a_restart_of_the_syncer() -> None:
    script = Script(2, storage=VirtualStorage(0.01))
    script.run.network.at(8, partial(script.run.network.kill_syncer, 1))
    script.finish("ab")
    assert len(script.sizes("a")) == pytest.approx(STEPS, rel=0.05)


def test_a_short_job_in_steps_ends_sooner_and_keeps_its_steps() -> None:
    script = Script(2)
    script.job = Job(steps=STEPS, dataset_size=ROWS, batch_size=BATCH)
    script.finish("ab")
    assert len(script.sizes("a")) == pytest.approx(STEPS, rel=0.05)


@pytest.mark.parametrize(("is_training", "rows"), [(True, 16), (False, 8)])
def test_batch_norm_keeps_16_rows_unless_it_is_frozen(is_training: bool, rows: int) -> None:
    script = Script(4)
    for name in "abcd":
        script.add(name, model=with_batch_norm(is_training=is_training))
    script.finish()
    assert mode(script.sizes("a")) == rows
    assert len(script.sizes("a")) == pytest.approx(STEPS * 8 / rows, rel=0.05)
    assert (script.rate_excess > 0.4) == is_training


WHOLE: dict[str, dict[str, Any]] = {
    "the option": {"divide": "steps"},
    "own batch sampler": {
        "loader": lambda: DataLoader(range(ROWS), batch_sampler=Buckets(RandomSampler(range(ROWS)), BATCH, False))  # type: ignore[arg-type]
    },
}


@pytest.mark.parametrize("why", ["the option", "own batch sampler", "the job"])
def test_whole_batches_mean_fewer_steps_and_a_later_decay(why: str) -> None:
    script = Script(2, **WHOLE.get(why, {}))
    script.job = Job(epochs=EPOCHS, dataset_size=ROWS, batch_size=BATCH, divide_rows=why != "the job")
    script.finish("ab")
    assert set(script.sizes("a")) == {BATCH}
    assert len(script.sizes("a")) == pytest.approx(STEPS / 2, rel=0.05)
    assert script.rate_excess > 0.4


@pytest.mark.parametrize(
    ("learners", "batch", "is_constant", "risk"),
    [
        ("ab", 8, False, None),
        ("ab", 8, True, "learning rate is constant"),
        ("abc", 8, False, "less than half"),
        ("ab", 32, False, "a job this short"),
    ],
)
def test_missing_steps_get_a_warning_if_they_are_likely_to_matter(
    learners: str, batch: int, is_constant: bool, risk: str | None, tmp_path: Path
) -> None:
    script = Script(len(learners), partial(shuffled, batch), divide="steps")
    script.job = Job(epochs=EPOCHS, dataset_size=ROWS, batch_size=batch)
    if is_constant:
        script.schedule = lambda _: 1.0
    with logged(tmp_path) as events:
        script.finish(learners)
    messages = [event["message"] for event in events("fewer_steps")]
    assert bool(messages) == (risk is not None)
    assert all(str(risk) in message and "omit that option" in message for message in messages)


@pytest.mark.parametrize(("fails_at", "names_option"), [(0, True), (20, False)])
def test_an_error_on_the_first_smaller_batch_names_the_option(
    fails_at: int, names_option: bool, tmp_path: Path
) -> None:
    def train(me: Learner) -> None:
        with me.session as session:
            for (batch,) in session.steps(shuffled()):
                if session.local_steps >= fails_at:
                    batch.view(BATCH, 1)
                me.spend(0.1)
                session.step(len(batch))

    run = Run(2)
    for name in "ab":
        run.add(name, Job(epochs=EPOCHS, dataset_size=ROWS, batch_size=BATCH), train)
    with pytest.raises(RuntimeError, match="invalid for input of size 16") as raised, logged(tmp_path) as events:
        run.finish()
    notes = getattr(raised.value, "__notes__", events("possible_cause"))
    assert ("--divide steps" in str(notes)) == names_option


def test_a_streams_batch_is_divided_whatever_its_size() -> None:
    script = Script(2, lambda: DataLoader(Stream(), 25))
    script.job = Job(epochs=EPOCHS, dataset_size=ROWS, batch_size=25)
    script.finish("ab")
    assert set(script.sizes("a")[5:]) == {12, 13}


def test_a_streams_batch_that_was_read_ahead_is_kept_if_the_epoch_ends_early() -> None:
    def train(me: Learner) -> None:
        loader = DataLoader(Stream(), BATCH)
        feed = me.session.adapter.feed
        with ExitStack() as cleanup:
            feed.divide(loader, cleanup, accumulation=1)
            for _ in range(5):
                for batch, _next_batch in islice(pairwise(loader), 3):  # Accelerate reads one batch ahead
                    rows.extend(batch.tolist())
                    feed.count_batches([batch])
                    me.spend(0.1)
                    me.session.step(len(batch))
        me.session.finish()

    rows: list[int] = []
    run = Run(1)
    run.add("a", Job(epochs=1, dataset_size=ROWS, batch_size=BATCH), train)
    run.finish()
    assert rows == list(range(5 * 3 * BATCH))


def test_a_streams_collator_may_refill_one_buffer() -> None:
    def loader() -> DataLoader[Any]:
        buffer = torch.empty(BATCH, dtype=torch.int64)
        return DataLoader(Stream(), BATCH, collate_fn=lambda rows: buffer[: len(rows)].copy_(torch.tensor(rows)))

    Script(2, loader).finish("ab")


def test_a_loader_may_refill_one_buffer() -> None:
    def refill(shard: int) -> Iterator[Tensor]:
        buffer = torch.empty(4, dtype=torch.int64)
        for first in range(4 * shard, 10**9, 4 * 8):
            yield buffer.copy_(torch.arange(first, first + 4))

    def train(me: Learner) -> None:
        for micro_batches in me.session.steps(Shards(8, refill, endless=True)):
            rows.extend(torch.cat(micro_batches).tolist())
            me.spend(0.1)
            me.session.step(1)

    rows: list[int] = []
    run = Run(2)
    run.finish(*(run.add(name, Job(steps=150, accumulation=8), train) for name in "ab"))
    assert len(rows) == len(set(rows)) == pytest.approx(150 * 8 * 4, rel=0.02)
