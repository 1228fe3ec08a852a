"""Epochs over shared data: which rows the learners train on, for how long, and at which learning rate."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.errors import SettingError
from diloco_lab.simulator.network import NetworkPath, VirtualStorage
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape
from logged import logged
from scripted_run import Learner, LossyPath, Run
from torch.utils.data import BatchSampler


def warm_up_and_decay(fraction: float) -> float:
    return min(fraction / 0.1, (1 - fraction) / 0.9)


def prefetched(batches: Iterable[list[int]], depth: int) -> Iterator[list[int]]:
    ahead = deque[list[int]]()
    for batch in batches:
        ahead.append(batch)
        if len(ahead) > depth:
            yield ahead.popleft()
    yield from ahead


@dataclass
class Script:
    """A training loop that records its rows and rates, in as many copies as a test adds."""

    run: Run
    rows: int = 2400
    epochs: float = 1
    seen: list[int] = field(default_factory=list)
    rates: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    """The run's fraction and the learning rate of each step, by learner."""

    def add(
        self,
        name: str,
        *,
        seconds: float = 0.1,
        batch: int = 4,
        prefetch: int = 1,
        evaluates: bool = False,
        declared_steps: int = 0,
        drop_last: bool = False,
        at: float = 0.0,
        at_step_50: Callable[[Learner], object] = lambda _: False,
    ) -> Learner:
        """The learner leaves its loop if `at_step_50` returns True."""

        def train(me: Learner) -> None:
            session, jitter = me.session, Random(name)
            batches = BatchSampler(session.sampler(range(self.rows)), batch, drop_last)
            next(iter(batches))  # scripts often look at a batch first
            for rows in (rows for _ in count() for rows in prefetched(batches, prefetch)):
                rate = session.learning_rate(warm_up_and_decay)
                self.rates.setdefault(name, []).append((session.progress.fraction, rate))
                me.spend(seconds * jitter.uniform(0.9, 1.1))
                self.seen += rows
                if evaluates and session.local_steps == 50:
                    list(batches)
                if not session.step(len(rows)) or (session.local_steps == 50 and at_step_50(me)):
                    return

        declared_batch = self.rows / declared_steps if declared_steps else batch
        return self.run.add(name, Job(epochs=self.epochs, dataset_size=self.rows, batch_size=declared_batch), train, at)

    def finish(self, max_passes: float = 1.02) -> None:
        """Run to the end, and check that no row is missing from any epoch."""
        self.run.finish()
        visits, rounds = Counter(self.seen), self.run.network.rounds
        assert min(visits[row] for row in range(self.rows)) >= int(self.epochs)
        assert self.epochs <= len(self.seen) / self.rows <= max_passes * self.epochs
        assert not rounds.ending.ended_early


def leave(_: Learner) -> bool:
    return True


def die(me: Learner) -> bool:
    me.link.abandon()
    return True


TEAMS: dict[str, list[dict[str, Any]]] = {
    "two": [{}, {}],
    "four": [{}] * 4,
    "slow": [{"seconds": 0.3}, {}],
    "unequal batches": [{"batch": 3}, {"batch": 16}],
    "prefetching": [{"prefetch": 8}, {"prefetch": 16, "seconds": 0.2}],
    "evaluates on its loader": [{"evaluates": True}, {}],
    "leaver": [{"at_step_50": leave}, {}],
    "killed": [{"at_step_50": die}, {}],
    "hung": [{"at_step_50": lambda me: me.spend(1000)}, {}],
    "never steps": [{"seconds": 1000}, {}],
}


@pytest.mark.parametrize("team", TEAMS.values(), ids=TEAMS)
def test_each_row_is_visited_once(team: list[dict[str, Any]], tmp_path: Path) -> None:
    script = Script(Run(len(team), tape=tmp_path, limit_seconds=700))
    for number, options in enumerate(team):
        script.add(f"learner-{number}", **options)
    # Rows that are prefetched just before another learner takes them over are trained twice.
    script.finish(max_passes=1.02 + sum(options.get("prefetch", 0) for options in team) / 600)
    assert script.run.rounds.ending.ended_at < 65
    assert script.run.rounds.shared is not None
    assert script.run.rounds.shared.passes == pytest.approx(len(script.seen) / script.rows, abs=0.02)
    assert replay_decisions(read_tape(tmp_path)).complete


@pytest.mark.parametrize("path", [LossyPath(), NetworkPath(latency_seconds=0.3)], ids=["lossy", "far"])
def test_a_bad_network_loses_no_rows(path: NetworkPath) -> None:
    script = Script(Run(3, path))
    for name, seconds in zip("abc", (0.1, 0.15, 0.4), strict=True):
        script.add(name, seconds=seconds)
    script.finish(max_passes=1.05)


def test_a_late_joiner_shortens_the_run() -> None:
    script = Script(Run(1))
    first, _ = script.add("a"), script.add("b", at=12)
    script.finish()
    assert first.session.local_steps == pytest.approx(120 + 480 / 2, rel=0.03)


def test_a_long_run_finishes_one_epoch_before_the_next() -> None:
    script = Script(Run(2, limit_seconds=1000, sync_every=96), rows=1500, epochs=2)
    for name in "ab":
        script.add(name, seconds=0.4, batch=1)
    script.finish()
    assert len(set(script.seen[:1500])) > 0.9 * 1500, "independent orders would cover 75%"


@pytest.mark.parametrize(("at", "away_seconds"), [(0.5, 3), (8, 3), (8, 60)])
def test_a_syncer_outage_loses_no_rows(at: float, away_seconds: float) -> None:
    script = Script(Run(2, storage=VirtualStorage(0.01)))
    script.add("a"), script.add("b", seconds=0.2)
    script.run.network.at(at, partial(script.run.network.kill_syncer, away_seconds))
    script.finish()


def test_learners_draw_their_own_rows_in_a_long_outage() -> None:
    script = Script(Run(2, storage=VirtualStorage(0.01), limit_seconds=500))
    first, _ = script.add("a", seconds=0.5), script.add("b", seconds=0.5)
    script.run.network.at(5, partial(script.run.network.kill_syncer, 100))
    steps = []
    script.run.network.at(100, lambda: steps.append(first.session.local_steps))
    script.finish(max_passes=1.35)
    assert steps == [pytest.approx(200, abs=5)]


def test_rows_below_the_quorum_are_trained_again() -> None:
    script = Script(Run(quorum=2))
    script.add("a", at_step_50=leave), script.add("b")
    late = script.add("c", at=80)
    script.finish(max_passes=2.3)
    assert late.session.local_steps == pytest.approx(250, abs=10)


@pytest.mark.parametrize(
    ("rows", "epochs", "seconds"), [(10, 7, 0.1), (401, 2.5, 1e-3), (1, 1, 0.1), (801, 0.3, 0.1), (400, 1.1, 0.1)]
)
def test_a_lone_learner_keeps_its_steps_and_schedule(rows: int, epochs: float, seconds: float) -> None:
    script, steps = (
        Script(Run(1, storage=VirtualStorage(0.01)), rows, epochs),
        math.ceil(round(epochs * math.ceil(rows / 4), 9)),
    )
    script.add("a", seconds=seconds)
    script.run.network.at(1, partial(script.run.network.kill_syncer, 30))
    script.finish()
    assert script.rates["a"] == [(step / steps, warm_up_and_decay(step / steps)) for step in range(steps)]


@pytest.mark.parametrize(("rows", "epochs"), [(2, 1), (3, 40), (40, 1), (2400, 0.5)])
def test_small_and_fractional_jobs_finish(rows: int, epochs: float) -> None:
    script = Script(Run(4, divide="steps"), rows, epochs)
    script.run.finish(*map(script.add, "abcd"))
    assert len(set(script.seen)) >= min(1, epochs) * rows
    assert len(script.seen) <= 1.05 * epochs * rows + 4 * 2 * 4, "at most two extra steps of each learner"


def test_a_learner_with_other_data_takes_no_rows_away() -> None:
    script = Script(Run(1), rows=400)
    script.add("a", at_step_50=leave), Script(script.run, rows=399).add("b", at=0.5)
    script.add("a", at=30)
    script.finish(max_passes=1)


def test_a_learner_with_other_data_finishes_a_run_that_all_others_have_left() -> None:
    run = Run(1, limit_seconds=400)
    Script(run, rows=400).add("a", at_step_50=leave)
    run.finish(other := Script(run, rows=399).add("b", at=310))
    assert other.session.local_steps == 50


def test_steps_count_as_rows_in_a_loop_without_any(tmp_path: Path) -> None:
    run = Run(1)
    first = run.add("a", Job(steps=300, epochs=2), Learner.train)
    late = run.add("b", Job(), Learner.train, at=10)
    with logged(tmp_path) as events:
        run.finish(first, late)
    assert (first.session.local_steps, late.session.local_steps) == pytest.approx((200, 100), abs=4)
    assert [each["level"] for each in events("lr_not_scaled")] == ["warning"] * 2


@pytest.mark.parametrize(("every", "warnings"), [(1, 0), (100, 2)])
def test_a_rate_that_is_set_once_per_epoch_is_reported(every: int, warnings: int, tmp_path: Path) -> None:
    def train(me: Learner) -> None:
        while not me.session.finished:
            me.session.learning_rate(warm_up_and_decay)
            me.train(data=range(every))

    run = Run(2)
    for name in "ab":
        run.add(name, Job(steps=300, epochs=3), train)
    with logged(tmp_path) as events:
        run.finish()
    assert len(events("lr_not_scaled")) == warnings


def test_a_loop_without_the_sampler_is_credited_with_its_steps() -> None:
    run = Run(2)
    team = [run.add(name, Job(epochs=1, dataset_size=400, batch_size=4), Learner.train) for name in "ab"]
    run.finish(*team)
    assert [each.session.local_steps for each in team] == pytest.approx([50, 50], abs=2)


def test_a_map_style_dataset_is_divided_even_if_each_learner_takes_all_steps() -> None:
    script = Script(Run(2, steps=100), rows=1200)
    script.run.finish(*map(script.add, "ab"))
    assert len(script.seen) == pytest.approx(2 * 100 * 4, abs=8)
    assert len(set(script.seen)) >= 0.99 * len(script.seen), "independent orders would give 83%"


@pytest.mark.parametrize("declared", [{"a": 300, "b": 300}, {"a": 600, "b": 1}, {"a": 2400, "b": 2400}], ids=str)
def test_a_wrong_number_of_steps_is_reported_and_skips_no_data(declared: dict[str, int], tmp_path: Path) -> None:
    script = Script(Run(2, limit_seconds=400))
    for name, steps in declared.items():
        script.add(name, declared_steps=steps)
    with logged(tmp_path) as events:
        script.run.finish()
    assert len(set(script.seen)) >= 0.99 * script.rows
    assert {each["learner"] for each in events("rows_miscounted")} == {n for n in declared if declared[n] != 600}


@pytest.mark.parametrize(("declared_steps", "warnings"), [(40, 0), (80, 1)])
def test_too_many_steps_are_reported_even_if_epochs_are_short(
    declared_steps: int, warnings: int, tmp_path: Path
) -> None:
    script = Script(Run(1), rows=160, epochs=3)
    script.add("a", declared_steps=declared_steps, evaluates=True)
    with logged(tmp_path) as events:
        script.run.finish()
    assert len(events("rows_miscounted")) == warnings
    assert sum("batch_size" in each["message"] for each in events("finished_with_warning")) == warnings


@pytest.mark.parametrize(("rows", "drop_last"), [(7, True), (403, True), (403, False)])
@pytest.mark.slow
def test_rounding_down_the_steps_of_an_epoch_is_no_mistake(rows: int, drop_last: bool, tmp_path: Path) -> None:
    script = Script(Run(1), rows, epochs=20)
    learner = script.add("a", seconds=0.01, prefetch=0, declared_steps=rows // 4, drop_last=drop_last)
    with logged(tmp_path) as events:
        script.run.finish()
    assert learner.session.local_steps == 20 * (rows // 4)
    assert not events("rows_miscounted")


@pytest.mark.parametrize("sizes", [(40, 400), (400, 40)])
def test_the_largest_of_different_datasets_sets_the_length(sizes: tuple[int, int]) -> None:
    run = Run(2)
    scripts = {rows: Script(run, rows) for rows in sizes}
    run.finish(*(script.add(f"has-{rows}") for rows, script in scripts.items()))
    assert run.rounds.settings.steps == 100
    assert len(set(scripts[400].seen)) >= 0.97 * 400


def test_the_sampler_needs_the_size_of_the_dataset() -> None:
    run = Run(1)
    run.add("a", Job(steps=10, epochs=1), lambda me: me.session.sampler(range(40)))
    with pytest.raises(SettingError, match="dataset_size=40"):
        run.finish()


def test_four_learners_delay_the_decay_only_as_much_as_two() -> None:
    script = Script(Run(4))
    script.run.finish(*map(script.add, "abcd"))
    for fraction, rate in script.rates["c"][60:]:
        assert rate == pytest.approx(min(fraction / 0.1, 1, 2 * (1 - fraction) / 0.9), abs=0.04)


def test_the_rate_changes_smoothly_as_learners_come_and_go() -> None:
    script = Script(Run(1))
    script.add("a"), script.add("b", at=30, at_step_50=leave)
    script.finish()
    rates = [rate for fraction, rate in script.rates["a"] if fraction > 0.5]
    assert max(abs(later - earlier) for earlier, later in pairwise(rates)) < 0.05
    assert rates[0] < max(rates) <= 1
    assert rates[-1] < 0.01


def test_a_run_with_a_length_of_its_own_keeps_the_rate_of_the_script() -> None:
    script = Script(Run(2, steps=100), rows=800)
    script.run.finish(*map(script.add, "ab"))
    assert all(rate == warm_up_and_decay(fraction) for fraction, rate in script.rates["b"])


def test_a_run_from_a_checkpoint_shares_the_rest_of_the_epochs() -> None:
    script = Script(Run(4, steps=100, start_step=40, shares_job=True), rows=800)
    script.run.finish(*map(script.add, "abcd"))
    assert 480 <= len(set(script.seen)) <= len(script.seen) <= 500
    assert script.rates["a"][0][0] == 0.4


def test_a_hung_learner_does_not_raise_the_rate_of_the_other() -> None:
    script = Script(Run(2, limit_seconds=700))
    script.add("a"), script.add("b", at_step_50=lambda me: me.spend(1000))
    script.finish()
    fraction, rate = script.rates["a"][-100]
    assert rate == pytest.approx(warm_up_and_decay(fraction), rel=0.02)


def test_the_rate_recovers_after_a_learner_has_been_away() -> None:
    script = Script(Run(2), rows=4800)
    script.add("a"), script.add("b", at_step_50=leave), script.add("b", at=25)
    script.finish()
    assert next(rate for fraction, rate in script.rates["a"] if fraction > 0.5) == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize(("learners", "steps"), [(2, 300), (3, 200), (4, 150)])
def test_learners_with_whole_batches_divide_the_steps_and_make_no_extra_passes(learners: int, steps: int) -> None:
    script = Script(Run(learners, divide="steps"))
    team = [script.add(name) for name in "abcd"[:learners]]
    script.finish()
    assert script.run.rounds.settings.steps == steps
    assert [each.session.local_steps for each in team] == pytest.approx([steps] * learners, rel=0.03)
    progress = [fraction * steps for fraction, _ in script.rates["a"]]
    assert progress == pytest.approx(range(len(progress)), abs=10), "the others report every ten steps"


@pytest.mark.parametrize("restarted", ["a", "ab", "c"])
def test_learners_that_restart_after_a_crash_of_the_whole_run_repeat_no_rows(restarted: str) -> None:
    script = Script(Run(2, storage=VirtualStorage(0.01)))
    for name in "ab":
        script.add(name, at_step_50=die)
    script.run.network.at(5.5, partial(script.run.network.kill_syncer, 1))
    for index, name in enumerate(restarted):
        script.add(name, at=7 + 5 * index, seconds=0.05)
    script.finish(max_passes=1.06)
