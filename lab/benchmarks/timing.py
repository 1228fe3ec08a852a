"""Timing helpers: interleaved medians, CPU time of processes, and loopback traffic."""

from __future__ import annotations

import math
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from statistics import median

ROUNDS = 7
COPY_BYTES = 8
"""Bytes that a copy of an f32 vector reads and writes for each element."""


def medians(calls: Mapping[str, Callable[[], object]], rounds: int = ROUNDS) -> dict[str, float]:
    """Return the median seconds of each call. Calls are interleaved, so that other load affects them equally.

    This is the CPU time of the calling thread.
    """
    seconds: dict[str, list[float]] = {name: [] for name in calls}
    for turn in range(rounds + 1):
        for name, call in calls.items():
            began = time.thread_time()
            call()
            if turn:  # the first call is a warm-up
                seconds[name].append(time.thread_time() - began)
    return {name: median(each) for name, each in seconds.items()}


def cpu_seconds(pid: int) -> float:
    """Return a process's CPU time so far; nan except on Linux."""
    return time.clock_gettime((~pid << 3) | 2) if sys.platform == "linux" else math.nan  # the kernel's CPU clock of pid


def thread_cpu_seconds(thread: threading.Thread) -> float:
    """CPU time of a thread of this process so far; nan where the system has no such clock."""
    clock_of = getattr(time, "pthread_getcpuclockid", None)
    return time.clock_gettime(clock_of(thread.ident)) if clock_of else math.nan


def loopback_bytes() -> float:
    """Return the bytes sent over loopback by all processes so far; nan if the system does not count them."""
    try:
        lines = Path("/proc/net/dev").read_text("ascii").splitlines()
    except OSError:
        return math.nan
    return next((float(line.split()[9]) for line in lines if line.split()[:1] == ["lo:"]), math.nan)


def loopback_seconds(size: int) -> float:
    """Return the seconds that one loopback TCP connection needs for `size` bytes; median of three."""
    return median(_carry(size) for _ in range(3))


def _carry(size: int) -> float:
    chunk = bytes(2**20)
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sender:
        receiver, _ = server.accept()
        with receiver:

            def send() -> None:
                for first in range(0, size, len(chunk)):
                    sender.sendall(chunk[: size - first])

            thread = threading.Thread(target=send, daemon=True)
            began, left, room = time.perf_counter(), size, bytearray(len(chunk))
            thread.start()
            while left:
                left -= receiver.recv_into(room)
            thread.join()
            return time.perf_counter() - began
