"""The recorded calls alone reproduce the state of the rounds, whoever reads that state in between."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.syncer.rounds.pacing import ABSENT_LEARNER_SECONDS
from decoupled_diloco.syncer.rounds.recording import open_tape
from decoupled_diloco.syncer.rounds.rounds import Rounds
from diloco_lab.simulator.replay import ReplayedRounds
from diloco_lab.simulator.tape_reader import read_tape
from rounds_driver import SIZES, RoundsDriver


@contextmanager
def replayed_on_exit(folder: Path, sizes: list[int], **options: Any) -> Iterator[RoundsDriver]:
    settings = RunSettings(sync_every=96, fragments=len(sizes), **options)
    tape = open_tape(folder, settings, sizes, term=1)
    assert tape is not None
    with closing(tape):
        driver = RoundsDriver(Rounds(settings, sizes, 1, tape))
        yield driver
    replay = ReplayedRounds(read_tape(folder).syncer)
    for number, row in enumerate(replay.file.rows, 2):
        replay.take(number, row)
    assert replay.rounds.to_record() == driver.rounds.to_record()
    assert replay.rounds.ending == driver.rounds.ending


def test_a_tape_reproduces_the_step_of_an_early_end(tmp_path: Path) -> None:
    with replayed_on_exit(tmp_path, SIZES) as driver:
        worker = driver.join("a", 1, step_seconds=0.125)
        driver.step(worker, 2)
        driver.tick()
        driver.tick(2.0)
        worker.step_seconds *= 2
        driver.step(worker, 8)
        driver.rounds.end_early("stopped", driver.now)
        driver.tick()
        assert {round_.t for round_ in driver.rounds.open.by_fragment.values() if round_.drains} == {10}


def test_a_tick_that_ends_the_run_without_a_decision_is_recorded(tmp_path: Path) -> None:
    with replayed_on_exit(tmp_path, [100], overlap=1) as driver:
        driver.join("silent", 1)
        idle = replace(driver.join("idle", 2).heartbeat(), remaining=(0,))
        while driver.rounds.is_running:
            driver.rounds.heartbeat(idle, driver.now)
            driver.tick()
            driver.tick(1.0)
        assert driver.now == 100 + ABSENT_LEARNER_SECONDS
