"""How `diloco up` acts on exits: real children and a run folder, but no other part of a run."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from decoupled_diloco.common.errors import DilocoError, Diverged, Orphaned, SaveFailed, SettingError
from decoupled_diloco.common.run.folder import MANIFEST, VERSION_ZERO
from decoupled_diloco.launcher import restarts
from decoupled_diloco.launcher.child_processes import spawn
from decoupled_diloco.launcher.preflight import prepare
from decoupled_diloco.launcher.programs import Program, learner_devices
from decoupled_diloco.launcher.restarts import MAX_FAILURES, MAX_FAILURES_BEFORE_MERGE, Role
from decoupled_diloco.launcher.supervisor import Supervisor
from waiting import wait_for

FAILS = "echo 'Too many open files'; exit 1"
DIVERGES = f"echo 'diloco: the loss is NaN'; exit {Diverged.exit_code}"


@pytest.fixture
def supervisor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Supervisor]:
    """A run with two learners, of which nothing is started yet. Restarts have no delay."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(restarts, "FIRST_DELAY_SECONDS", 0.0)
    prepared = prepare({"run": "a", "learners": 2, "command": ("true",)})
    with prepared.lock:
        supervisor = Supervisor(prepared, show=lambda _: None)
        yield supervisor
        supervisor.processes.kill()


def add(supervisor: Supervisor, name: str, role: Role, script: str) -> None:
    supervisor.add(Program(name, role, lambda: spawn(["sh", "-c", script], supervisor.folder.stderr(name), threads=1)))


def until_aborted(supervisor: Supervisor, *, merged: bool) -> DilocoError:
    with pytest.raises(DilocoError) as raised:
        wait_for(lambda: supervisor.check_processes(merged=merged) is None, "the run is aborted")
    return raised.value


def until_retired(supervisor: Supervisor, name: str) -> None:
    child = supervisor.processes.children[name]
    wait_for(lambda: (supervisor.check_processes(merged=True), child.is_retired)[1], f"{name} stays down")


@pytest.mark.parametrize(("merged", "faults"), [(False, MAX_FAILURES_BEFORE_MERGE), (True, MAX_FAILURES)])
def test_a_service_that_cannot_start_ends_the_run_with_its_error(
    supervisor: Supervisor, merged: bool, faults: int
) -> None:
    add(supervisor, "broker", Role.SERVICE, FAILS)
    error = until_aborted(supervisor, merged=merged)
    assert "Too many open files" in str(error)
    assert ("--resume runs/a" in str(error)) == merged
    assert not isinstance(error, SettingError), "which would remove a new run's folder with the logs"
    assert supervisor.faults == faults


def test_a_diverged_learner_stays_down_and_the_last_one_ends_the_run(supervisor: Supervisor) -> None:
    add(supervisor, "learner-1", Role.LEARNER, DIVERGES)
    until_retired(supervisor, "learner-1")
    add(supervisor, "learner-2", Role.LEARNER, DIVERGES)
    error = until_aborted(supervisor, merged=True)
    assert str(error).startswith("the loss is NaN")
    assert (error.exit_code, supervisor.faults) == (Diverged.exit_code, 2)


def test_a_permanent_error_of_a_learner_that_the_quorum_needs_ends_the_run(supervisor: Supervisor) -> None:
    vars(supervisor.prepared.setup.settings)["quorum"] = 2
    add(supervisor, "learner-1", Role.LEARNER, DIVERGES)
    assert until_aborted(supervisor, merged=True).exit_code == Diverged.exit_code


def test_the_run_continues_without_its_evaluator_and_faults_survive_a_resume(supervisor: Supervisor) -> None:
    add(supervisor, "evaluator", Role.OPTIONAL, FAILS)
    until_retired(supervisor, "evaluator")
    assert supervisor.failure is None
    assert Supervisor(supervisor.prepared, show=lambda _: None).faults == MAX_FAILURES


def test_interrupting_the_scripts_of_a_finished_run_is_no_failure_to_save(supervisor: Supervisor) -> None:
    add(supervisor, "syncer", Role.SYNCER, """echo '{"state": "finished"}' > runs/a/summary.json""")
    until_retired(supervisor, "syncer")
    supervisor.stop()
    supervisor.check_saved()
    assert supervisor.finished


def add_joined_script(supervisor: Supervisor, name: str, script: str) -> None:
    add(supervisor, name, Role.SCRIPT, script)
    with supervisor.folder.log("syncer").open("a") as log:
        print(json.dumps({"event": "joined", "learner": name}), file=log)


def test_a_script_that_hangs_after_the_end_is_named_and_can_be_interrupted(supervisor: Supervisor) -> None:
    add_joined_script(supervisor, "learner-1", "sleep 600")
    add(supervisor, "syncer", Role.SYNCER, """echo '{"state": "finished"}' > runs/a/summary.json""")
    [message] = wait_for(lambda: supervisor.check_processes(merged=True), "the syncer has exited")
    assert "learner-1" in message
    assert (supervisor.finished, supervisor.is_done) == (True, False)
    supervisor.stop()
    supervisor.check_saved()
    assert (supervisor.processes.running(), supervisor.faults) == ({}, 0)


@pytest.mark.parametrize("code", [SettingError.exit_code, SaveFailed.exit_code], ids=["damaged", "unreachable"])
def test_learners_outlive_a_syncer_that_cannot_use_its_storage(supervisor: Supervisor, code: int) -> None:
    version_zero = supervisor.folder.path / "global" / VERSION_ZERO
    version_zero.mkdir(parents=True)
    (version_zero / MANIFEST).write_text("{}")  # the storage still seems to hold the run
    for name in supervisor.learners:
        os.mkfifo(name)
        add_joined_script(supervisor, name, f"read line < {name}; exit {Orphaned.exit_code}")
    add(supervisor, "syncer", Role.SYNCER, f"echo 'diloco: entry 7 is missing'; exit {code}")
    [message] = wait_for(lambda: supervisor.check_processes(merged=True), "the syncer has exited")
    assert "entry 7 is missing" in message

    Path("learner-1").write_text("the orphan timeout has passed\n")
    until_retired(supervisor, "learner-1")
    assert list(supervisor.processes.running()) == ["learner-2"]
    Path("learner-2").write_text("the orphan timeout has passed\n")
    assert "learner-2" in str(until_aborted(supervisor, merged=True))

    with pytest.raises(SaveFailed) as raised:
        supervisor.check_saved()
    assert "-9" not in str(raised.value), "the syncer was not killed"


def test_unusable_storage_ends_the_run_at_once_if_no_learner_holds_the_model(supervisor: Supervisor) -> None:
    add(supervisor, "learner-1", Role.SCRIPT, "sleep 600")
    add(supervisor, "syncer", Role.SYNCER, f"echo 'diloco: entry 7 is missing'; exit {SettingError.exit_code}")
    assert str(until_aborted(supervisor, merged=True)) == "entry 7 is missing"


def test_a_syncer_has_the_minutes_that_saving_a_large_model_takes(
    supervisor: Supervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    add(supervisor, "syncer", Role.SYNCER, "trap 'sleep 0.5; exit 0' TERM; sleep 600 & echo ready; wait")
    wait_for(lambda: supervisor.folder.stderr("syncer").read_text(), "its signal handler is installed")
    clock, steady = SimpleNamespace(**vars(time)), time.monotonic
    clock.monotonic = lambda: 200 * steady()
    monkeypatch.setattr("decoupled_diloco.launcher.supervisor.time", clock)
    monkeypatch.setattr("decoupled_diloco.launcher.child_processes.time", clock)
    process = supervisor.processes.children["syncer"].process
    supervisor.stop()
    assert process is not None
    assert process.returncode == 0


@pytest.mark.parametrize(
    ("device", "gpus", "expected"),
    [
        ("cuda", 4, ["cuda:0", "cuda:1"]),
        ("cuda", 1, ["cuda:0", "cuda:0"]),
        ("cuda", 0, ["cuda", "cuda"]),
        ("cuda:1", 4, ["cuda:1", "cuda:1"]),
        ("auto", 4, ["auto:0", "auto:1"]),
        ("cpu", 4, ["cpu", "cpu"]),
    ],
)
def test_learners_are_spread_over_the_gpus(
    monkeypatch: pytest.MonkeyPatch, device: str, gpus: int, expected: list[str]
) -> None:
    monkeypatch.setattr("torch.cuda.device_count", lambda: gpus)
    assert learner_devices(device, 2) == expected
