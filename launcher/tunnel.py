"""The reverse SSH tunnel of `diloco up --via`, for a hub that other machines cannot reach.

One ssh process logs in and holds the connection. The port forwarding and the remote commands are requested through its
control socket, so that each reports its own result, and an account without a shell can still forward.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from ..common.config import SSH_COMMAND_VARIABLE
from ..common.errors import SettingError
from ..common.log import get_logger
from ..common.net.sockets import Address
from ..common.process import signals
from .config import parse_via

log = get_logger("up")

_OPTIONS = (
    "BatchMode=yes",  # a prompt could not be answered when the tunnel reopens; an unknown host key is an error
    "ConnectTimeout=10",
    "ServerAliveInterval=3",
    "ServerAliveCountMax=4",
    # These undo what ~/.ssh/config may set for interactive logins.
    "ClearAllForwardings=yes",
    "ForwardAgent=no",
    "ControlPersist=no",
    "RemoteCommand=none",
    "LogLevel=ERROR",
)
_LOGIN_SECONDS = 30.0
_REQUEST_SECONDS = 10.0
_INTERVAL_SECONDS = 1.0
"""Interval between the keep-alive lines without which the other machine closes the tunnel (see `_WATCHDOG`)."""
_RETRY_SECONDS = 7.0
_REJECTED_SECONDS = 150.0
"""SSH logins are at least _RETRY_SECONDS apart, or _REJECTED_SECONDS after a rejected one. By default, `ufw limit` bans
a client that connects six times in 30 s, and fail2ban one that is rejected five times in ten minutes."""
_WATCHDOG = (
    "exec bash -c 'while true; do read -t 15 || { test $? -gt 128 && break; exit; }; done; "
    "grep -q ^sshd /proc/$PPID/comm && kill $PPID'"
)
"""A remote command that ends the tunnel's sshd session after 15 s without input. When the hub's network fails, a stock
sshd would keep the forwarded port for 15 minutes or more, and the tunnel could not be reopened."""
_REMOTE_LOOPBACK = "0100007F"
"""127.0.0.1 in /proc/net/tcp."""


class LoginRejected(SettingError):
    """ssh has reached the server, but could not verify it or log in without a prompt."""


class Tunnel:
    """Forwards a port of another machine to the local broker, from `open` until `close`.

    Args:
        via: The SSH destination, [USER@]HOST[:PORT].
        broker: The broker's address on this machine.

    Attributes:
        host: The other machine's name or address, with any alias from ~/.ssh/config resolved.
        port: The forwarded port on that machine.
        is_public: Whether that port listens beyond loopback, which requires GatewayPorts; None if unknown.
    """

    def __init__(self, via: str, broker: Address) -> None:
        self.via = via
        self._broker = broker
        self.host, self.port = "", 0
        self.is_public: bool | None = None
        self._ssh, *options = _ssh_command()
        destination, port = parse_via(via)
        self._login = [*options, *(["-p", str(port)] if port else []), destination]
        self._control = Path()
        self._connection = ExitStack()
        """The processes and files of the current connection."""
        self._notes: deque[str] = deque()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None

    def open(self, ports: Sequence[int]) -> None:
        """Forward the first of `ports` that is free on the other machine, and keep the tunnel open in the background.

        Raises:
            SettingError: The login or the forwarding failed.
        """
        master = self._connect(ports)
        if bound := self._listening().get(self.port):
            self.is_public = bound != _REMOTE_LOOPBACK
        configured = re.search(r"^hostname (\S+)$", self._run("-G", *self._login) or "", re.MULTILINE)
        self.host = configured[1] if configured else self._login[-1].rpartition("@")[2]
        self._thread = threading.Thread(target=self._keep_open, args=(master,), name="diloco-tunnel", daemon=True)
        self._thread.start()

    def check(self) -> list[str]:
        """Return the messages about outages and reconnections since the last call, for display."""
        return [self._notes.popleft() for _ in range(len(self._notes))]

    def close(self) -> None:
        self._closing.set()
        if self._thread is not None:
            self._thread.join()
        self._connection.close()

    def _keep_open(self, master: subprocess.Popen[bytes] | None) -> None:
        reported = ""
        while not self._closing.is_set():
            retry_at = time.monotonic() + _RETRY_SECONDS
            try:
                if master is None:
                    master = self._connect([self.port])
                    reported = ""
                    self._report("tunnel_reopened", f"the tunnel to {self.via} is open again")
                self._feed_watchdog(master)
                self._report("tunnel_lost", f"the tunnel to {self.via} is down; reopening it")
            except (SettingError, OSError) as error:
                if str(error) != reported:
                    reported = str(error)
                    self._report("tunnel_failed", f"{error} (retrying)")
                if isinstance(error, LoginRejected):
                    retry_at = time.monotonic() + _REJECTED_SECONDS
            master = None
            self._connection.close()
            self._closing.wait(retry_at - time.monotonic())

    def _report(self, event: str, message: str) -> None:
        if not self._closing.is_set():
            log.info(event, message=message)
            self._notes.append(message)

    def _feed_watchdog(self, master: subprocess.Popen[bytes]) -> None:
        """Start the remote watchdog, and send it lines until the connection ends or the tunnel is closed."""
        reader, writer = os.pipe()
        os.set_blocking(writer, False)  # without a remote shell, nothing drains the pipe
        with os.fdopen(reader, "rb") as stdin, os.fdopen(writer, "wb", buffering=0) as lines:
            self._start(*self._through_master(), _WATCHDOG, stdin=stdin, stderr=subprocess.DEVNULL)
            while master.poll() is None and not self._closing.wait(_INTERVAL_SECONDS):
                lines.write(b"\n")

    def _connect(self, ports: Sequence[int]) -> subprocess.Popen[bytes]:
        """Log in and forward one of `ports`. Returns the process that holds the connection."""
        master = self._log_in()
        # sshd reports success if it can bind either IPv4 or IPv6, so its answer does not prove that a port was free.
        taken = self._listening()
        target = str(self._broker).removeprefix("tcp://")
        free = [port for port in ports if port not in taken]
        for port in free:
            if self._run("-O", "forward", "-R", f"*:{port}:{target}", *self._through_master()) is not None:
                self.port = port
                return master
        if not free:
            raise SettingError(f"port {ports[0]} is in use on {self.via}; stop the program that listens there")
        raise SettingError(
            f"{self.via} refuses to forward port {free[0]}; its sshd needs `AllowTcpForwarding yes`, and a port that "
            "this user may open. If this is a provider's SSH gateway, use the machine's direct SSH address"
        )

    def _log_in(self) -> subprocess.Popen[bytes]:
        # A socket's path is limited to about 100 bytes, which a cluster's TMPDIR can exceed.
        parent = "/tmp" if os.access("/tmp", os.W_OK) else None  # noqa: S108 only the parent of a private folder
        folder = Path(self._connection.enter_context(TemporaryDirectory(prefix="diloco-ssh-", dir=parent)))
        self._control = folder / "control"
        output = folder / "output"
        arguments = ["-N", "-M", "-S", str(self._control), *(f"-o{option}" for option in _OPTIONS), *self._login]
        with output.open("wb") as file:
            master = self._start(*arguments, stdin=subprocess.DEVNULL, stderr=file)
        deadline = time.monotonic() + _LOGIN_SECONDS
        while not self._control.exists():  # ssh creates it after the login
            if master.poll() is not None or time.monotonic() > deadline or self._closing.wait(0.05):
                raise self._login_error(output.read_text("utf-8", "replace"))
        return master

    def _login_error(self, output: str) -> SettingError:
        reason = output.strip().rpartition("\n")[2].rstrip(".")[:200] or "no answer"
        failure = f"ssh cannot log in to {self.via} ({reason})"
        login = shlex.join(["ssh", *self._login])
        if "Host key verification failed" in output:
            return LoginRejected(f"{failure}; run `{login}` once to check and accept its host key")
        if "Permission denied" in output or "authentication failures" in output:
            return LoginRejected(
                f"{failure}; `{login}` must work without a prompt: install your key with ssh-copy-id, unlock it with "
                f"ssh-add, or name it as in {SSH_COMMAND_VARIABLE}='ssh -i FILE'"
            )
        return SettingError(f"{failure}; check that `{login}` works")

    def _listening(self) -> dict[int, str]:
        """Return the other machine's listening IPv4 ports with their addresses; empty if they cannot be read."""
        table = self._run(*self._through_master(), "cat /proc/net/tcp") or ""
        return {int(port, 16): host for host, port in re.findall(r"(\w{8}):([0-9A-F]{4}) 0{8}:0000 0A", table)}

    def _through_master(self) -> list[str]:
        """Return the ssh arguments that reuse the open connection. ProxyCommand prevents a new login if it is gone."""
        return ["-F", os.devnull, "-S", str(self._control), "-oProxyCommand=false", "tunnel"]

    def _run(self, *arguments: str) -> str | None:
        """Run ssh and return its output, or None if it fails."""
        with suppress(subprocess.SubprocessError):
            return subprocess.check_output(
                [self._ssh, *arguments],
                stdin=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                timeout=_REQUEST_SECONDS,
                start_new_session=True,
            ).decode(errors="replace")
        return None

    def _start(self, *arguments: str, **streams: Any) -> subprocess.Popen[bytes]:
        """Start an ssh that dies with this process. Ctrl-C does not reach it, because stopping needs the tunnel."""
        command = [sys.executable, "-IS", signals.__file__, str(os.getpid()), self._ssh, *arguments]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, start_new_session=True, **streams)
        self._connection.callback(process.wait)
        self._connection.callback(process.kill)
        return process


def _ssh_command() -> list[str]:
    """Return the path of ssh, followed by the user's options for it."""
    try:
        program, *options = shlex.split(os.environ.get(SSH_COMMAND_VARIABLE, "")) or ["ssh"]
    except ValueError as error:
        raise SettingError(f"{SSH_COMMAND_VARIABLE} is not a valid command: {error}") from error
    if (path := shutil.which(program)) is None:
        raise SettingError(f"--via needs {program}, which is not on the PATH; install the OpenSSH client")
    return [path, *options]
