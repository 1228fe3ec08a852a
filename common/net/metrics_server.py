"""The /metrics endpoint of a syncer or broker: prometheus-client's WSGI server and application, with two guards.

On its own, that server keeps idle connections forever, so any client could exhaust the file descriptors that training
needs. It also answers any host name, so a web page could read the metrics through DNS rebinding.
"""

from __future__ import annotations

import errno
import ipaddress
import math
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit
from wsgiref.simple_server import WSGIRequestHandler

from prometheus_client import CollectorRegistry, Metric, ProcessCollector, make_wsgi_app
from prometheus_client.core import InfoMetricFamily
from prometheus_client.exposition import ThreadingWSGIServer
from prometheus_client.registry import Collector

from ..config import parse_metrics_address
from ..errors import SettingError
from ..log import Repeats, get_logger
from ..version import __version__

log = get_logger("metrics")

MAX_CONNECTIONS = 16
"""Maximum number of open HTTP connections. At the limit, a new connection closes the oldest one."""
ACCEPT_PAUSE_SECONDS = 0.05
"""Pause after each accepted connection, which limits a flood of requests to 20 per second."""
_PRIVATE_DOMAINS = (".svc", ".local", ".internal", ".localhost")
MAX_SCRAPE_INTERVAL_SECONDS = 60.0
"""Prometheus's default interval, which is assumed until a second scrape shows the actual one."""


def check_address(address: str) -> None:
    """Raise SettingError if a --metrics-address is invalid or in use."""
    _Server(address).server_close()


@dataclass(frozen=True)
class _Metrics(Collector):
    source: Callable[[], Iterable[Metric]]

    def collect(self) -> Iterable[Metric]:
        yield InfoMetricFamily("diloco_build", "Version of the package.", {"version": __version__})
        yield from self.source()


class MetricsServer:
    """Serves metrics from a background thread until close().

    Args:
        address: The value of --metrics-address.
        collect: Returns the current metrics. It is called in the server's threads.

    Raises:
        SettingError: The address is invalid or cannot be bound.
    """

    def __init__(self, address: str, collect: Callable[[], Iterable[Metric]]) -> None:
        registry = CollectorRegistry()
        registry.register(_Metrics(collect))
        ProcessCollector(registry=registry)
        self._application = make_wsgi_app(registry)
        self._host, port = parse_metrics_address(address)
        self._lock = threading.Lock()
        self._scrapers: dict[str, tuple[float, float]] = {}
        """For each Prometheus host: when its last scrape began, and its scrape interval."""
        self._failures = Repeats(60.0)
        self._server = _Server(address)
        self._server.set_app(self._respond)
        threading.Thread(target=self._server.serve_forever, name="metrics", daemon=True).start()
        host = f"[{self._host}]" if ":" in self._host else self._host
        log.info("serving_metrics", url=f"http://{host}:{port}/metrics")

    def await_scrape(self, stop: threading.Event) -> None:
        """Wait until each known Prometheus server has scraped once more or is overdue, or until `stop` is set."""
        began = time.monotonic()

        def is_due() -> bool:
            # A server that scrapes every 10 s has missed its turn 16 s after its last scrape.
            now = time.monotonic()
            scrapers = list(self._scrapers.values())
            return any(at < began and now < at + 1.5 * interval + 1 for at, interval in scrapers)

        if is_due():
            log.info("waiting_for_scrape", message="exiting once Prometheus has seen that the run has finished")
        while is_due() and not stop.is_set():
            time.sleep(0.1)  # a signal handler sets `stop`, which could deadlock with stop.wait()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def _respond(self, request: dict[str, Any], start_response: Callable[..., object]) -> Iterator[bytes]:
        if not _is_known_host(request.get("HTTP_HOST", ""), self._host):
            start_response("400 Bad Request", [("Content-Type", "text/plain")])
            yield b"Unknown host name: use an IP address, or the HOST of --metrics-address\n"
            return
        request.pop("HTTP_ACCEPT", None)  # every client gets the same text format
        began = time.monotonic()
        try:
            page = self._application(request, start_response)
        except Exception as error:  # noqa: BLE001 wsgiref would print a traceback for each request
            if self._failures.due(began):
                log.warning("metrics_failed", message=f"a request for /metrics failed: {error!r}")
            start_response("500 Internal Server Error", [])
            return
        yield from page
        if "HTTP_X_PROMETHEUS_SCRAPE_TIMEOUT_SECONDS" in request:  # only now, since the process may then exit
            self._record_scrape(request["REMOTE_ADDR"], began)

    def _record_scrape(self, scraper: str, now: float) -> None:
        with self._lock:
            before, _ = self._scrapers.pop(scraper, (-math.inf, 0.0))
            self._scrapers[scraper] = now, min(now - before, MAX_SCRAPE_INTERVAL_SECONDS)
            if len(self._scrapers) > MAX_CONNECTIONS:
                del self._scrapers[next(iter(self._scrapers))]


class _Server(ThreadingWSGIServer):
    """Limits the number of connections, and the rate at which they are accepted."""

    request_queue_size = 128

    def __init__(self, address: str) -> None:
        host, port = parse_metrics_address(address)
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._connections: deque[socket.socket] = deque()
        try:
            super().__init__((host, port), _Handler)
        except (OSError, TypeError) as error:  # TypeError: a host name that cannot be encoded
            is_busy = getattr(error, "errno", None) == errno.EADDRINUSE
            reason = f"port {port} is in use" if is_busy else error
            raise SettingError(f"cannot serve metrics on {address}: {reason}; change --metrics-address") from error

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections = deque(each for each in self._connections if each.fileno() >= 0)
        if len(self._connections) >= MAX_CONNECTIONS:
            with suppress(OSError):  # its thread has just closed it
                self._connections.popleft().shutdown(socket.SHUT_RDWR)
        self._connections.append(request)
        super().process_request(request, client_address)

    def service_actions(self) -> None:
        time.sleep(ACCEPT_PAUSE_SECONDS)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore the error, so that broken and idle connections are not logged."""


def _is_known_host(header: str, own: str) -> bool:
    """Return whether a Host header is an IP address, a private name or our own. Others could be DNS rebinding."""
    try:
        name = urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return False
    with suppress(ValueError):
        return bool(ipaddress.ip_address(name))
    is_private = "." not in name or name.endswith(_PRIVATE_DOMAINS)
    return is_private or name in (own.lower(), socket.gethostname().lower()) or name == socket.getfqdn().lower()


class _Handler(WSGIRequestHandler):
    timeout = 10

    def log_message(self, *_: Any, **__: Any) -> None:
        """Suppress the access log."""
