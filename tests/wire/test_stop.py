"""A run's length and its early end, with real sockets and checkpoints."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco import Job, RunStopped, Session, SettingError, join
from decoupled_diloco.broker.acl import Rule
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.net.auth_keys import Key, KeyRing
from decoupled_diloco.common.net.messages import Plane
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.preflight import AlreadyFinished, prepare, syncer_config
from decoupled_diloco.learner.arguments import may_stop
from decoupled_diloco.monitor.read_status import read_summary
from decoupled_diloco.monitor.watch import line
from facts import assert_mentions, numbers_in
from logged import logged
from syncer_run import SyncerRun, syncer_run
from torch import nn
from waiting import wait_for


def restart(run: SyncerRun, folder: Path, **options: Any) -> None:
    run.stop()
    config = syncer_config({"own_model": True, "directory": folder, "broker": run.address, "learners": 1, **options})
    run.start(**vars(replace(config, listen_seconds=0.2)))


def train(session: Session, model: nn.Linear, steps: int) -> None:
    for _ in range(steps):
        model.weight.data += 1
        if not session.step(1):
            return


def test_the_length_and_an_early_end_survive_restarts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, model = tmp_path / "run", nn.Linear(4, 4)
    with logged(tmp_path) as events, syncer_run(tmp_path) as run:
        restart(run, folder)
        with join(model, None, address=run.address, run="run", job=Job(steps=60, epochs=3)) as session:
            assert session.progress.steps == session.adapter.settings.steps == 60
            assert numbers_in(events("run_length")[-1]["message"]) == [3, 60], "epochs and steps"
            train(session, model, 20)
            assert not session.stop_run()
        wait_for(lambda: run.rounds.clock.t == 20, "the last report has arrived")
        assert not events("length_differs") + events("epochs_differ")

        restart(run, folder)
        with join(model, None, address=run.address, run="run", job=Job(steps=999)) as session:
            assert numbers_in(events("epochs_differ")[0]["message"]) == [999 / 20, 3], "in epochs"
            train(session, model, 10)
        wait_for(lambda: run.rounds.clock.t == 30, "the last report has arrived")
        assert run_command(["stop", str(folder), "--broker", run.address]) == 0
        assert_mentions(capsys.readouterr().out, "finished", "step 30", 60)

        restart(run, folder, serve_finished=True)
        status = read_summary(RunFolder(folder))
        assert_mentions(status.metrics.ended_early or "", "operator")
        assert_mentions(line(status), "finished", "30/60", "1.50 of 3", status.metrics.ended_early)
        assert RunFolder(folder).has_finished(60)
        with join(model, None, address=run.address, run="run", job=Job(steps=60)) as session:
            assert (session.finished, session.progress.step) == (True, 30)

        restart(run, folder, steps=70)
        before = model.weight.clone()
        with join(model, None, address=run.address, run="run", job=Job(steps=60)) as session:
            train(session, model, 1000)
            assert (session.finished, session.local_steps) == (True, 40)
        assert torch.all(model.weight > before)

        restart(run, folder, steps=1000)
        monkeypatch.setenv("DILOCO_MAY_STOP", "1")
        with join(model, None, address=run.address, run="run") as session:
            train(session, model, 5)
            assert (session.stop_run(), session.progress.step) == (True, 75)


def test_a_learner_key_may_end_the_run_only_if_granted(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DILOCO_MAY_STOP", "1")
    for name, options in {"guest": [], "owner": ["--may-stop"]}.items():
        assert run_command(["keys", "new", "--role", "learner", "--run", "it", "--name", name, *options]) == 0
        key = Key.load(Path(f"it.learner.{name}.key"))
        rule = Rule.of(KeyRing(Path("keys")).grants[-1], Plane.CONTROL)
        assert may_stop(key) == bool(rule.fits(f"it/stop/{name}/".encode())) == (name == "owner")
        assert not rule.fits(f"other/stop/{name}/".encode())
    assert run_command(["stop", "it", "--key", "it.learner.guest.key"]) == 2
    assert_mentions(capsys.readouterr().err, "it.learner.guest.key", "run it", "--may-stop")


def test_a_run_that_ended_early_names_the_length_that_continues_it(tmp_path: Path) -> None:
    folder, model = tmp_path / "run", nn.Linear(4, 4)
    with syncer_run(tmp_path) as run:
        restart(run, folder, steps=60)
        with join(model, None, address=run.address, run="run") as session:
            train(session, model, 20)
        wait_for(lambda: run.rounds.clock.t == 20, "the last report has arrived")
        assert run_command(["stop", str(folder), "--broker", run.address]) == 0
        run.stop()
    for given in ({}, {"steps": 40}):
        with pytest.raises(AlreadyFinished, match="--steps above 60;"):
            prepare({"resume": folder, "learners": 0, **given})
    prepare({"resume": folder, "learners": 0, "steps": 61}).lock.close()


def test_only_more_time_continues_a_run_that_ran_out_of_it(tmp_path: Path) -> None:
    folder, model = tmp_path / "run", nn.Linear(4, 4)
    with syncer_run(tmp_path) as run:
        restart(run, folder, steps=10**9, max_time=0.5)
        with join(model, None, address=run.address, run="run") as session:
            train(session, model, 10**9)
        reached = session.progress.step
        run.stop()
        assert_mentions(line(read_summary(RunFolder(folder))), "--max-time", f"{reached} of {10**9} steps")
        for given in ({}, {"steps": 10**10}, {"max_time": 0.5}):
            with pytest.raises((AlreadyFinished, SettingError), match=r"(raise|higher) --max-time"):
                prepare({"resume": folder, "learners": 0, **given})

        restart(run, folder, max_time=3600.0)
        assert not RunFolder(folder).has_finished(10**9, 3600)
        with join(model, None, address=run.address, run="run") as session:
            assert (session.finished, session.progress.step) == (False, reached)
            assert 0.3 / 3600 < session.progress.fraction < 0.1


def test_a_dismissed_learner_exits_with_its_work_merged_and_can_join_the_resumed_run(tmp_path: Path) -> None:
    folder, model = tmp_path / "run", nn.Linear(4, 4)
    with syncer_run(tmp_path) as run:
        restart(run, folder, steps=10**9, sync_every=10**6, fragments=2, overlap=1, adopt="rebase")
        with join(model, None, address=run.address, run="run") as session:
            train(session, model, 5)
            wait_for(lambda: session.step(1) and any(session.adapter.versions), "the only scheduled round is over")
            run.syncer.dismiss()
            with pytest.raises(SystemExit, match="9"):
                train(session, model, 10**9)
        assert (session.adapter.run_stopped, session.finished) == (True, False)
        wait_for(lambda: run.has_exited, "the syncer stops by itself")
        summary = RunFolder(folder).summary()
        assert (summary["state"], summary["tokens_merged"]) == ("stopped", session.adapter.tokens)

        restart(run, folder)
        with join(model, None, address=run.address, run="run") as session:
            assert session.step(1)


def test_a_learner_that_waits_for_the_start_is_dismissed_too(tmp_path: Path) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path) as run, ThreadPoolExecutor() as pool:
        restart(run, tmp_path / "run", wait_for=2)
        joining = pool.submit(join, nn.Linear(4, 4), None, address=run.address, run="run")
        wait_for(lambda: events("arrived"), "the learner waits")
        run.syncer.dismiss()
        with pytest.raises(RunStopped):
            joining.result(60)
