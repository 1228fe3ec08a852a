"""When `diloco up` stops restarting a process: real children and a run folder, but no other part of a run."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from decoupled_diloco.common.config import LocalOptions, RunSettings, TaskSettings
from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.child_processes import spawn
from decoupled_diloco.launcher.config import UpConfig
from decoupled_diloco.launcher.supervisor import FALSE_STARTS, FALSE_STARTS_LATER, Supervisor
from decoupled_diloco.launcher.up import join_inputs
from waiting import wait_for

FAILS = "import sys; sys.exit('Too many open files')"
LIVES = "import time; time.sleep(600)"


@pytest.fixture
def supervisor(tmp_path: Path) -> Iterator[Supervisor]:
    """A run with two learners, of which nothing is started yet."""
    folder = RunFolder(tmp_path / "runs" / "a")
    (folder.path / "logs").mkdir(parents=True)
    config = SimpleNamespace(learners=2, host=None, broker_port=1, redis=None, data=None)
    setup = SimpleNamespace(settings=RunSettings(run="a"), storage="")
    supervisor = Supervisor(
        cast("Any", SimpleNamespace(folder=folder, config=config, setup=setup, local=LocalOptions(), command=None))
    )
    yield supervisor
    supervisor.processes.kill()


def fails_again(supervisor: Supervisor, name: str, times: int, *, merged: bool) -> list[str]:
    """`name` fails once more, after it did so often before."""
    command = [sys.executable, "-S", "-c", FAILS]
    child = supervisor.processes.add(name, lambda: spawn(command, supervisor.folder.stderr(name), threads=1))
    child.false_starts = times
    return wait_for(lambda: supervisor.check_processes(merged=merged), f"{name} has failed again")


def lives(supervisor: Supervisor, name: str, code: str = LIVES) -> None:
    command = [sys.executable, "-S", "-c", code]
    supervisor.processes.add(name, lambda: spawn(command, supervisor.folder.stderr(name), threads=1))


@pytest.mark.parametrize("name", ["broker", "syncer", "learner-1"])
def test_before_anything_was_merged_a_process_that_cannot_start_ends_the_run_with_its_last_words(
    supervisor: Supervisor, name: str
) -> None:
    assert fails_again(supervisor, name, FALSE_STARTS - 2, merged=False)
    with pytest.raises(
        DilocoError, match=rf"^{name} failed 5 times .*exit code 1.*last line of output: Too many open files"
    ):
        fails_again(supervisor, name, FALSE_STARTS - 1, merged=False)


@pytest.mark.parametrize("name", ["redis", "broker", "syncer"])
def test_a_run_under_way_ends_too_once_what_it_needs_cannot_start_for_minutes(
    supervisor: Supervisor, name: str
) -> None:
    lives(supervisor, "learner-1")
    assert fails_again(supervisor, name, FALSE_STARTS_LATER - 2, merged=True)
    with pytest.raises(
        DilocoError, match=rf"^{name} failed 10 times .*once fixed, continue with `diloco up --resume .*runs/a`"
    ):
        fails_again(supervisor, name, FALSE_STARTS_LATER - 1, merged=True)


def test_a_run_under_way_does_without_a_learner_but_not_without_any(supervisor: Supervisor) -> None:
    lives(supervisor, "learner-2")
    assert fails_again(supervisor, "learner-1", 100, merged=True)
    supervisor.processes.children["learner-1"].restart_at = None
    supervisor.processes.kill()
    with pytest.raises(DilocoError, match=r"^learner-2 failed 10 times"):
        fails_again(supervisor, "learner-2", FALSE_STARTS_LATER - 1, merged=True)


def test_an_evaluator_that_cannot_start_ends_nothing(supervisor: Supervisor) -> None:
    assert fails_again(supervisor, "evaluator", 100, merged=False)
    assert fails_again(supervisor, "evaluator", 100, merged=True)


def test_what_keeps_a_process_from_being_started_at_all_is_among_the_last_words(supervisor: Supervisor) -> None:
    lives(supervisor, "broker")
    child = supervisor.processes.children["broker"]
    child.false_starts, child._launch = FALSE_STARTS, lambda: spawn([""], supervisor.folder.stderr("broker"), threads=1)
    supervisor.processes.kill()
    child.process, child.restart_at = None, time.monotonic()
    with pytest.raises(DilocoError, match=r"last line of output: .*(Permission denied|No such file)"):
        supervisor.check_processes(merged=False)


def test_a_syncer_has_the_minutes_that_saving_a_large_model_takes(
    supervisor: Supervisor, monkeypatch: pytest.MonkeyPatch
) -> None:
    saves = "import os, signal, time; signal.signal(15, lambda *_: (time.sleep(0.5), os._exit(0))); print(flush=True); "
    lives(supervisor, "syncer", saves + LIVES)
    wait_for(lambda: supervisor.folder.stderr("syncer").read_text(), "its signal handler is installed")
    clock, steady = SimpleNamespace(**vars(time)), time.monotonic
    clock.monotonic = lambda: 200 * steady()
    monkeypatch.setattr("decoupled_diloco.launcher.supervisor.time", clock)
    monkeypatch.setattr("decoupled_diloco.launcher.child_processes.time", clock)
    process = supervisor.processes.children["syncer"].process
    supervisor.stop()
    assert process is not None
    assert process.returncode == 0


def exits(supervisor: Supervisor, name: str, code: int) -> list[str]:
    """`name` exits with `code`, after an earlier start that succeeded."""
    lives(supervisor, name, f"print('diloco: the reason'); raise SystemExit({code})")
    supervisor.processes.children[name].starts = 2
    return wait_for(lambda: supervisor.check_processes(merged=True), f"{name} has exited")


@pytest.mark.parametrize("name", ["broker", "syncer", "learner-1", "evaluator"])
def test_an_interrupted_process_is_restarted_and_is_no_fault(supervisor: Supervisor, name: str) -> None:
    (message,) = exits(supervisor, name, 143)
    assert message.startswith(f"{name} was stopped; restarting in")
    child = supervisor.processes.children[name]
    assert child.restart_at is not None
    assert (supervisor.faults, child.false_starts) == (0, 0)


def test_a_learner_that_reaches_an_invalid_row_stays_down(supervisor: Supervisor) -> None:
    cast("Any", supervisor.prepared).local = LocalOptions(model="org/model")
    supervisor.folder.log("learner-1").write_text('{"event":"joined"}\n')
    assert exits(supervisor, "learner-1", 2) == ["learner-1 failed and will not be restarted: the reason"]
    assert "restarting in" in exits(supervisor, "learner-2", 2)[0], "it was refused, and has not trained"


def test_a_diverged_learner_stays_down_and_the_last_one_ends_the_run(supervisor: Supervisor) -> None:
    code = 7
    assert exits(supervisor, "learner-1", code) == ["learner-1 failed and will not be restarted: the reason"]
    assert supervisor.processes.children["learner-1"].restart_at is None
    with pytest.raises(DilocoError, match=r"^the reason$") as raised:
        exits(supervisor, "learner-2", code)
    assert raised.value.exit_code == code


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
    supervisor: Supervisor, monkeypatch: pytest.MonkeyPatch, device: str, gpus: int, expected: list[str]
) -> None:
    commands: list[list[str]] = []
    monkeypatch.setattr("torch.cuda.device_count", lambda: gpus)
    monkeypatch.setattr(supervisor.prepared, "config", UpConfig(device=device, redis="redis://127.0.0.1:1"))
    monkeypatch.setattr(supervisor, "_add", lambda _name, arguments, *_: commands.append(arguments))
    supervisor.start()
    assert [words[words.index("--device") + 1] for words in commands if "--device" in words] == expected


def test_a_permanent_error_of_a_learner_that_the_quorum_needs_ends_the_run(supervisor: Supervisor) -> None:
    vars(supervisor.prepared.setup.settings)["quorum"] = 2
    with pytest.raises(DilocoError, match=r"^the reason$"):
        exits(supervisor, "learner-1", 7)


def test_the_join_command_names_only_what_the_run_cannot_supply() -> None:
    on_hub, in_folder = TaskSettings(model="org/it", model_commit="a" * 40), TaskSettings(model="/it")
    local, remote = (UpConfig(data=Path("a.jsonl"), host=host) for host in (None, "hub"))
    assert join_inputs(TaskSettings(), UpConfig()) == []
    assert join_inputs(on_hub, local) == ["--data", "a.jsonl"]
    assert join_inputs(in_folder, local) == ["--model", "/it", "--data", "a.jsonl"]
    assert join_inputs(in_folder, remote) == ["--model", "FOLDER", "--data", "FILE"]


def test_faults_are_still_counted_after_a_resume(supervisor: Supervisor) -> None:
    fails_again(supervisor, "evaluator", 0, merged=True)
    assert Supervisor(supervisor.prepared).faults == supervisor.faults == 1
