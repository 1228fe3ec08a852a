"""Two machines on one: a second network namespace, behind a link whose rate the Linux kernel limits."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from .delay_line import delay_line

BURST_SECONDS = 0.001
"""An idle link saves up at most this much sending time, so that short transfers do not exceed its rate."""
QUEUE_MS = 20


@dataclass(frozen=True)
class Link:
    """A link from this process's network namespace to the far one."""

    far_namespace: str
    interface: str = "link0"
    """The name of both ends."""
    near_host: str = "10.0.0.1"
    far_host: str = "10.0.0.2"

    @property
    def far_prefix(self) -> tuple[str, ...]:
        """The words to put before a command, to run it at the far end."""
        return ("nsenter", f"--net={self.far_namespace}")


@contextmanager
def limited_link(megabit: int, round_trip_ms: int = 0) -> Iterator[Link]:
    """Create a link of `megabit` Mbit/s in each direction. Call this under `unshare --map-root-user --net`.

    With `round_trip_ms`, every packet also passes through a program that delays it by half of that time.
    """
    # This process keeps the far namespace alive until its input closes, which also happens if the caller is killed.
    command = ["unshare", "--net", "sh", "-c", "echo ready; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if holder.stdout is None or not holder.stdout.readline():
            raise subprocess.CalledProcessError(holder.wait(), command)
        link = Link(f"/proc/{holder.pid}/ns/net")
        name = link.interface
        burst_bytes = round(BURST_SECONDS * megabit * 1e6 / 8)
        queue_ms = max(QUEUE_MS, round_trip_ms)  # TCP needs a queue of one round trip to keep the link busy
        limit = f"tbf rate {megabit}mbit burst {burst_bytes} latency {queue_ms}ms"
        interfaces = delay_line(name, holder.pid, round_trip_ms / 2000) if round_trip_ms else _veth(name, holder.pid)
        with interfaces:
            for prefix, host in (((), link.near_host), (link.far_prefix, link.far_host)):
                _run("ip link set dev lo up", prefix)
                _run(f"ip address add {host}/24 dev {name}", prefix)
                _run(f"ip link set dev {name} up", prefix)
                _run(f"tc qdisc add dev {name} root {limit}", prefix)
            yield link


@contextmanager
def _veth(name: str, far_pid: int) -> Iterator[None]:
    _run(f"ip link add name {name} type veth peer name {name} netns {far_pid}")
    try:
        yield
    finally:
        _run(f"ip link delete dev {name}")  # the kernel would do so too late for the next link to take its name


def _run(command: str, prefix: tuple[str, ...] = ()) -> None:
    subprocess.run([*prefix, *command.split()], check=True)
