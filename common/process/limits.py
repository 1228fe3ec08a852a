"""Resource limits of this process: memory, CPU cores, open files and threads.

Files and threads are checked before ZeroMQ opens sockets, since libzmq aborts the process when it runs out of either.
"""

from __future__ import annotations

import errno
import math
import os
import sys
import threading
from contextlib import suppress
from pathlib import Path

try:
    import resource
except ImportError:  # Windows has no such limits
    resource = None  # type: ignore[assignment]

from ..errors import LimitReached
from ..files import nearest_existing

RESERVED_FILES = 8
"""Descriptors reserved for other uses: a log file, a tape, a host name lookup, a late import."""
NO_THREAD = "can't start new thread"
"""The message of Python's RuntimeError when a thread cannot be started. It has no type or errno of its own."""
OWN_CGROUPS = Path("/proc/self/cgroup")
OWN_MOUNTS = Path("/proc/self/mountinfo")
CGROUP_MOUNT = Path("/sys/fs/cgroup")


def usable_memory_bytes() -> int:
    """Return the machine's memory, or the limit of this process's container (cgroup v1 or v2) if that is lower."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for group in _cgroups("memory"):
        limits += _read_limit(group, "memory.max") or _read_limit(group, "memory.limit_in_bytes")
        limits += _read_limit(group, "memory.high")
    return min(limits)


def is_memory_backed(path: Path) -> bool:
    """Return whether files at `path`, which need not exist yet, are on a tmpfs or ramfs. Only Linux can tell."""
    with suppress(OSError):
        device = nearest_existing(path).stat().st_dev
        for line in OWN_MOUNTS.read_bytes().splitlines():
            if line.split()[2].decode() == f"{os.major(device)}:{os.minor(device)}":
                return line.partition(b" - ")[2].split()[0] in (b"tmpfs", b"ramfs")
    return False


def usable_cores() -> int:
    """Return the number of cores that the CPU affinity and the container's CPU quota allow, rounded up."""
    limits = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    for group in _cgroups("cpu"):
        match _read_limit(group, "cpu.max") or _read_limit(group, "cpu.cfs_quota_us", "cpu.cfs_period_us"):
            case [quota, period]:
                limits.append(math.ceil(quota / period))
    return min(limits)


def _cgroups(controller: str) -> list[Path]:
    """Return the folders of this process's cgroup and of its ancestors, whose limits apply too.

    Some may not exist: a container can have its own cgroup mounted as the root.
    """
    folders = []
    with suppress(OSError):  # not Linux
        for line in OWN_CGROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):  # cgroup v2 lists no controllers
                own = Path(path.lstrip("/"))
                folders += [CGROUP_MOUNT / controllers / group for group in (own, *own.parents)]
    return folders


def _read_limit(group: Path, *files: str) -> list[int]:
    """Return the numbers in a cgroup's files, or [] if a file is missing or sets no limit ("max" or -1)."""
    try:
        words = [word for file in files for word in (group / file).read_text().split()]
    except OSError:
        return []
    return [int(word) for word in words] if all(word.isdecimal() for word in words) else []


def check_room(who: str, *, files: int, threads: int) -> None:
    """Raise LimitReached, naming the limit, unless this process can open `files` files and start `threads` threads."""
    files += RESERVED_FILES
    opened: list[int] = []
    try:
        while len(opened) < files:
            opened.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
    except OSError as error:
        raise LimitReached(f"{who} needs {files} more open files: {_files_message()}") from error
    finally:
        for descriptor in opened:
            os.close(descriptor)
    end = threading.Event()
    waiting = [threading.Thread(target=end.wait, daemon=True) for _ in range(threads)]
    try:
        for thread in waiting:
            thread.start()
    except RuntimeError as error:
        raise LimitReached(f"{who} needs {threads} more threads: {_threads_message()}") from error
    finally:
        end.set()
        for thread in waiting:
            if thread.ident is not None:
                thread.join()


def limit_of(error: BaseException) -> str:
    """Return a message that names the resource limit behind `error`, or "" if no limit caused it."""
    number = getattr(error, "errno", None)  # ZeroMQ's errors have it, too
    if number in (errno.EMFILE, errno.ENFILE):
        return _files_message()
    no_process = isinstance(error, BlockingIOError) and error.filename is None
    if no_process or (isinstance(error, RuntimeError) and NO_THREAD in str(error)):
        return _threads_message()
    return ""


def raise_file_limit() -> None:
    """Raise this process's limit of open files to the hard limit. For processes that serve many connections."""
    if resource is not None:
        with suppress(OSError, ValueError):
            _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def file_limit() -> int:
    """Return how many files this process may have open at a time."""
    soft = -1 if resource is None else resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if soft < 0 else soft


def _files_message() -> str:
    return f"this process may have {_limit('RLIMIT_NOFILE')} files open at a time (ulimit -n); raise that limit"


def _threads_message() -> str:
    return (
        f"its user may have {_limit('RLIMIT_NPROC')} processes and threads at a time (ulimit -u), and a container has "
        "its own limit; raise the one that is reached"
    )


def _limit(name: str) -> str:
    number = getattr(resource, name, None)
    soft = -1 if number is None else resource.getrlimit(number)[0]
    return "any number of" if soft < 0 else str(soft)
