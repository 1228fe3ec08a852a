"""The /metrics endpoint of a syncer or broker.

prometheus-client's own server starts a thread for each connection and keeps idle ones forever, so any client could
exhaust the file descriptors and the CPU that training needs. This server bounds both.
"""

from __future__ import annotations

import errno
import ipaddress
import math
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, Metric, ProcessCollector, generate_latest
from prometheus_client.core import InfoMetricFamily
from prometheus_client.registry import Collector

from ..config import parse_metrics_address
from ..errors import SettingError
from ..log import Repeats, get_logger
from ..version import __version__

log = get_logger("metrics")

MAX_CONNECTIONS = 16
"""A further connection closes the oldest one."""
ACCEPT_PAUSE_SECONDS, CACHE_SECONDS = 0.02, 0.5
"""These limit the CPU time that a flood of requests can take."""
_PRIVATE_DOMAINS = (".svc", ".local", ".internal", ".localhost")
MAX_SCRAPE_INTERVAL_SECONDS = 60.0
"""Prometheus's default interval, which is assumed until a second scrape shows the actual one."""


def listen(address: str) -> socket.socket:
    """Return a socket that listens on a --metrics-address. Raise SettingError if that is invalid or in use."""
    host, port = parse_metrics_address(address)
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except (OSError, TypeError) as error:  # TypeError: a host name that cannot be encoded
        is_busy = getattr(error, "errno", None) == errno.EADDRINUSE
        reason = f"port {port} is in use" if is_busy else str(error).partition(" (while")[0]
        raise SettingError(f"cannot serve metrics on {address}: {reason}; change --metrics-address") from error


@dataclass(frozen=True)
class _Metrics(Collector):
    source: Callable[[], Iterable[Metric]]

    def collect(self) -> Iterable[Metric]:
        yield InfoMetricFamily("diloco_build", "Version of the package.", {"version": __version__})
        yield from self.source()


class MetricsServer(ThreadingTCPServer):
    """Serves metrics from a background thread until close().

    Args:
        address: The value of --metrics-address.
        collect: Returns the current metrics. It is called in the server's threads.

    Raises:
        SettingError: The address is invalid or cannot be bound.
    """

    daemon_threads = True

    def __init__(self, address: str, collect: Callable[[], Iterable[Metric]]) -> None:
        listener = listen(address)
        host, port = listener.getsockname()[:2]
        super().__init__((host, port), _Handler, bind_and_activate=False)
        self.socket.close()
        self.socket, self.host = listener, parse_metrics_address(address)[0]
        self._registry = CollectorRegistry()
        self._registry.register(_Metrics(collect))
        ProcessCollector(registry=self._registry)
        self._connections: deque[socket.socket] = deque()
        self._lock = threading.Lock()
        self._page, self._rendered_at = b"", -math.inf
        self._scrapers: dict[str, tuple[float, float]] = {}
        """For each Prometheus host: when its last page was rendered, and its scrape interval."""
        self._failures = Repeats(60.0)
        threading.Thread(target=self.serve_forever, name="metrics", daemon=True).start()
        log.info("serving_metrics", url=f"http://{f'[{host}]' if ':' in host else host}:{port}/metrics")

    def page(self, scraper: str | None) -> bytes:
        """Return the metrics as text. `scraper` is the client's host if the client is a Prometheus server."""
        with self._lock:
            if (now := time.monotonic()) >= self._rendered_at + CACHE_SECONDS:
                self._page, self._rendered_at = generate_latest(self._registry), now
            if scraper is not None:
                before, _ = self._scrapers.pop(scraper, (-math.inf, 0.0))
                self._scrapers[scraper] = self._rendered_at, min(now - before, MAX_SCRAPE_INTERVAL_SECONDS)
                if len(self._scrapers) > MAX_CONNECTIONS:
                    del self._scrapers[next(iter(self._scrapers))]
            return self._page

    def await_scrape(self, stop: threading.Event) -> None:
        """Wait until each Prometheus server has the current values or has missed its turn, or until `stop` is set."""
        began = time.monotonic()

        def is_due() -> bool:
            now, scrapers = time.monotonic(), list(self._scrapers.values())
            return any(at < began and now < at + 1.5 * interval + 2 * CACHE_SECONDS for at, interval in scrapers)

        if is_due():
            log.info("waiting_for_scrape", message="exiting once Prometheus has seen that the run has finished")
        while is_due() and not stop.is_set():
            time.sleep(0.1)  # a signal handler sets `stop`, which could deadlock with stop.wait()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections = deque(each for each in self._connections if each.fileno() >= 0)
        if len(self._connections) >= MAX_CONNECTIONS:
            with suppress(OSError):  # its thread has just closed it
                self._connections.popleft().shutdown(socket.SHUT_RDWR)
        self._connections.append(request)
        super().process_request(request, client_address)

    def service_actions(self) -> None:
        time.sleep(ACCEPT_PAUSE_SECONDS)

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ARG002
        error = sys.exception()
        if not isinstance(error, ConnectionError) and self._failures.due(time.monotonic()):
            log.warning("metrics_failed", message=f"a request for /metrics failed: {error!r}")


def _is_known_host(header: str, own: str) -> bool:
    """Refuse names from the public DNS, which a web page could point at this server (DNS rebinding)."""
    try:
        name = urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return False
    with suppress(ValueError):
        return bool(ipaddress.ip_address(name))
    is_private = "." not in name or name.endswith(_PRIVATE_DOMAINS)
    return is_private or name in (own.lower(), socket.gethostname().lower()) or name == socket.getfqdn().lower()


class _Handler(BaseHTTPRequestHandler):
    server: MetricsServer
    timeout = 10

    def do_GET(self) -> None:
        if not _is_known_host(self.headers.get("Host", ""), self.server.host):
            self.send_error(HTTPStatus.BAD_REQUEST, "Unknown host name: use an IP, or the HOST of --metrics-address")
            return
        if self.path.partition("?")[0] != "/metrics":
            self.send_error(HTTPStatus.NOT_FOUND, "The metrics are at /metrics")
            return
        is_prometheus = "X-Prometheus-Scrape-Timeout-Seconds" in self.headers
        page = self.server.page(self.client_address[0] if is_prometheus else None)
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(page)))
        self.end_headers()
        self.wfile.write(page)

    def log_message(self, *_: Any, **__: Any) -> None:
        """Requests are not logged."""
