"""Delays IP packets between two network namespaces, also on kernels without netem.

A TCP proxy would acknowledge data early. Delaying packets makes handshakes and congestion control pay the round trip.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from errno import EIO
from pathlib import Path

from decoupled_diloco.common.process.run_module import module_command

TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
MAX_PACKET_BYTES = 65_535


@contextmanager
def delay_line(name: str, far_pid: int, delay_seconds: float) -> Iterator[None]:
    """Create an interface `name` here and in the network namespace of `far_pid`, with this delay in each direction."""
    with _tun_device(name) as far:
        subprocess.run(["ip", "link", "set", "dev", name, "netns", str(far_pid)], check=True)
        with _tun_device(name) as near:
            command = [*module_command(__name__), str(near), str(far), str(delay_seconds)]
            with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=(near, far)):
                yield


@contextmanager
def _tun_device(name: str) -> Iterator[int]:
    with Path("/dev/net/tun").open("r+b", buffering=0) as device:
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_NO_PI))
        yield device.fileno()


def forward(near: int, far: int, delay_seconds: float, stop: int) -> None:
    """Pass packets between two file descriptors after a delay, until `stop` becomes readable."""
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        readable, _, _ = select.select([near, far, stop], [], [], timeout)
        if stop in readable:
            return
        now = time.monotonic()
        for source in readable:
            target = far if source == near else near
            in_flight.append((now + delay_seconds, target, os.read(source, MAX_PACKET_BYTES)))
        while in_flight and in_flight[0][0] <= now:
            _, target, packet = in_flight.popleft()
            try:
                os.write(target, packet)
            except OSError as error:
                is_interface_down = error.errno == EIO  # the two ends do not come up at the same moment
                if not is_interface_down:
                    raise


if __name__ == "__main__":
    forward(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), stop=sys.stdin.fileno())
