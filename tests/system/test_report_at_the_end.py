"""`diloco evaluator --report` in a run without `diloco up`: the same results, also if it is started later."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from by_hand import evaluator, learner, syncer
from decoupled_diloco.common.config import LearnerConfig, RunSettings, TaskSettings
from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.files import write_json
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher import final_report
from decoupled_diloco.launcher.final_report import evaluate_and_report
from facts import assert_mentions, raises_with
from run import Process
from transport import running_broker
from waiting import wait_for

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, Process]]:
    """A run that went through its steps by itself, and the evaluator that reported it."""
    place = tmp_path_factory.mktemp("finished")
    with (
        running_broker() as broker,
        evaluator(place, broker, "--report") as judged,
        syncer(place, broker, "--quorum", "2") as served,
        learner(place, broker) as trained,
    ):
        wait_for(RunFolder(place / "runs" / "it").evaluations, "the evaluator is there before training begins", 120)
        with learner(place, broker, "b") as second:
            assert second.wait(120) == 0, second.output
        assert trained.wait(120) == 0, trained.output
        assert served.wait(60) == 0, served.output
        assert judged.wait(120) == 0, judged.output
        yield place, judged


def check_shown(place: Path, process: Process) -> None:
    shown = process.out.read_text("utf-8")
    assert re.search(r"validation loss +\d\.\d+ nats per byte", shown), shown
    assert "trained 12 steps" in shown, shown
    assert_mentions(shown, "200 bytes")
    assert_mentions(shown, "model.safetensors", "report.html")
    folder = place / "runs" / "it"
    assert '"state":"finished"' in (folder / "report.html").read_text()
    assert (folder / "metrics.csv").read_text().count("\n") > 1


def test_a_finished_run_is_shown_as_by_up(finished: tuple[Path, Process]) -> None:
    check_shown(*finished)


def test_an_evaluator_that_starts_again_after_the_end_shows_it_again_and_ends_well(
    finished: tuple[Path, Process],
) -> None:
    place, _ = finished
    for name in ("report.html", "metrics.csv"):
        (place / "runs" / "it" / name).unlink()
    evaluations = (place / "runs" / "it" / "evaluations.jsonl").read_text()
    with evaluator(place, "tcp://127.0.0.1:1", "--report", "--join-timeout", "1") as again:
        assert again.wait(60) == 0, again.output
        check_shown(place, again)
    assert (place / "runs" / "it" / "evaluations.jsonl").read_text() == evaluations


def test_an_evaluator_whose_syncer_is_back_to_tell_the_end_ends_well(finished: tuple[Path, Process]) -> None:
    place, _ = finished
    with (
        running_broker() as broker,
        evaluator(place, broker, "--report") as again,
        syncer(place, broker, "--serve-finished") as served,
    ):
        assert served.wait(60) == 0, served.output
        assert again.wait(60) == 0, again.output
        check_shown(place, again)


def test_without_its_run_an_evaluator_of_one_that_continues_is_at_a_loss(finished: tuple[Path, Process]) -> None:
    place, _ = finished
    folder = RunFolder(place / "runs" / "it")
    setup = (folder.path / "settings.json").read_text()
    try:
        kept = folder.setup()
        folder.write_setup(replace(kept, settings=replace(kept.settings, steps=10_000)))
        with evaluator(place, "tcp://127.0.0.1:1", "--report", "--join-timeout", "1") as again:
            assert again.wait(60) == 3, again.output
        assert not folder.is_finished()
    finally:
        (folder.path / "settings.json").write_text(setup)
    assert folder.is_finished()


def test_an_evaluator_that_is_stopped_reports_nothing(tmp_path: Path) -> None:
    with (
        running_broker() as broker,
        evaluator(tmp_path, broker, "--report") as judged,
        syncer(tmp_path, broker, steps=10**6),
        learner(tmp_path, broker),
    ):
        record = tmp_path / "runs" / "it" / "evaluations.jsonl"
        wait_for(lambda: record.exists() and record.read_text(), "it judges", 90)
        judged.signal(signal.SIGTERM)
        assert judged.wait(30) == 143, judged.output
        assert judged.out.read_text() == ""


def test_a_folder_that_never_tells_of_the_end_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(final_report, "_SUMMARY_SECONDS", 0.3)
    folder = RunFolder.create(tmp_path / "it", Setup(settings=RunSettings(steps=20), task=TaskSettings()))
    write_json(folder.path / "summary.json", {"state": "finished", "t": 10})  # the end that it had before
    monkeypatch.setattr("decoupled_diloco.recipes.evaluator.main", lambda *given: [given[-1](), 0][1])
    with raises_with(DilocoError, "it/summary.json", "0.3 s", "--dir"):
        evaluate_and_report(LearnerConfig(broker="tcp://h:1", name="e", directory=folder.path), None, 1.0)
    assert json.loads((folder.path / "summary.json").read_text())["t"] == 10
