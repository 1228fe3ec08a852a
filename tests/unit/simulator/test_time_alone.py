"""The estimate for one machine, compared with the same script alone in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.hardware import Hardware
from decoupled_diloco.common.run.metrics import RunMetrics
from decoupled_diloco.learner.state.identity import Script
from decoupled_diloco.monitor.worth import describe_worth
from diloco_lab.simulator.network import VirtualStorage
from facts import assert_mentions
from scripted_run import Learner, Run


def two_epochs(steps_per_epoch: int = 100) -> Job:
    return Job(epochs=2, dataset_size=400, batch_size=400 / steps_per_epoch)


def add(run: Run, name: str, seconds: float, length: Job | Script | None = None, on: Hardware | None = None) -> Learner:
    return run.add(name, length or two_epochs(), lambda me: me.train(seconds), hardware=on)


def finish(run: Run) -> RunMetrics:
    run.finish()
    return run.network.syncer.status.run_metrics(run.network.rounds, "finished")


def test_the_estimate_matches_a_lone_run_that_compiles_and_evaluates() -> None:
    def script(me: Learner) -> None:
        me.spend(4)
        me.train(0.1, pause=0.5, swaps=True)

    lone, four = Run(1), Run(4)
    lone.add("a", two_epochs(), script)
    for name in "abcd":
        four.add(name, two_epochs(), script)
    alone, together = finish(lone), finish(four)
    assert together.passes == pytest.approx(2, rel=0.02)
    assert (together.alone_epochs, together.alone_steps) == (2, 200)
    assert together.alone_seconds == pytest.approx(alone.seconds, rel=0.05)
    assert describe_worth(alone) == ""


def test_the_fastest_learner_is_remembered_after_it_has_left_and_the_syncer_has_restarted() -> None:
    run = Run(2, storage=VirtualStorage())
    add(run, "small", 0.2)
    run.add("large", two_epochs(25), lambda me: me.train(0.3, range(15)).close())
    run.network.at(10, lambda: run.network.kill_syncer(2))
    metrics = finish(run)
    assert metrics.term == run.rounds.term + 1
    assert metrics.alone_seconds == pytest.approx(50 * 0.3, rel=0.05)
    assert_mentions(describe_worth(metrics), "2.0 epochs", "machine (large)", "slower")


def test_an_outage_counts_as_time_even_if_the_first_learner_has_left() -> None:
    run = Run(1, storage=VirtualStorage())
    run.add("first", two_epochs(), lambda me: me.train(0.3, range(40)).close())
    run.add("second", two_epochs(), lambda me: me.train(0.2), at=10)
    run.network.at(15, lambda: run.network.kill_syncer(10))
    assert finish(run).seconds == pytest.approx(10 + 160 * 0.2, abs=2)


def test_a_run_that_ends_early_is_compared_for_the_part_that_is_done() -> None:
    run = Run(2)
    learners = [add(run, "a", 0.2), add(run, "b", 0.4)]
    run.network.at(12, lambda: run.rounds.end_early("stopped", 12))
    metrics = finish(run)
    assert metrics.alone_seconds == pytest.approx(0.2 * sum(each.session.local_steps for each in learners), rel=0.05)


def test_a_length_in_steps_gains_data_and_no_time() -> None:
    run = Run(2)
    for name in "ab":
        add(run, name, 0.1, Job(steps=50))
    assert_mentions(describe_worth(finish(run)), "50 steps", "no time", "2.0 times")


@pytest.mark.parametrize(
    ("fastest_first", "expected"),
    [
        ([Hardware("home"), Hardware("home")], ""),
        ([Hardware("home", "gpu"), Hardware("home", "gpu")], ""),
        ([Hardware("cloud"), Hardware("home"), Hardware("home"), Hardware("home"), Hardware("home")], ""),
        ([Hardware("cloud"), Hardware("home"), Hardware("home")], "fastest machine"),
        ([Hardware("home", "gpu-0"), Hardware("home", "gpu-1")], "fastest learner"),
        ([Hardware("home", cores=1), Hardware("home", cores=2)], "fastest learner"),
    ],
)
def test_learners_that_share_a_processor_are_no_measure_of_it(fastest_first: list[Hardware], expected: str) -> None:
    run = Run(len(fastest_first))
    for number, hardware in enumerate(fastest_first):
        add(run, f"l{number}", 0.3 if number else 0.1, two_epochs(25), on=hardware)
    sentence = describe_worth(finish(run))
    assert expected in sentence if expected else not sentence


def test_sites_with_their_own_data_are_not_compared() -> None:
    run = Run(2)
    for name in "ab":
        add(run, name, 0.1, Script(two_epochs(15), shared_data=False))
    assert finish(run).alone_seconds is None


def test_a_gain_is_qualified_if_much_work_was_lost() -> None:
    run = RunMetrics(run="it", state="finished", merges=9, seconds=2460, tokens_reported=100, tokens_lost=2)
    run = replace(run, alone_seconds=4500, alone_epochs=2, alone_learner="a", alone_is_machine=True)
    assert describe_worth(run) == "2.0 epochs in 41 min; the fastest machine (a) alone would have needed about 75 min"
    assert_mentions(describe_worth(replace(run, tokens_lost=40)), "40%", "lost")
