"""`diloco export --best` finds the lowest evaluation, whenever the syncer was down."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from decoupled_diloco import Session, join
from decoupled_diloco.common.files import append_lines
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.final_report import export_model, find_kept
from deployment import join_deployed
from logged import logged
from safetensors.torch import load_file
from syncer_run import SyncerRun, syncer_run
from torch import Tensor, nn
from waiting import wait_for


@pytest.fixture
def run(tmp_path: Path) -> Iterator[SyncerRun]:
    with syncer_run(tmp_path, fragments=2, overlap=1, steps=10**6, checkpoint_every=0) as run:
        RunFolder(tmp_path).write_setup(Setup(settings=run.settings, task=None))
        yield run


def train(session: Session, model: nn.Linear, merges: float = 4) -> None:
    """Train for this many merges, or until the run ends."""
    target = sum(session.adapter.versions) + merges

    def step() -> bool:
        model.weight.data += 1
        return not session.step(1) or sum(session.adapter.versions) >= target

    wait_for(step, "the global model changes")


def evaluate(session: Session, model: nn.Linear, loss: float) -> Tensor:
    with session.global_weights():
        session.log(eval_loss=loss)
        return model.weight.detach().clone()


def wait_until_recorded(run: SyncerRun, loss: float) -> None:
    wait_for(lambda: any(row["value"] == loss for row in RunFolder(run.directory).logged()), f"{loss} is recorded")


def check_best(run: SyncerRun, weight: Tensor) -> None:
    run.stop()
    folder = RunFolder(run.directory)
    best = find_kept(folder, "best")
    assert best.evaluation is not None
    assert best.evaluation.loss == 0.1
    assert torch.equal(load_file(export_model(folder, kept=best))["weight"], weight)


@pytest.mark.parametrize("outage", ["crash", "stop", "crash before the write"])
def test_an_evaluation_survives_a_restart_of_the_syncer(run: SyncerRun, outage: str) -> None:
    model = nn.Linear(4, 4)
    with join(model, None, address=run.address, run="run") as session:
        train(session, model)
        if outage == "crash before the write":
            best = evaluate(session, model, 0.1)
            wait_until_recorded(run, 0.1)
            run.crash()
            (run.directory / "global" / "best.json").unlink()
        else:
            getattr(run, outage)()
            best = evaluate(session, model, 0.1)
        run.start(listen_seconds=1.0)
        train(session, model)
        evaluate(session, model, 0.3)
        wait_until_recorded(run, 0.3)
    check_best(run, best)


@pytest.mark.parametrize(("outage", "is_finished"), [("crash", False), ("crash", True), ("stop", False)])
def test_close_delivers_the_last_evaluation_to_the_next_syncer(
    run: SyncerRun, monkeypatch: pytest.MonkeyPatch, outage: str, is_finished: bool
) -> None:
    monkeypatch.setenv("DILOCO_MAY_STOP", "1")
    model = nn.Linear(4, 4)

    def restart() -> None:
        wait_for(lambda: session._link.mailbox.leaving, "the script closes its session")
        run.start(listen_seconds=1.0)

    with (
        ThreadPoolExecutor() as pool,
        join_deployed(model, None, address=run.address, run="run", notice_seconds=120) as session,
    ):
        evaluate(session, model, 0.3)
        train(session, model)
        wait_until_recorded(run, 0.3)
        if is_finished:
            session.stop_run()
            session.finish()
        getattr(run, outage)()
        best = evaluate(session, model, 0.1)
        pool.submit(restart)
    wait_for(lambda: run.syncer.core, "the syncer is back")
    check_best(run, best)
    assert RunFolder(run.directory).summary()["logged"]["eval_loss"]["value"] == 0.1


def test_an_evaluation_that_cannot_be_delivered_is_named(run: SyncerRun) -> None:
    with logged(run.directory) as events:
        with join_deployed(nn.Linear(4, 4), None, address=run.address, run="run", notice_seconds=0) as session:
            run.crash()
            session.log(eval_loss=0.1)
        assert [event["names"] for event in events("metrics_not_sent")] == ["eval_loss"]


def test_the_export_warns_if_a_better_model_was_not_kept(run: SyncerRun, capfd: pytest.CaptureFixture[str]) -> None:
    model = nn.Linear(4, 4)
    with join(model, None, address=run.address, run="run") as session:
        best = evaluate(session, model, 0.1)
        wait_until_recorded(run, 0.1)
    check_best(run, best)
    assert "lower loss" not in capfd.readouterr().err
    row = {"at": 1.0, "learner": "a", "name": "eval_loss", "step": 7, "value": 0.05}
    append_lines(RunFolder(run.directory).logged_file, [json.dumps(row)])
    check_best(run, best)
    assert "step 7 had a lower loss (0.05)" in capfd.readouterr().err


def test_the_values_of_a_learner_that_has_left_survive_a_crash(run: SyncerRun) -> None:
    model = nn.Linear(4, 4)
    with join(model, None, address=run.address, run="run") as session:
        evaluate(session, model, 0.1)
        wait_until_recorded(run, 0.1)
        train(session, model)
    run.crash()
    run.start()
    wait_for(lambda: run.syncer.core, "the syncer is back")
    run.stop()
    assert RunFolder(run.directory).summary()["logged"]["eval_loss"]["value"] == 0.1


def test_a_confirmed_evaluation_survives_a_crash_after_its_learner_has_left(run: SyncerRun) -> None:
    model = nn.Linear(4, 4)
    with join(model, None, address=run.address, run="run") as session:
        train(session, model)
        best = evaluate(session, model, 0.1)
        wait_for(lambda: not session._link.mailbox.metrics.has_values, "the syncer confirms the evaluation")
        run.crash()
        session.abort()
    (run.directory / "global" / "best.json").unlink()  # as if its write had been queued behind a checkpoint
    run.start()
    wait_for(lambda: run.syncer.core, "the syncer is back")
    check_best(run, best)
    assert RunFolder(run.directory).summary()["logged"]["eval_loss"]["value"] == 0.1
