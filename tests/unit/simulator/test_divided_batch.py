"""How learners divide the gradient accumulation."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from random import Random
from statistics import mode
from typing import Any

import pytest
from decoupled_diloco.common.config import preset
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.net.messages import Message
from decoupled_diloco.monitor.plan.request import Machine
from diloco_lab.simulator.network import NetworkPath
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from facts import assert_mentions
from scripted_run import Learner, Run


class Script:
    """A loop with micro-batches of one row, which steps at multiples of its accumulation, as the Trainers do."""

    def __init__(self, learners: int, rows: int = 960, *, max_steps: int | None = None, **options: Any) -> None:
        self.run, self.rows, self._max_steps = Run(learners, limit_seconds=600, **options), rows, max_steps
        self.seen: list[int] = []
        self.sizes: defaultdict[str, list[int]] = defaultdict(list)
        """The number of micro-batches in each step, by learner."""
        self.rate_excess = 0.0
        """The most by which a learning rate has exceeded the script's schedule."""

    def add(
        self,
        name: str,
        accumulation: int = 8,
        *,
        seconds: float = 0.1,
        at: float = 0.0,
        dies_at: int = 0,
        first: int = 0,
    ) -> Learner:
        def train(me: Learner) -> None:
            session, jitter, rows = me.session, Random(name), []
            sampler = session.sampler(range(self.rows))
            for index, row in enumerate((row for _ in range(10) for row in sampler), first):
                size = session.accumulation_steps(index)
                rows.append(row)
                me.spend(seconds * jitter.uniform(0.8, 1.2))
                if (index + 1) % size:
                    continue
                assert len(rows) == size, "the gradient has the wrong scale"
                self.seen += rows
                self.sizes[name].append(size)
                rows.clear()
                excess = (
                    session.learning_rate(lambda fraction: 1 - fraction) / session.adapter.ramp
                    - 1
                    + session.progress.fraction
                )
                self.rate_excess = max(self.rate_excess, excess)
                if not session.step(size):
                    return
                if session.local_steps == dies_at:
                    me.link.abandon()
                    return

        job = Job(
            steps=self._max_steps,
            epochs=None if self._max_steps else 1,
            dataset_size=self.rows,
            batch_size=accumulation,
            accumulation=accumulation,
        )
        return self.run.add(name, job, train, at)

    def finish(self) -> None:
        """Run to the end, and check that every row was visited, and that the run has counted the passes."""
        self.run.finish()
        assert len(set(self.seen)) == self.rows
        assert len(self.seen) / self.rows == pytest.approx(1, rel=0.04)
        assert self.run.rounds.shared is not None
        assert self.run.rounds.shared.passes == pytest.approx(len(self.seen) / self.rows, abs=0.02)


@pytest.mark.parametrize(
    ("seconds", "sizes"), [([0.1], [8]), ([0.1] * 2, [4, 4]), ([0.2] * 4, [2] * 4), ([0.1, 0.3], [6, 2])]
)
def test_learners_keep_the_scripts_steps_batch_and_schedule(
    seconds: list[float], sizes: list[int], tmp_path: Path
) -> None:
    script, names = Script(len(sizes), tape=tmp_path), "abcd"[: len(sizes)]
    for name, each in zip(names, seconds, strict=True):
        script.add(name, seconds=each)
    script.finish()
    assert [mode(script.sizes[name]) for name in names] == sizes
    assert [len(script.sizes[name]) for name in names] == pytest.approx([120] * len(names), abs=8)
    assert script.rate_excess < 0.03
    assert replay_decisions(read_tape(tmp_path)).complete


def with_thin_uplink(near: str, up_mbit: float = 0.0007, dies_at: int = 0, **options: Any) -> tuple[Script, Learner]:
    """Return a job of 4,800 rows, and its learner `thin`, which by default takes 23 s to upload the model."""
    path = NetworkPath(machines={"thin": Machine(up_mbit=up_mbit)})
    script = Script(len(near) + 1, rows=4800, path=path, **options)
    for name in near:
        script.add(name, dies_at=dies_at)
    return script, script.add("thin")


def test_the_others_take_over_the_rows_that_a_thin_uplink_would_lose(tmp_path: Path) -> None:
    script, thin = with_thin_uplink("ab", tape=tmp_path)
    script.run.finish(thin)
    assert script.run.rounds.clock.schedule.H == 13, "as on fast links"
    assert_mentions(script.run.rounds.clock.sync_choice, "the rows of thin")
    assert not script.run.network.syncer.end_of_run.missing_work
    assert len(set(script.seen)) == script.rows
    assert [mode(script.sizes[name]) for name in "ab"] == [4, 4]
    assert sum(script.sizes["a"] + script.sizes["b"]) > 0.95 * script.rows
    assert replay_decisions(read_tape(tmp_path)).complete


def test_a_thin_uplink_finishes_the_job_if_the_others_die() -> None:
    script, thin = with_thin_uplink("ab", dies_at=300)
    script.run.finish(thin)
    assert len(set(script.seen)) == script.rows
    assert mode(script.sizes["thin"][-100:]) == 8


def test_a_learner_gets_rows_again_when_its_uplink_recovers() -> None:
    script, thin = with_thin_uplink("ab")
    script.run.network.at(80, partial(setattr, thin.link.up, "megabit", 0.0))
    script.run.finish(thin)
    assert (script.sizes["a"][150], script.sizes["a"][-30]) == (4, 3)


def test_the_longer_steps_of_the_others_do_not_win_a_thin_uplink_its_rows_back() -> None:
    script, thin = with_thin_uplink("a", up_mbit=0.0008)
    script.run.finish(thin)
    assert set(script.sizes["a"][150:-10]) == {8}


def test_shares_change_when_a_learner_joins_and_dies() -> None:
    script = Script(1)
    script.add("a"), script.add("b", at=25, dies_at=40)
    script.finish()
    sizes = script.sizes["a"]
    assert (sizes[0], sizes[60], sizes[-1]) == (8, 4, 8)


def test_more_learners_than_rows_take_fewer_steps_and_decay_later() -> None:
    script = Script(8)
    for name in "abcdefgh":
        script.add(name, 2)
    script.finish()
    assert {size for sizes in script.sizes.values() for size in sizes} == {1}
    assert script.run.rounds.settings.steps == 120
    assert script.rate_excess == pytest.approx(0.5, abs=0.02), "the rate holds its peak for half of the run"


@pytest.mark.parametrize("accumulations", [(3, 3), (8, 2), (4, 1), (1, 4)])
def test_accumulations_that_do_not_divide_evenly(accumulations: tuple[int, int]) -> None:
    script = Script(2, rows=480)
    for name, accumulation in zip("ab", accumulations, strict=True):
        script.add(name, accumulation)
    script.finish()
    assert [max(script.sizes[name]) <= most for name, most in zip("ab", accumulations, strict=True)] == [True] * 2


def test_a_loop_that_resumes_between_multiples_takes_whole_steps() -> None:
    script = Script(1)
    script.add("a", first=6)
    script.finish()
    assert script.sizes["a"][:3] == [2, 8, 8]


@pytest.mark.parametrize(("rows", "divide", "size"), [(1002, "batch", 1), (1002, "steps", 2), (400, "steps", 2)])
def test_the_batch_is_divided_at_any_length_unless_an_option_keeps_it(rows: int, divide: str, size: int) -> None:
    script = Script(2, rows, divide=divide)
    script.add("a", 2), script.add("b", 2)
    script.finish()
    assert set(script.sizes["a"]) == {size}


@pytest.mark.parametrize(
    ("max_steps", "accumulation", "learners", "options", "steps", "size"),
    [
        (60, 4, 1, {}, 60, 4),
        (60, 4, 2, {}, 60, 2),
        (60, 3, 2, {}, 60, 2),
        (60, 2, 4, {}, 60, 1),
        (60, 1, 2, {}, 60, 1),
        (600, 2, 2, {}, 600, 1),
        (600, 2, 4, {}, 300, 1),
        (600, 1, 2, {}, 300, 1),
        (600, 1, 2, preset("paper", 2), 300, 1),
        (60, 4, 2, {"divide": "steps"}, 60, 4),
        (60, 4, 2, {"steps": 40}, 40, 4),
    ],
)
def test_max_steps_ends_sooner_but_a_short_job_keeps_its_steps(
    *, max_steps: int, accumulation: int, learners: int, options: dict[str, Any], steps: int, size: int
) -> None:
    script = Script(learners, max_steps=max_steps, **options)
    script.run.finish(*(script.add(name, accumulation) for name in "abcd"[:learners]))
    assert script.sizes["a"] == [size] * len(script.sizes["a"])
    assert len(script.sizes["a"]) == pytest.approx(steps, rel=0.05 if learners > 1 else 0)
    assert (script.rate_excess > 0.01) == (steps == max_steps / 2)


def test_slow_first_steps_do_not_move_a_learner_s_schedule_ahead() -> None:
    run = Run(2)
    leads = []

    def train(first_seconds: list[float], me: Learner) -> None:
        sampler = me.session.sampler(range(400))
        for _ in (row for _ in range(10) for row in sampler):
            me.spend(first_seconds.pop() if first_seconds else 0.1)
            assert run.rounds.shared is not None
            leads.append(me.session.progress.fraction - run.rounds.shared.trained_epochs)
            if not me.session.step(1):
                return

    length = Job(epochs=1, dataset_size=400, batch_size=1)
    run.finish(run.add("a", length, partial(train, [])), run.add("b", length, partial(train, [5.0, 5.0])))
    assert max(leads) < 0.1


class DistantPath(NetworkPath):
    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        del message, learner, now
        return [0.6]


@pytest.mark.parametrize(
    ("rows", "path", "intervals"), [(960, None, [4]), (1600, None, [8]), (960, DistantPath(), range(10, 25))]
)
def test_a_short_run_merges_more_often_if_the_link_allows_it(
    rows: int, path: NetworkPath | None, intervals: Iterable[int]
) -> None:
    script = Script(2, rows, path=path)
    script.run.finish(script.add("a"), script.add("b"))
    assert script.run.rounds.clock.schedule.H in intervals


@pytest.mark.parametrize(
    ("path", "accumulation", "dies_at", "advises"),
    [(DistantPath(), 2, 0, True), (DistantPath(), 2, 60, False), (DistantPath(), 1, 0, False), (None, 2, 0, False)],
)
def test_a_long_interval_names_the_option_that_keeps_the_batch_whole(
    path: NetworkPath | None, accumulation: int, dies_at: int, *, advises: bool
) -> None:
    script = Script(2, 1200, path=path)
    script.add("b", accumulation, seconds=0.05, dies_at=dies_at)
    script.run.finish(script.add("a", accumulation, seconds=0.05))
    clock = script.run.rounds.clock
    assert (clock.schedule.H > 24) == (path is not None)
    assert ("--divide steps" in clock.sync_choice) == advises
