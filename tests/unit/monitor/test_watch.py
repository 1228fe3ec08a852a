"""When `diloco status --watch` begins and ends."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.run.folder import REPORTED_PART, RunFolder, Setup


def up() -> Iterator[None]:
    """Change the run's folder as `diloco up` does, one stage at a time."""
    yield  # the preflight checks
    folder = RunFolder.create(Path("runs/it"), Setup(settings=RunSettings(run="it", steps=8), task=TaskSettings()))
    yield
    lock = folder.lock()
    assert lock is not None
    with lock:
        yield
        (folder.path / "summary.json").write_text(json.dumps({"state": "finished", "step": 8, "steps_total": 8}))
        yield
        evaluation = {"t": 8, "part": REPORTED_PART, "size": "full", "val_loss": 2.125, "seconds": 1.0}
        folder.evaluations_file.write_text(json.dumps(evaluation) + "\n")
    yield


def test_a_watch_lasts_from_before_the_start_to_the_final_evaluation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    stages = up()
    clock = SimpleNamespace(**vars(time) | {"sleep": lambda _: next(stages)})
    monkeypatch.setattr("decoupled_diloco.monitor.watch.time", clock)
    assert run_command(["status", "it", "--watch"]) == 0
    first, *_, last = capsys.readouterr().out.splitlines()
    assert "finished" not in first
    assert "2.125" in last


def test_a_watch_waits_for_the_redis_of_a_named_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def press_ctrl_c(_seconds: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("decoupled_diloco.monitor.watch.time", SimpleNamespace(**vars(time) | {"sleep": press_ctrl_c}))
    assert run_command(["status", "it", "--watch", "--redis", "redis://127.0.0.1:1/0"]) == 0
