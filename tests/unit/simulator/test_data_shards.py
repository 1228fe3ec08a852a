"""How the learners divide a corpus of shards, and share a budget in steps."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import count, pairwise, product
from pathlib import Path
from random import Random
from typing import Any

import pytest
from decoupled_diloco import Job, Shards
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.learner.state.identity import Script
from diloco_lab.simulator.network import VirtualStorage
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from scripted_run import Learner, LossyPath, Run
from torch.utils.data import DataLoader, RandomSampler

Row = tuple[int, int]
UNEQUAL = [Random(shard).randrange(50, 250) for shard in range(16)]


class Corpus:
    """A run on shards of these lengths, with a `budget` in rows. A row is its shard and its index."""

    def __init__(
        self, lengths: Sequence[int], budget: int, learners: int = 2, *, accumulation: int = 4, **options: Any
    ) -> None:
        self.run = Run(learners, limit_seconds=5000, sync_every=48, **options)
        self.lengths = lengths
        self.budget = budget
        self.accumulation = accumulation
        self.rows: defaultdict[str, list[Row]] = defaultdict(list)
        self.opened: defaultdict[str, list[int]] = defaultdict(list)
        self.step_times: defaultdict[str, list[float]] = defaultdict(list)

    def add(
        self,
        name: str,
        *,
        seconds: float = 0.05,
        at: float = 0.0,
        stops_at: int = 0,
        is_killed: bool = True,
        batch_size: int = 1,
        read_seconds: float = 0.0,
        max_passes: int | None = None,
        shared_data: bool = True,
        endless: bool = False,
        reads: Callable[[Learner, int], Iterator[list[Row]]] | None = None,
    ) -> Learner:
        def open_shard(me: Learner, shard: int) -> Iterator[list[Row]]:
            self.opened[name].append(shard)
            rows = [(shard, index) for index in range(self.lengths[shard])]
            for start in range(0, len(rows), batch_size):
                if read_seconds:
                    me.spend(read_seconds)
                yield rows[start : start + batch_size]

        def train(me: Learner) -> None:
            session = me.session
            shards = Shards(
                len(self.lengths), partial(reads or open_shard, me), endless=endless, rows_per_item=batch_size
            )
            for micro_batches in session.steps(shards, max_passes=max_passes):
                rows = [row for batch in micro_batches for row in batch]
                self.rows[name] += rows
                me.spend(seconds * len(rows))
                self.step_times[name].append(me.network.now)
                session.learning_rate(lambda fraction: 1 - fraction)
                for parameter in me.model.parameters():
                    parameter.data += 1
                session.step(len(rows))
                if session.local_steps == stops_at:
                    if is_killed:
                        me.link.abandon()
                    return

        steps = self.budget // self.accumulation
        job = Job(steps=steps, batch_size=batch_size * self.accumulation, accumulation=self.accumulation)
        return self.run.add(name, Script(job, shared_data), train, at)

    def finish(self) -> tuple[int, int]:
        """Return the number of trained rows, and of distinct ones."""
        self.run.finish()
        rows = [row for own in self.rows.values() for row in own]
        return len(rows), len(set(rows))

    @property
    def warnings(self) -> set[str]:
        network = self.run.network
        return set(network.syncer.status.run_metrics(network.rounds, "finished").warnings)


@pytest.mark.parametrize("lengths", [[300] * 16, [4800], [1600] * 3, [0, 0, 900, 0, 1, 4000]], ids=len)
@pytest.mark.parametrize("learners", [2, 4])
def test_learners_divide_the_budget_and_repeat_nothing(lengths: list[int], learners: int) -> None:
    corpus = Corpus(lengths, 1200, learners)
    first, *_ = [corpus.add(name) for name in "abcd"[:learners]]
    trained, distinct = corpus.finish()
    assert distinct == trained == pytest.approx(1200, rel=0.03)
    assert max(map(len, corpus.rows.values())) <= 1.1 * 1200 / learners
    assert first.session.progress.tokens == first.session.run_metrics["diloco/run_tokens"] == trained
    assert not corpus.warnings


def test_a_lone_learner_reads_in_order_through_an_outage() -> None:
    corpus = Corpus(UNEQUAL, 1200, 1, storage=VirtualStorage())
    corpus.add("a")
    corpus.run.network.at(3, partial(corpus.run.network.kill_syncer, 30))
    corpus.finish()
    assert corpus.rows["a"] == [(shard, row) for shard, rows in enumerate(UNEQUAL) for row in range(rows)][:1200]


@pytest.mark.parametrize(
    "lengths", [[150] * 16, UNEQUAL, [*[50] * 15, 1650], [2400]], ids=["equal", "unequal", "one long", "stream"]
)
def test_one_whole_pass_survives_a_slow_a_late_and_a_killed_learner(lengths: list[int]) -> None:
    corpus = Corpus(lengths, sum(lengths), 3, accumulation=8, path=LossyPath())
    corpus.add("a")
    corpus.add("slow", seconds=0.15)
    corpus.add("killed", stops_at=60)
    corpus.add("late", at=20)
    trained, distinct = corpus.finish()
    assert 0.97 * sum(lengths) <= distinct <= trained <= 1.03 * sum(lengths)


@pytest.mark.chaos
def test_one_pass_over_1000_shards_survives_600_departures() -> None:
    chance = Random(0)
    lengths = [chance.randrange(20, 100) for _ in range(1000)]
    corpus = Corpus(lengths, sum(lengths), 1, accumulation=16)
    corpus.add("a", seconds=0.1)
    visitors = [
        corpus.add(
            f"v{index}", seconds=0.1, at=3 + 3 * index, stops_at=chance.randrange(5, 12), is_killed=index % 2 == 0
        )
        for index in range(600)
    ]
    trained, distinct = corpus.finish()
    print(f"{sum(lengths)} rows, {trained} trained, {distinct} distinct")
    assert not any(each.session.finished for each in visitors)
    assert distinct >= 0.97 * sum(lengths)


@pytest.mark.parametrize("lengths", [[100] * 48, [4800]], ids=len)
def test_training_continues_on_unread_rows_while_the_syncer_is_away(lengths: list[int]) -> None:
    corpus = Corpus(lengths, 2400, storage=VirtualStorage())
    corpus.add("a")
    corpus.add("b")
    corpus.run.network.at(4, partial(corpus.run.network.kill_syncer, 25))
    trained, distinct = corpus.finish()
    assert 0.99 * trained <= distinct
    assert trained == pytest.approx(2400, rel=0.03)
    assert max(after - before for before, after in pairwise(corpus.step_times["a"])) < 3.5


def test_a_new_learner_opens_one_shard_to_continue_where_another_left() -> None:
    corpus = Corpus([50] * 40, 1200, 1, storage=VirtualStorage())
    corpus.add("a", stops_at=230, is_killed=False)
    corpus.run.network.at(55, partial(corpus.run.network.kill_syncer, 1))
    corpus.add("b", at=60)
    assert corpus.finish() == (1200, 1200)
    assert corpus.rows["b"][0] == (18, 20)
    probed = [0, 0, 13, 13, 26, 26, 39, 39]
    assert corpus.opened["b"] == [*probed, *range(18, 24)]


def test_a_shortened_run_ends_with_its_new_budget() -> None:
    corpus = Corpus([300] * 16, 2400, storage=VirtualStorage())
    network = corpus.run.network
    for name in "ab":
        corpus.add(name, stops_at=150, is_killed=False)
        corpus.add(f"new-{name}", at=30)
    network.at(25, partial(network.restart_syncer, steps=250))
    trained, distinct = corpus.finish()
    assert distinct == trained == pytest.approx(1000, rel=0.03)


def test_the_data_is_divided_under_a_fixed_number_of_steps() -> None:
    corpus = Corpus([100] * 16, 400, steps=100)
    corpus.add("a")
    corpus.add("b")
    trained, distinct = corpus.finish()
    assert distinct == trained == pytest.approx(800, rel=0.03)


@pytest.mark.parametrize("lengths", [[300] * 16, [4800]], ids=len)
def test_learners_with_different_batch_sizes_meet_the_first_ones_budget(lengths: list[int]) -> None:
    corpus = Corpus(lengths, 2400, 1)
    corpus.add("a")
    corpus.add("b", batch_size=3, at=2, stops_at=100, is_killed=False)
    trained, distinct = corpus.finish()
    assert 0.99 * trained <= distinct
    assert trained == pytest.approx(2400, rel=0.03)


def test_learners_that_take_fewer_steps_read_no_more_than_the_job() -> None:
    corpus = Corpus([150] * 1000, 800, 4, accumulation=1)
    for name in "abcd":
        corpus.add(name, seconds=0.3)
    trained, distinct = corpus.finish()
    assert 0.97 * 800 <= distinct <= trained <= 1.03 * 800


@pytest.mark.parametrize("max_passes", [None, 1])
def test_a_corpus_that_ends_early_is_repeated_with_a_warning_or_ends_the_run(max_passes: int | None) -> None:
    corpus = Corpus([100] * 5, 1200)
    corpus.add("a", max_passes=max_passes)
    corpus.add("b", max_passes=max_passes)
    assert corpus.finish() == (500 if max_passes else pytest.approx(1200, rel=0.03), 500)
    assert ("data_repeated" in corpus.warnings) == (max_passes is None)
    assert bool(corpus.run.rounds.ending.ended_early) == (max_passes == 1)


@pytest.mark.parametrize(("read_seconds", "warns"), [(0.002, False), (0.02, True)])
def test_costly_skipping_gets_a_warning(read_seconds: float, *, warns: bool) -> None:
    corpus = Corpus([4800], 1200)
    corpus.add("a", read_seconds=read_seconds)
    corpus.add("b", read_seconds=read_seconds)
    corpus.finish()
    assert ("slow_skipping" in corpus.warnings) == warns


def test_each_private_site_reads_all_of_its_own_shards() -> None:
    corpus = Corpus([100] * 16, 400)
    corpus.add("a", shared_data=False)
    corpus.add("b", shared_data=False)
    corpus.finish()
    assert corpus.rows["a"][:380] == corpus.rows["b"][:380] == [divmod(row, 100) for row in range(380)]
    assert not corpus.warnings


def test_a_learner_with_another_number_of_shards_gets_an_error() -> None:
    corpus = Corpus([100] * 16, 400, 1)
    first = corpus.add("a")

    def join_with_fewer(me: Learner) -> None:
        with pytest.raises(SettingError, match="has 15 shards, but the run has 16"):
            next(me.session.steps(Shards(15, range)))

    corpus.run.add("b", first.link.me.script, join_with_fewer, at=3)
    corpus.finish()
    assert corpus.rows["a"][:400] == [divmod(row, 100) for row in range(400)]


@pytest.mark.parametrize("learners", [1, 3])
def test_a_corpus_of_empty_shards_is_an_error(learners: int) -> None:
    corpus = Corpus([0] * 3, 400, learners)
    for name in "abc"[:learners]:
        corpus.add(name)
    with pytest.raises(SettingError, match="all 3 shards are empty"):
        corpus.finish()


def test_a_loader_without_batches_is_an_error() -> None:
    run = Run(1)
    run.add("a", Job(steps=10), lambda me: list(me.session.steps(iter(()))))
    with pytest.raises(SettingError, match="no batches"):
        run.finish()


def test_a_preempted_loop_exits_even_if_it_would_break_when_step_returns_false() -> None:
    def train(me: Learner) -> None:
        with pytest.raises(SystemExit, match="143"):  # noqa: PT012
            for _ in me.session.steps(Shards(1, lambda _: range(100))):
                me.spend(0.1)
                if me.session.local_steps == 20:
                    me.link.mailbox.preempt(me.network.now)
                if not me.session.step(1):
                    break

    run = Run(1)
    preempted = run.add("a", Job(steps=100), train)
    run.finish(run.add("b", Job(steps=100), Learner.train, at=10))
    assert preempted.session.local_steps == 21


def test_endless_shards_are_sized_for_all_learners_under_a_fixed_number_of_steps() -> None:
    read = count()

    def counted(_: Learner, shard: int) -> Iterator[list[Row]]:
        return ([(shard, row)] for row, _ in zip(count(), read, strict=False))

    corpus = Corpus([0] * 12, 480, 6, steps=120)
    for name in "abcdef":
        corpus.add(name, reads=counted, endless=True)
    trained, distinct = corpus.finish()
    assert distinct == trained
    assert next(read) < 2 * trained, "with the script's own budget, each of six passes would skip the earlier ones"


def test_endless_shards_continue_after_a_checkpoint_s_part_of_each() -> None:
    corpus = Corpus([0] * 8, 800, steps=200, start_step=100, shares_job=True)
    for name in "ab":
        corpus.add(name, reads=lambda _, shard: ([(shard, row)] for row in count()), endless=True)
    corpus.finish()
    rows = {row for own in corpus.rows.values() for row in own}
    assert min(index for _, index in rows) == 50
    assert len(rows & set(product(range(8), range(50, 100)))) >= 0.97 * 400


@pytest.mark.parametrize("learners", [2, 4])
def test_a_limit_on_the_passes_prevents_extra_ones_that_would_cut_the_schedule(learners: int) -> None:
    corpus = Corpus([25] * 8, 200, learners)
    fractions = []

    def train(me: Learner) -> None:
        for _ in me.session.steps(Shards(8, lambda index: range(25 * index, 25 * index + 25)), max_passes=1):
            me.spend(0.5)
            fractions.append(me.session.progress.fraction)
            me.session.step(1)

    corpus.run.finish(*(corpus.run.add(name, Job(steps=200, epochs=1), train) for name in "abcd"[:learners]))
    assert max(fractions) > 0.95


@pytest.mark.parametrize(("drawn_rows", "declared_rows"), [(100, 100), (1200, 1200), (100, 400)])
def test_a_sampler_of_another_length_needs_that_length_in_the_job(drawn_rows: int, declared_rows: int) -> None:
    def train(me: Learner) -> None:
        dataset: Any = range(400)
        for _ in me.session.steps(DataLoader(dataset, 4, sampler=RandomSampler(dataset, num_samples=drawn_rows))):
            me.spend(0.1)
            me.session.step(4)

    run = Run(1)
    learner = run.add("a", Job(steps=600, dataset_size=declared_rows, batch_size=4), train)
    if drawn_rows == declared_rows:
        run.finish(learner)
        assert learner.session.local_steps == 600
    else:
        with pytest.raises(SettingError, match="has 25 steps of 1 micro-batches, but the job implies 100"):
            run.finish()


def test_a_shard_that_raises_is_continued_by_another_learner() -> None:
    corpus = Corpus([100] * 16, 800, 1)
    first = corpus.add("a")

    def damaged(shard: int) -> Iterator[list[Row]]:
        yield [(shard, 0)]
        raise OSError("truncated")

    def fail(me: Learner) -> None:
        with pytest.raises(OSError, match="truncated"):
            next(me.session.steps(Shards(16, damaged)))

    corpus.run.add("b", first.link.me.script, fail, at=1)
    corpus.finish()
    assert [row for shard, row in corpus.rows["a"] if shard == 1] == list(range(100)), "no step had trained on row 0"


@pytest.mark.parametrize("order", [[1, 0, 3, 2, 5, 4, 7, 6], [3, 7, 0, 5, 1, 6, 2, 4]], ids=["swapped", "shuffled"])
def test_shards_in_another_order_are_refused_before_training(order: list[int]) -> None:
    corpus = Corpus([100] * 8, 800, 1)
    first = corpus.add("a")

    def join_unsorted(me: Learner) -> None:
        shards = Shards(8, lambda index: ([(order[index], row)] for row in range(100)))
        with pytest.raises(SettingError, match="begin with other rows"):
            next(me.session.steps(shards))

    corpus.run.add("b", first.link.me.script, join_unsorted, at=1)
    assert corpus.finish() == (800, 800)


def test_shards_with_random_augmentation_are_not_refused() -> None:
    noise = Random(0)

    def augmented(_: Learner, shard: int) -> Iterator[list[Row]]:
        return ([(shard, row + 1000 * noise.randrange(1000))] for row in range(100))

    corpus = Corpus([100] * 8, 400)
    corpus.run.finish(corpus.add("a", reads=augmented), corpus.add("b", reads=augmented))


@pytest.mark.parametrize(("is_declared", "distinct"), [(True, 2400), (False, 300)])
def test_endless_shards_each_give_their_part_or_get_a_warning(distinct: int, *, is_declared: bool) -> None:
    def cycled(_: Learner, shard: int) -> Iterator[list[Row]]:
        return ([(shard, row % 150)] for row in count())

    corpus = Corpus([150] * 16, 2400)
    for name in "ab":
        corpus.add(name, reads=cycled, endless=is_declared)
    assert corpus.finish() == pytest.approx((2400, distinct), rel=0.02)
    assert corpus.warnings == (set() if is_declared else {"rows_repeated"})


def test_a_short_job_that_keeps_its_steps_continues_each_endless_shard() -> None:
    corpus = Corpus([0] * 8, 400, 4, accumulation=1)
    for name in "abcd":
        corpus.add(name, seconds=0.3, reads=lambda _, shard: ([(shard, row)] for row in count()), endless=True)
    trained, distinct = corpus.finish()
    assert distinct == trained == pytest.approx(4 * 400, rel=0.03)
    assert not corpus.warnings


@pytest.mark.parametrize("seconds", [(0.05, 0.05), (0.05, 0.15), (0.002, 0.003, 0.01), (0.3, 0.2, 0.2, 0.5)], ids=str)
def test_a_stream_with_a_new_order_at_each_opening_is_read_once(seconds: tuple[float, ...]) -> None:
    rows = 2400 if min(seconds) > 0.01 else 12_000
    openings = Counter[str]()

    def reshuffled(me: Learner, _: int) -> Iterator[list[Row]]:
        openings[me.session.name] += 1
        return ([(0, row)] for row in Random(openings[me.session.name]).sample(range(rows), rows))

    corpus = Corpus([rows], rows, len(seconds), accumulation=8)
    for name, each in zip("abcd", seconds, strict=False):
        corpus.add(name, seconds=each, reads=reshuffled)
    trained, distinct = corpus.finish()
    assert 0.97 * rows <= distinct <= trained <= 1.03 * rows


def test_shards_that_are_read_below_the_quorum_are_trained_again() -> None:
    corpus = Corpus([100] * 8, 800, quorum=2)
    corpus.add("a", stops_at=50, is_killed=False)
    corpus.add("b")
    corpus.add("c", at=30)
    corpus.finish()
    late = {*corpus.rows["a"], *corpus.rows["b"][:100], *corpus.rows["c"]}
    assert len(corpus.rows["c"]) == pytest.approx(300, rel=0.1)
    assert len(late) == pytest.approx(500, rel=0.1)


def test_the_shard_of_a_hung_learner_goes_to_another() -> None:
    def hanging(me: Learner, shard: int) -> Iterator[list[Row]]:
        for row in range(100):
            me.spend(1000 if row == 50 else 0)
            yield [(shard, row)]

    corpus = Corpus([100] * 8, 800)
    corpus.add("a")
    corpus.add("b", reads=hanging)
    trained, distinct = corpus.finish()
    assert 0.99 * 800 <= distinct <= trained <= 1.01 * 800


@pytest.mark.parametrize(
    ("first", "second", "warns"),
    [
        ([5.61, 5.43, 5.17], [5.61, 5.43, 5.17], True),
        ([5.61, 5.61, 5.61, 5.43, 5.17], [5.61, 5.61, 5.61, 5.44, 5.12], False),
        ([5.61, 5.610001, 5.609999], [5.61, 5.610001, 5.609999], False),
        ([10.8125, 10.75, 10.625, 10.5], [10.8125, 10.75, 10.625, 10.375], False),
    ],
    ids=["equal", "constant at first", "constant with rounding", "bf16"],
)
def test_equal_first_losses_reveal_duplicated_work(first: list[float], second: list[float], *, warns: bool) -> None:
    def train(losses: list[float], me: Learner) -> None:
        while me.session.step(1, losses[min(me.session.local_steps, len(losses) - 1)]):
            me.spend(0.1)

    corpus = Corpus([], 0, steps=30)
    for name, losses in ("a", first), ("b", second):
        corpus.run.add(name, Job(), partial(train, losses))
    corpus.finish()
    assert ("duplicate_batches" in corpus.warnings) == warns


def test_a_run_on_shards_can_be_replayed(tmp_path: Path) -> None:
    corpus = Corpus([40] * 16, 600, 4, accumulation=1, tape=tmp_path)
    for name in "abcd":
        corpus.add(name, seconds=0.1)
    corpus.finish()
    corpus.run.rounds.close_tape()
    assert replay_decisions(read_tape(tmp_path)).complete
