"""`diloco up -- COMMAND` with shell scripts as copies, and without the services (tests/extras/test_launch.py)."""

from __future__ import annotations

import json
import os
import shutil
import signal
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import DilocoError, Diverged, SettingError
from decoupled_diloco.common.net.auth_keys import Key, KeyRing, revoke
from decoupled_diloco.launcher import repeated_errors, restarts
from decoupled_diloco.launcher.child_processes import Tail
from decoupled_diloco.launcher.command import Command, split_gpus, visible_gpus
from decoupled_diloco.launcher.hub import REMOTE, key_file
from decoupled_diloco.launcher.preflight import prepare
from decoupled_diloco.launcher.supervisor import Supervisor
from facts import assert_mentions, raises_with
from run import wait_until_ended
from waiting import wait_for

Start = Callable[..., tuple[Supervisor, list[str]]]


def syncer_logs(event: str, learner: str = "{learner}") -> str:
    return f"echo '{json.dumps({'event': event, 'learner': learner})}' >> runs/a/logs/syncer.jsonl; "


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Starts copies of a shell script. Returns their supervisor, and the list that receives their output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    monkeypatch.setattr(restarts, "FIRST_DELAY_SECONDS", 0.0)

    def start(script: str, **options: Any) -> tuple[Supervisor, list[str]]:
        prepared = prepare({"run": "a", "learners": 1, "command": ("sh", "-c", script), **options})
        stack.enter_context(prepared.lock)
        assert prepared.command is not None
        shown: list[str] = []
        supervisor = Supervisor(prepared, shown.extend)
        stack.callback(supervisor.processes.kill)
        supervisor.start_learners()
        return supervisor, shown

    with ExitStack() as stack:
        yield start


def supervise(supervisor: Supervisor, until: Callable[[], object] = lambda: False) -> None:
    wait_for(lambda: (supervisor.check_processes(merged=False), until())[1], "the copies get that far")


def test_each_copy_has_its_own_name_gpus_and_port(start: Start) -> None:
    script = "echo {learner} $DILOCO_NAME $DILOCO_COPY $CUDA_VISIBLE_DEVICES $DILOCO_RUN $MASTER_PORT; sleep 600"
    supervisor, shown = start(script, learners=2)
    supervise(supervisor, lambda: len(shown) == 2)
    first, second = (line.rpartition(" ") for line in sorted(shown))
    assert first[0] == "[learner-1] learner-1 learner-1 1 4,5 a"
    assert second[0] == "[learner-2] learner-2 learner-2 2 6,7 a"
    assert int(first[2]) != int(second[2])


@pytest.mark.parametrize(("gpus", "expected"), [("01234567", "01|23|45"), ("01", "0|1|0"), ("", "||")])
def test_gpus_are_divided_evenly_or_shared(gpus: str, expected: str) -> None:
    assert "|".join(map("".join, split_gpus(list(gpus), 3))) == expected


def test_gpus_are_counted_with_nvidia_smi(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine has no GPUs, so a shell script prints the listing of one with three."""
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\nprintf '0\\n1\\n2\\n'\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert visible_gpus("auto") == ["0", "1", "2"]
    assert visible_gpus("cuda:2") == ["2"]
    with raises_with(SettingError, "cuda:3", 3):
        visible_gpus("cuda:3")


def test_an_unusable_device_is_refused_before_anything_is_written(start: Start, tmp_path: Path) -> None:
    with raises_with(SettingError, "--device cuda:9"):
        start("true", device="cuda:9")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("script", "kind", "facts", "starts"),
    [
        ("exit 1", SettingError, ["learner-1", "exit code 1", "joined"], 1),
        ("exit 0", SettingError, ["learner-1", "attach(trainer)"], 1),
        (syncer_logs("joined") + "exit 1", DilocoError, ["learner-1", "exit code 1", "--resume runs/a"], 3),
        (syncer_logs("joined") + "exit 7", DilocoError, ["exit code 7"], 1),
        (syncer_logs("joined") + "exit 0", DilocoError, ["session.step()", "session.finish()"], 1),
    ],
)
def test_a_script_that_cannot_finish_the_run_stops_it(
    start: Start, script: str, kind: type[DilocoError], facts: list[str], starts: int
) -> None:
    supervisor, shown = start(f"printf 'last words' >&2; {script}")
    with raises_with(kind, *facts):
        supervise(supervisor)
    assert shown == ["[learner-1] last words"] * starts


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("sh train.sh", "sh train.sh"),
        ("sh train.sh secret", "sh train.sh ..."),
        ("sh -c secret", "sh ..."),
        ("env TOKEN=secret sh", "env ..."),
    ],
)
def test_the_join_hint_names_the_command_without_its_arguments(command: str, shown: str) -> None:
    assert Command(command.split(), Path.cwd()).abbreviated() == shown.split()


def test_a_script_whose_session_diverged_is_not_restarted(start: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(
        "from decoupled_diloco.common.errors import Diverged\n"
        "from decoupled_diloco.common.process.outcome import records_errors\n"
        "@records_errors\n"
        "def step(): raise Diverged('the loss is NaN')\n"
        "step()\n"
    )
    supervisor, _ = start(syncer_logs("joined") + f"{sys.executable} train.py")
    with pytest.raises(DilocoError, match="the loss is NaN") as raised:
        supervise(supervisor)
    assert (raised.value.exit_code, supervisor.faults) == (Diverged.exit_code, 1)


@pytest.mark.parametrize(("message", "expected"), [("same", ["same"]), ("{learner}", ["learner-1", "learner-2"])])
def test_each_refusal_is_shown_once_while_the_run_lasts(
    start: Start, tmp_path: Path, message: str, expected: list[str]
) -> None:
    (tmp_path / "train.py").write_text(
        "import sys\n"
        "from decoupled_diloco.common.errors import SettingError\n"
        "from decoupled_diloco.common.process.outcome import records_errors\n"
        "error = SettingError('refused: ' + sys.argv[1])\n"
        "@records_errors\n"
        "def step(): raise error\n"
        "step()\n"
    )
    supervisor, shown = start(syncer_logs("joined") + f"{sys.executable} train.py {message}", learners=2)
    with raises_with(DilocoError, "refused"):
        wait_for(lambda: shown.extend(supervisor.check_processes(merged=False)), "both copies are given up on")
    assert sorted(line.rpartition(" ")[2] for line in shown if "refused: " in line) == expected
    assert all("refused: " in supervisor.folder.stderr(name).read_text() for name in supervisor.learners)


def test_a_warning_is_shown_as_often_as_any_one_copy_gives_it() -> None:
    repeated = repeated_errors.RepeatedErrors()
    line = "12:00:00 warning: the link is slow"
    assert repeated.without_repetition(line, "learner-1") == "warning: the link is slow"
    assert not repeated.without_repetition(line, "learner-2")
    assert repeated.without_repetition(line, "learner-2") == "warning: the link is slow"
    assert not repeated.without_repetition(line, "learner-1")


def test_warnings_about_different_shards_are_both_shown() -> None:
    repeated = repeated_errors.RepeatedErrors()
    for name, shard in (("learner-1", 3), ("learner-2", 7)):
        warning = f"warning: shard {shard} cannot be read (shard_failed shard={shard})"
        assert repeated.without_repetition(f"12:00:00 {warning}", name) == warning


def test_a_warning_of_several_copies_is_shown_once(start: Start, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(
        "import os, sys\n"
        "from decoupled_diloco.common.log import get_logger\n"
        "from decoupled_diloco.learner.terminal import configure_script_log\n"
        "configure_script_log()\n"
        "log = get_logger('learner')\n"
        "log.info('joined', learner=sys.argv[1])\n"
        "log.warning('slow', message=f'a step takes {os.getpid()} ms')\n"
        "log.warning('other', message='only ' + sys.argv[1], seconds=3)\n"
        "print('done', flush=True)\n"
        "os.execlp('sleep', 'sleep', '60')\n"
    )
    supervisor, shown = start(syncer_logs("joined") + f"{sys.executable} train.py {{learner}}", learners=2)
    supervise(supervisor, lambda: sum(line.endswith("done") for line in shown) == 2)
    assert sum("warning: a step takes" in line for line in shown) == 1
    assert "[learner-1] warning: only learner-1 (other seconds=3)" in shown
    assert "[learner-2] warning: only learner-2 (other seconds=3)" in shown
    assert not any("joined" in line for line in shown)
    assert all('"event":"joined"' in supervisor.folder.log(name).read_text() for name in supervisor.learners)


def test_a_preempted_copy_is_always_restarted(start: Start) -> None:
    supervisor, shown = start(syncer_logs("joined") + "echo started; exit 143")
    supervise(supervisor, lambda: len(shown) > restarts.MAX_SCRIPT_FAILURES)
    assert (supervisor.faults, supervisor.failure) == (0, None)


def test_the_run_continues_for_a_remote_learner(start: Start) -> None:
    supervisor, _ = start(syncer_logs("joined") + syncer_logs("joined", "remote-1"), host="127.0.0.1")
    (message,) = wait_for(lambda: supervisor.check_processes(merged=True), "the copy exits")
    assert_mentions(message, "learner-1")
    assert supervisor.processes.children["learner-1"].is_retired
    assert supervisor.failure is None


def test_a_failure_after_the_end_is_reported_and_not_retried(start: Start) -> None:
    supervisor, _ = start(syncer_logs("joined") + syncer_logs("finished") + "exit 1")
    supervise(supervisor, lambda: supervisor.failure)
    assert supervisor.processes.children["learner-1"].is_retired
    assert supervisor.faults == 1


def test_a_script_that_does_not_join_gets_a_notice(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decoupled_diloco.launcher.supervisor.JOIN_NOTICE_SECONDS", 0.01)
    supervisor, _ = start("sleep 600")
    (message,) = wait_for(lambda: supervisor.check_processes(merged=False), "the notice is due")
    assert_mentions(message, "learner-1", "attach(trainer)")


def test_workers_in_other_sessions_die_with_their_launcher(start: Start) -> None:
    supervisor, shown = start("setsid sh -c 'echo $$; exec sleep 600' & env -i sleep 600 & echo $!; wait")
    supervise(supervisor, lambda: len(shown) == 2)
    os.kill(supervisor.processes.running()["learner-1"], signal.SIGKILL)
    wait_until_ended([int(line.split()[1]) for line in shown])


def test_output_is_shown_as_a_terminal_would_leave_it(tmp_path: Path) -> None:
    with (tmp_path / "out").open("wb", buffering=0) as file:
        file.write(b"before the resume\n")
        tail = Tail(tmp_path / "out")
        file.write(b"\x1b[31m  red\x1b[0m\r\n\r10%\r20% \xc3")
        assert tail.lines() == ["  red"]
        file.write(b"\xa9\nrest")
        assert (tail.lines(), tail.lines(flush=True), tail.lines(flush=True)) == (["20% é"], ["rest"], [])


def test_resume_repeats_the_command_unless_the_folder_is_a_copy(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start("true")[0].prepared.lock.close()
    monkeypatch.chdir("runs")
    resumed = prepare({"resume": Path("a")})
    resumed.lock.close()
    assert resumed.command == Command(["sh", "-c", "true"], tmp_path)
    assert (resumed.config.learners, resumed.config.device, resumed.config.evaluator) == (1, "auto", False)
    shutil.copytree("a", "downloaded")
    with pytest.raises(SettingError, match="add `-- COMMAND`"):
        prepare({"resume": Path("downloaded")})


def test_a_hub_keeps_its_key_private_and_does_not_revive_a_revoked_one(tmp_path: Path) -> None:
    prepared = prepare({"run": "a", "directory": tmp_path, "learners": 0, "host": "127.0.0.1", "quorum": 2})
    prepared.lock.close()
    folder = prepared.folder
    file = key_file(folder, REMOTE)
    key = Key.load(file)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert KeyRing(folder.keys).grants == [key.grant]
    assert not key.may_be_called("learner-1")
    revoke(folder.keys, role="learner", run="a", name=REMOTE)
    assert Key.load(key_file(folder, REMOTE)) == key
    assert KeyRing(folder.keys).grants == []
