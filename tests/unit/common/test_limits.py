"""Few open files, few threads: the limit is named, and nothing is left open. Each in the process or a child of it."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from child import output_of
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.errors import LimitReached
from decoupled_diloco.common.process import limits
from decoupled_diloco.common.process.limits import check_room
from decoupled_diloco.launcher.child_processes import spawn
from decoupled_diloco.learner.net.discovery import discover
from decoupled_diloco.learner.observer import Observer
from decoupled_diloco.learner.session import join
from decoupled_diloco.monitor.doctor.diagnose import diagnose
from decoupled_diloco.syncer.transport import Transport
from facts import assert_mentions, raises_with
from torch import nn
from transport import free_port

NOWHERE = "tcp://127.0.0.1:1"
FEW_THREADS = (  # root is above the limit
    "import os, resource",
    "os.getuid() or os.setuid(54321)",
    "resource.setrlimit(resource.RLIMIT_NPROC, (1, 1))",
)


def open_files() -> set[str]:
    return {path.name for path in Path("/proc/self/fd").iterdir()}


@contextmanager
def few_files(more: int) -> Iterator[None]:
    """So many more files may be opened than are open now."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    taken = {int(name) for name in open_files()}
    free = [number for number in range(soft) if number not in taken]
    resource.setrlimit(resource.RLIMIT_NOFILE, (free[more], hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def joins() -> None:
    join(nn.Linear(2, 2), None, address=NOWHERE, run="r", name="me")


NEEDS: dict[str, tuple[Callable[[], object], str]] = {
    "a join": (joins, "learner me"),
    "an observer": (lambda: Observer(NOWHERE, nn.Linear(2, 2), run="r", name="eye"), "observer eye"),
    "looking for a run": (lambda: discover(NOWHERE), "run"),
    "a syncer": (lambda: Transport(NOWHERE, "r", lambda *_: None), "syncer"),
    "a broker": (lambda: Broker(BrokerConfig(port=free_port())).start(), "broker"),
    "a doctor": (lambda: list(diagnose(NOWHERE)), "diloco doctor"),
}


@pytest.mark.parametrize("what", NEEDS)
def test_a_process_that_opens_sockets_names_the_limit_of_open_files_before_it_opens_any(what: str) -> None:
    work, who = NEEDS[what]
    before = open_files()
    with few_files(12), raises_with(LimitReached, who, "ulimit -n"):
        work()
    assert open_files() == before


def test_a_process_that_cannot_be_started_for_want_of_files_reports_it(tmp_path: Path) -> None:
    with few_files(2), raises_with(LimitReached, "ulimit -n"):
        spawn([sys.executable, "-c", "pass"], tmp_path / "err", threads=1)


def test_a_want_of_threads_or_processes_is_named() -> None:
    said = output_of(
        "from pathlib import Path",
        "from decoupled_diloco.common.errors import LimitReached",
        "from decoupled_diloco.common.process.limits import check_room",
        "from decoupled_diloco.launcher.child_processes import spawn",
        *FEW_THREADS,
        "for work in (lambda: check_room('me', files=0, threads=2),",
        "             lambda: spawn([sys.executable], Path(os.devnull), threads=1)):",
        "    try: work()",
        "    except LimitReached as error: print(error)",
    )
    first, second = said.splitlines()
    assert_mentions(first, "me", 2, 1, "ulimit -u")
    assert_mentions(second, "ulimit -u")


@pytest.mark.parametrize("command", ["broker", "doctor"])
def test_a_command_under_a_limit_ends_with_one_message(command: str) -> None:
    said = output_of(
        "from decoupled_diloco.cli.commands import run_command",
        "import contextlib, io, resource",
        "resource.setrlimit(resource.RLIMIT_NOFILE, (20, 20))",
        "with contextlib.redirect_stderr(io.StringIO()) as error:",
        f"    code = run_command([{command!r}])",
        "print(code, error.getvalue().splitlines()[-1])",
    )
    assert said.startswith("1 diloco: ")
    assert_mentions(said, 20, "ulimit -n")


def test_room_that_is_there_is_only_looked_at() -> None:
    before = open_files()
    check_room("me", files=50, threads=3)
    assert open_files() == before


V1 = "4:memory:/pod/me\n3:cpu,cpuacct:/pod/me\n2:pids:/other\n0::/"


@pytest.mark.parametrize(
    ("own", "files", "memory", "cores"),
    [
        (None, {}, None, 64),
        ("0::/", {"memory.max": "max", "cpu.max": "max 100000"}, None, 64),
        ("0::/", {"memory.max": "4096", "cpu.max": "250000 100000"}, 4096, 3),
        ("0::/pod/me", {"pod/me/memory.max": "8192", "pod/memory.max": "4096", "pod/me/cpu.max": "1 10"}, 4096, 1),
        (V1, {"memory/pod/me/memory.limit_in_bytes": "4096", "memory/other/memory.limit_in_bytes": "1"}, 4096, 64),
        (V1, {"memory/memory.limit_in_bytes": "4096"}, 4096, 64),
        (V1, {"memory/memory.limit_in_bytes": "9223372036854771712"}, None, 64),
        (V1, {"cpu,cpuacct/cpu.cfs_quota_us": "200000", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, None, 2),
        (V1, {"cpu,cpuacct/cpu.cfs_quota_us": "-1", "cpu,cpuacct/cpu.cfs_period_us": "100000"}, None, 64),
    ],
)
def test_the_lowest_limit_of_the_machine_and_its_cgroups_applies(
    own: str | None, files: dict[str, str], memory: int | None, cores: int, tmp_path: Path
) -> None:
    for name, content in (files | ({"own": own} if own else {})).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content + "\n")
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "OWN_CGROUPS", tmp_path / "own")
        patch.setattr(limits, "CGROUP_MOUNT", tmp_path)
        patch.setattr(os, "sched_getaffinity", lambda _: set(range(64)))
        assert (limits.usable_memory_bytes(), limits.usable_cores()) == (memory or physical, cores)
