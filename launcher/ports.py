"""Find free TCP ports."""

from __future__ import annotations

import errno
import fcntl
import os
import random
import re
import socket
import tempfile
from collections import deque

from ..common.config import DEFAULT_PORT
from ..common.errors import SettingError

_TRIES = 500
_LAST_PORT = 65_535
_RANDOM_PORTS = range(20_000, 32_000)
"""The ports that `free_port` draws from. They are below the ephemeral range, so no client socket takes one first."""
LOOPBACK = "127.0.0.1"
_handed_out: deque[int] = deque(maxlen=1000)


def free_port() -> int:
    """Return a random free loopback port that this process has not handed out recently."""
    for port in random.sample(_RANDOM_PORTS, 200):
        if port not in _handed_out and not is_taken(port):
            _handed_out.append(port)
            return port
    raise SettingError(f"no free port found on {LOOPBACK} from {_RANDOM_PORTS.start} to {_RANDOM_PORTS.stop - 1}")


def broker_port(wanted: int, host: str = LOOPBACK) -> int:
    return choose_port(wanted, DEFAULT_PORT, "--broker-port", host)


def choose_port(wanted: int, first: int, option: str, host: str = LOOPBACK) -> int:
    """Return `wanted`, or the first free port from `first` if it is 0. Raises SettingError if `wanted` is in use."""
    if wanted:
        if is_taken(wanted, host):
            raise SettingError(
                f"port {wanted} on {host} is in use; choose a different {option}, or omit it to use a free port"
            )
        _claim(wanted)  # so that a run that starts at the same time does not choose it
        return wanted
    for port in range(first, first + _TRIES):
        if not is_taken(port, host) and _claim(port):
            return port
    raise SettingError(f"no free port found from {first} upward; set {option}")


def _claim(port: int) -> bool:
    """Reserve `port` for the lifetime of this process. Returns False if another `diloco up` has reserved it.

    A port that is free now may belong to another run that is just starting, or whose broker is being restarted. Only
    processes that call this function see the reservation.
    """
    path = os.path.join(tempfile.gettempdir(), f"diloco-broker-{port}.lock")  # noqa: PTH118 no Path is needed
    try:
        handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o666)
    except OSError:
        return True  # another user's file, or no writable folder: no reservation is possible
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(handle)
        return False
    return True  # the handle stays open on purpose


def port_of(url: object, host: str = LOOPBACK) -> int:
    """Return the port of `url` if it is an address on `host`, and otherwise 0.

    >>> port_of("tcp://127.0.0.1:5550"), port_of("redis://far:6379/0")
    (5550, 0)
    """
    found = re.fullmatch(rf"[a-z]+://\[?{re.escape(host)}\]?:(\d{{1,5}})(/.*)?", str(url))
    return int(found[1]) if found and int(found[1]) <= _LAST_PORT else 0


def is_taken(port: int, host: str = LOOPBACK) -> bool:
    """Whether `port` cannot be bound on `host`. Raises SettingError if `host` is not a local address."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a port in TIME_WAIT may be bound again
        try:
            probe.bind((host, port))
        except (OSError, TypeError) as error:  # TypeError: a name that cannot be encoded
            if getattr(error, "errno", None) not in (errno.EADDRINUSE, errno.EACCES):
                raise SettingError(
                    f"--host {host} is not an address of this machine ({error}); use 0.0.0.0 to listen on all "
                    "interfaces"
                ) from error
            return True
    return False
