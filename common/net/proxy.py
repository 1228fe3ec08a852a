"""Reaches a broker through the SOCKS5 or HTTP CONNECT proxy in ALL_PROXY or HTTPS_PROXY.

libzmq has no CONNECT support, and with its SOCKS option, version 4.3.5 aborts the process when the proxy goes down.
Sockets therefore connect to a loopback port, from which a forwarder copies their bytes. CURVE still runs end to end.

These variables are often set only for downloads, so a direct connection is tried first.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from ..printable import printable

_VARIABLES = ("ALL_PROXY", "HTTPS_PROXY")
"""Environment variables that name a proxy, in the order in which they are tried. HTTP proxies often allow only 443."""
_DEFAULT_PORTS = {"socks5": 1080, "socks5h": 1080, "http": 80}
_DIRECT_WAIT_SECONDS = 1.0
"""Time to wait for a direct connection before using the proxy. A firewall may drop the attempt without an answer."""
_CONNECT_SECONDS = 10.0
_RETRY_SECONDS = 1.0
"""Pause after a failure. libzmq would not back off, because its connection to the forwarder always succeeds."""
_BUFFER_BYTES = 2**20


class Proxy(NamedTuple):
    """A proxy's URL, which may contain a password, and the environment variable that holds it."""

    variable: str
    url: str

    def __repr__(self) -> str:
        return f"the proxy in {self.variable}"

    def connect(self, host: str, port: int) -> socket.socket:
        """Connect to `host`, which the proxy resolves. Raises OSError, whose message completes "the proxy ..."."""
        from python_socks import ProxyError, ProxyType, sync  # noqa: PLC0415 most processes have no proxy

        try:
            url = urlsplit(self.url if "://" in self.url else f"http://{self.url}")
            default_port = _DEFAULT_PORTS[url.scheme]
            place = (url.hostname or "", url.port or default_port)
        except (KeyError, ValueError):  # the cause may quote the password
            raise OSError("is not of the form socks5://HOST:PORT or http://HOST:PORT") from None
        kind = ProxyType.HTTP if url.scheme == "http" else ProxyType.SOCKS5
        client = sync.Proxy(kind, *place, unquote(url.username or ""), unquote(url.password or ""), rdns=True)
        try:
            return client.connect(host, port, _CONNECT_SECONDS)
        except (ProxyError, ValueError) as error:  # ValueError: a reply or a host name that cannot be parsed
            raise OSError(f"refuses the connection ({printable(str(error)[:100])})") from None
        except OSError as error:
            raise OSError("does not answer" if isinstance(error, TimeoutError) else "is not reachable") from None


def proxies_for(host: str, port: int, environment: Mapping[str, str]) -> tuple[Proxy, ...]:
    """Return the proxies that may be used for this destination. As in curl, lower-case variables take precedence."""

    def value(name: str) -> str:
        return (environment.get(name.lower()) or environment.get(name, "")).strip()

    excluded = ["localhost", "127.0.0.0/8", "::1", *value("NO_PROXY").lower().replace(",", " ").split()]
    if any(_matches(pattern, host, port) for pattern in excluded):
        return ()
    return tuple({url: Proxy(name, url) for name in _VARIABLES if (url := value(name))}.values())


def _matches(pattern: str, host: str, port: int) -> bool:
    """Return whether an entry of NO_PROXY covers the destination: *, an IP address or range, or a domain."""
    pattern = pattern.removesuffix(f":{port}").strip("[]")
    with suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(pattern, strict=False)
    return pattern == "*" or f".{host}".endswith(f".{pattern.lstrip('*.')}")


class ProxyForwarder:
    """Listens on a loopback port, and forwards its connections through a proxy to one broker, until the process ends.

    Attributes:
        url: The loopback address, tcp://127.0.0.1:PORT.
        is_needed: Becomes False, for good, once the broker's port has accepted a direct connection.
        problem: Why the latest connection could not be forwarded; "" if it was.
    """

    def __init__(self, host: str, port: int, proxies: tuple[Proxy, ...]) -> None:
        self._host = host
        self._port = port
        self._proxies = proxies
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"tcp://127.0.0.1:{self._listener.getsockname()[1]}"
        self.is_needed = True
        self.problem = ""
        self._in_use: Proxy | None = None
        self._probe = _start(self._try_direct)
        self._probe.join(_DIRECT_WAIT_SECONDS)
        _start(self._accept)

    def _try_direct(self) -> None:
        with suppress(OSError), socket.create_connection((self._host, self._port), _CONNECT_SECONDS):
            self.is_needed = False

    def _accept(self) -> None:
        while True:
            try:
                _start(self._forward, self._listener.accept()[0])
                if not self._probe.is_alive():  # the broker may only have been down
                    self._probe = _start(self._try_direct)
            except (OSError, RuntimeError) as error:  # out of files or threads
                self.problem = f"cannot forward a connection to the proxy: {error}"
                time.sleep(_RETRY_SECONDS)

    def _forward(self, client: socket.socket) -> None:
        with client:
            if (upstream := self._connect()) is None:
                time.sleep(_RETRY_SECONDS)
                return
            with upstream:
                for each in (client, upstream):
                    each.settimeout(None)  # libzmq's heartbeats detect a dead connection
                    each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                download = _start(_copy, upstream, client)
                _copy(client, upstream)
                download.join()

    def _connect(self) -> socket.socket | None:
        """Return a connection through the first proxy that works, or else set `problem`."""
        failures = []
        for proxy in sorted(self._proxies, key=lambda each: each != self._in_use):
            try:
                upstream = proxy.connect(self._host, self._port)
            except OSError as error:
                failures.append(f"{proxy} {error}")
                continue
            previous, self._in_use, self.problem = self._in_use, proxy, ""
            if proxy != previous:
                from ..log import get_logger  # noqa: PLC0415 slow to import, and health checks must start quickly

                get_logger("proxy").info("using_proxy", variable=proxy.variable, host=self._host, port=self._port)
            return upstream
        self.problem = (
            f"{self._host} port {self._port} is not reachable directly, and {' and '.join(failures)}; check that the "
            "broker is running, the proxy's address and login, and that the proxy allows this port"
        )
        return None


def forwarder_for(url: str) -> ProxyForwarder | None:
    """Return this process's forwarder to the broker at `url`, or None if no proxy applies to it."""
    place = urlsplit(url)
    host, port = place.hostname or "", place.port or 0
    proxies = proxies_for(host, port, os.environ)
    return _shared_forwarder(host, port, proxies, os.getpid()) if proxies else None


@cache
def _shared_forwarder(host: str, port: int, proxies: tuple[Proxy, ...], _pid: int) -> ProxyForwarder:
    """Return the cached forwarder to a broker. `_pid` is in the cache key, because threads do not survive a fork."""
    return ProxyForwarder(host, port, proxies)


def _copy(source: socket.socket, target: socket.socket) -> None:
    """Copy bytes until either side closes or fails, and then pass on the end of the stream."""
    buffer = memoryview(bytearray(_BUFFER_BYTES))
    with suppress(OSError):
        while size := source.recv_into(buffer):
            target.sendall(buffer[:size])
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _start(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, name="diloco-proxy", daemon=True)
    thread.start()
    return thread
