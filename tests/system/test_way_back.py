"""docs/operate/recovery.md on real processes: a diverged run is rolled back. Also Ctrl-C, which loses nothing."""

from __future__ import annotations

import json
import re
import shutil
import sys
from pathlib import Path
from typing import Any

import http_client
import pytest
import regression_script
from decoupled_diloco.common.run.folder import RunFolder
from run import FRAGMENTS, Process, Run
from safetensors.torch import load_file
from transport import free_port
from waiting import wait_for

pytestmark = pytest.mark.slow

SCRIPT = (sys.executable, regression_script.__file__)
BREAKS_AT = 140


def diloco(place: Path, *arguments: str, code: int = 0) -> Process:
    with Process(place, *arguments) as process:
        assert process.wait(240) == code, process.output
    return process


def up(place: Path, *arguments: str, code: int = 0) -> Process:
    return diloco(place, "up", "--no-dashboard", "--broker-port", str(free_port()), *arguments, code=code)


def checkpoints(place: Path, run: str) -> list[dict[str, Any]]:
    return list(json.loads(diloco(place, "status", run, "--json").out.read_text())["checkpoints"])


def loss_of(file: Path) -> float:
    model = regression_script.new_model()
    model.load_state_dict(load_file(file))
    return regression_script.evaluate(model)


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def diverged(tmp_path_factory: pytest.TempPathFactory) -> Process:
    options = ("--run", "old", "--sync-every", "6", "--checkpoint-every", "20")
    return up(tmp_path_factory.mktemp("way-back"), *options, "--", *SCRIPT, str(BREAKS_AT))


def test_the_summary_names_the_way_back_and_it_gives_exactly_the_evaluated_model(diverged: Process) -> None:
    place = diverged.place
    (best,) = (row for row in checkpoints(place, "old") if row["best"])
    assert re.search(r"warning: .*eval_loss.*--init runs/old@best", diverged.output)
    assert re.search(rf"step {best['step']} .*diloco export runs/old --best", diverged.output)
    alert = r'"kind":"model","level":"warning",[^}]*eval_loss[^}]*--init [^ ]*old@best'
    assert re.search(alert, (place / "runs/old/report.html").read_text())
    diloco(place, "export", "old", "--best", "--to", "best.safetensors")
    assert loss_of(place / "best.safetensors") == pytest.approx(best["evaluation_loss"], rel=1e-5)
    assert loss_of(place / "runs/old/model.safetensors") > 2 * best["evaluation_loss"]


def test_a_new_run_continues_from_the_best_step_and_leaves_the_old_one_untouched(diverged: Process) -> None:
    place = diverged.place
    (best,) = (row for row in checkpoints(place, "old") if row["best"])
    before = contents(place / "runs/old")
    new = up(place, "--run", "new", "--init", "old@best", "--outer-lr", "0.9", "--", *SCRIPT)
    step, loss = min((int(a), float(b)) for a, b in re.findall(r"starts at step (\d+) with loss (\S+)", new.output))
    assert step == best["step"]
    assert loss == pytest.approx(best["evaluation_loss"], rel=1e-5)
    folder = RunFolder(place / "runs/new")
    settings, summary = folder.setup().settings, folder.summary()
    assert (settings.sync_every, settings.outer_lr, summary["step"]) == (6, 0.9, regression_script.STEPS)
    assert min(row["local_steps"] for row in summary["learners"]) <= regression_script.STEPS - step + 2
    assert loss_of(folder.model) < best["evaluation_loss"]
    assert contents(place / "runs/old") == before


def test_a_step_that_is_missing_or_damaged_lists_the_others(diverged: Process, tmp_path: Path) -> None:
    shutil.copytree(diverged.place / "runs/old", tmp_path / "runs/old")
    steps = [row["step"] for row in checkpoints(tmp_path, "old") if row["bytes"]]
    assert len(steps) > 4
    assert str(steps[1]) in diloco(tmp_path, "export", "old", "--step", "999", code=2).error_message
    assert str(steps[1]) in up(tmp_path, "--init", "old@999", code=2).error_message
    assert "--run" in up(tmp_path, "--run", "old", "--init", f"old@{steps[1]}", "--", *SCRIPT, code=2).error_message
    min((tmp_path / "runs/old/global").glob("checkpoint-*/tensors.safetensors")).write_bytes(b"damaged")
    before = contents(tmp_path / "runs/old")
    exported = diloco(tmp_path, "export", "old", "--step", str(steps[0]), code=2)
    started = up(tmp_path, "--init", f"old@{steps[0]}", "--", *SCRIPT, code=2)
    for refused in (exported, started):
        assert re.search(rf"step {steps[0]} is damaged.* {steps[1]}\b", refused.output)
    assert contents(tmp_path / "runs/old") == before
    assert [path.name for path in (tmp_path / "runs").iterdir()] == ["old"]


def test_a_syncer_finds_the_old_run_next_to_its_storage_as_under_helm(diverged: Process, tmp_path: Path) -> None:
    shutil.copytree(diverged.place / "runs/old/global", tmp_path / "volume/old")
    options = ("--run", "new", "--own-model", "--dir", "scratch", "--storage", "volume/new", "--check")
    diloco(tmp_path, "syncer", *options, "--init", "old@best")
    assert "volume/other" in diloco(tmp_path, "syncer", *options, "--init", "other@best", code=2).error_message


def test_the_built_in_task_goes_back_with_a_lower_rate(tmp_path: Path) -> None:
    with Run(tmp_path, "--eval-every", "0.5", "--checkpoint-every", "30", steps=120, evaluator=True) as run:
        run.final_metrics()
    rows = checkpoints(tmp_path, "it")
    assert rows[-1]["evaluation_step"] == rows[-1]["step"] == 120
    assert min(row["evaluation_loss"] or 99 for row in rows) == next(
        row["evaluation_loss"] for row in rows if row["best"]
    )
    step = rows[-2]["step"]
    assert "--width" in up(tmp_path, "--init", f"it@{step}", "--width", "64", code=2).error_message
    up(tmp_path, "--run", "new", "--init", f"it@{step}", "--inner-lr", "1e-4")
    folder = RunFolder(tmp_path / "runs/new")
    task, first = folder.setup().task, folder.evaluations()[0]
    assert task is not None
    assert (task.width, task.inner_lr, first["t"], folder.summary()["step"]) == (32, 1e-4, step, 120)
    assert first["val_loss"] < 5  # 5.545 for a new model


@pytest.mark.parametrize("has_script", [False, True], ids=["built-in", "script"])
def test_ctrl_c_merges_the_last_deltas(tmp_path: Path, *, has_script: bool) -> None:
    options = ("--run", "it", "--steps", "100000", "--no-dashboard", "--broker-port", str(free_port()))
    with Process(tmp_path, "up", *options, "--", *SCRIPT) if has_script else Run(tmp_path) as run:
        log = tmp_path / "runs/it/logs/syncer.jsonl"
        wait_for(lambda: log.exists() and log.read_text().count('"contributors":2') > 4 * FRAGMENTS, "both train", 180)
        assert run.interrupt(60) == 130
    folder = RunFolder(tmp_path / "runs/it")
    events = [json.loads(line) for line in log.read_text().splitlines()]
    final = {event["fragment"]: event for event in events if event["event"] == "merged"}
    assert sum(event["last_deltas"] > 0 for event in final.values()) >= len(final) / 2  # the rest were in open rounds
    assert folder.summary()["tokens_pending"] == 0
    for name in ("learner-1", "learner-2"):
        output = folder.log(name).read_text()
        assert "last_deltas_delivered" in output
        assert "reached its end" not in output


def test_up_gives_its_dashboard_the_token_from_the_environment(tmp_path: Path) -> None:
    port, token = free_port(), "a-long-enough-secret"
    options = ("--learners", "0", "--dashboard-port", str(port), "--broker-port", str(free_port()))
    with Process(tmp_path, "up", *options, environment={"DILOCO_DASHBOARD_TOKEN": token}) as run:
        wait_for(
            lambda: any("dashboard of" in log.read_text() for log in tmp_path.rglob("dashboard.err")), "it serves", 90
        )
        assert [http_client.get(port, f"/api/view?token={each}")[0] for each in ("", token)] == [401, 200]
        run.interrupt(60)
    assert token not in run.output
