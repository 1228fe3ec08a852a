"""`diloco dashboard`: a read-only web server for the page and its data. Needs the extra `dashboard`."""

from __future__ import annotations

import errno
import ipaddress
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile, gettempdir
from typing import Any
from urllib.parse import urlsplit

from ...common.config import DASHBOARD_PORT
from ...common.errors import MissingLibrary, SettingError
from ...common.process.stdio import echo
from ..read_status import RunSource
from .page import render_page, to_json
from .view import RunView

try:
    import uvicorn
    from starlette.applications import Starlette
    from starlette.requests import Request
    from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
    from starlette.routing import Route
except ImportError as error:
    raise MissingLibrary.of("`diloco dashboard`", "starlette", "uvicorn", extra="dashboard") from error

CACHE_SECONDS = 0.2
"""How long the run's view is cached, so that all open pages share one reading."""
LINGER_SECONDS = 5.0
"""Time for open pages to fetch the final state before --exit-when-finished takes effect."""
MIN_TOKEN_CHARACTERS = 16
PORT_TRIES = 100
HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "frame-ancestors 'none'",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class CachedView:
    """Thread-safe access to a run's view. Nothing is read while no page is open."""

    def __init__(self, source: RunSource) -> None:
        self._reader = RunView(source)
        self._lock = threading.Lock()
        self._view: dict[str, Any] = {}
        self._expires_at = 0.0

    def get(self) -> dict[str, Any]:
        with self._lock:
            if time.monotonic() >= self._expires_at:
                self._view = self._reader.read()
                self._expires_at = time.monotonic() + CACHE_SECONDS
            return self._view


def create_app(view: CachedView, token: str, hosts: Collection[str], cookie: str) -> Starlette:
    """Return the web application.

    Args:
        view: The run to show.
        token: The secret that every request must present. Empty for none.
        hosts: The names that a request's Host header may have, in addition to IP addresses.
        cookie: Name of the cookie that stores the token.
    """
    page = render_page()

    def is_token(given: str) -> bool:
        return secrets.compare_digest(given.encode(errors="replace"), token.encode())

    def guarded(respond: Callable[[Request], Response]) -> Callable[[Request], Response]:
        def endpoint(request: Request) -> Response:
            bearer = request.headers.get("authorization", "").removeprefix("Bearer ")
            given = request.query_params.get("token", "")
            response: Response
            if not _is_allowed_host(request.headers.get("host", ""), hosts):
                response = PlainTextResponse("Unknown host name. Start the dashboard with --allow-host NAME.\n", 400)
            elif token and (is_token(given) or is_token(given.replace(" ", "+"))):  # a pasted base64 token
                is_page = request.scope["path"] == "/"  # the redirect keeps the token out of the address bar
                response = RedirectResponse("./", 303) if is_page else respond(request)
                response.set_cookie(cookie, token, httponly=True, samesite="lax")
            elif token and not (is_token(request.cookies.get(cookie, "")) or is_token(bearer)):
                response = PlainTextResponse("This dashboard needs a token. Add ?token=TOKEN to the address.\n", 401)
            else:
                response = respond(request)
            response.headers.update(HEADERS)
            return response

        return endpoint

    def data(request: Request) -> Response:
        current = view.get()
        if request.query_params.get("revision") == current["history"]["revision"]:
            current = current | {"history": None}
        return Response(to_json(current), media_type="application/json")

    return Starlette(routes=[Route("/", guarded(lambda _: HTMLResponse(page))), Route("/api/view", guarded(data))])


def _is_allowed_host(header: str, names: Collection[str]) -> bool:
    """Return whether a Host header is an IP address or one of `names`. This check prevents DNS rebinding."""
    try:
        name = urlsplit(f"//{header}").hostname or ""
        return name in names or bool(ipaddress.ip_address(name))
    except ValueError:
        return False


def serve(
    source: RunSource, host: str, port: int, token: str, allowed_hosts: Collection[str], *, exit_when_finished: bool
) -> None:
    """Print the dashboard's URL, and serve it until a stop signal. The arguments are the command's options.

    Raises:
        SettingError: The address is unavailable, or the token is too weak.
    """
    if token and not (len(token) >= MIN_TOKEN_CHARACTERS and token.isascii() and token.isprintable()):
        raise SettingError(
            f"--token needs at least {MIN_TOKEN_CHARACTERS} ASCII characters; try `openssl rand -hex 16`"
        )
    with _listen(host, port) as listener, ExitStack() as stack:
        bound = ipaddress.ip_address(listener.getsockname()[0])
        port = listener.getsockname()[1]
        generated = "" if token or bound.is_loopback else secrets.token_urlsafe(24)
        name = f"[{host}]" if ":" in host else host
        url = f"http://{'localhost' if bound.is_unspecified else name}:{port}/"
        if generated:
            url += f"?token={generated}"
        if generated and not sys.stdout.isatty():  # the output goes to a log, which must not contain the token
            prefix = f"diloco-dashboard-{port}-"
            for stale in Path(gettempdir()).glob(f"{prefix}*.url"):  # left by a predecessor that was killed
                with suppress(OSError):
                    stale.unlink()
            file = stack.enter_context(NamedTemporaryFile("w", 1, prefix=prefix, suffix=".url"))
            file.write(f"{url}\n")
            url = f"its URL, which includes the token, is in the file {file.name}"
        echo(f"dashboard of {source.run}: {url}")
        if bound.is_unspecified:
            echo("from another machine, replace localhost with the address of this one")
        names = {"localhost", host, *allowed_hosts, *([] if bound.is_loopback else [socket.gethostname()])}
        view = CachedView(source)
        # Browsers share cookies between the ports of a host.
        app = create_app(view, token or generated, {name.lower() for name in names}, f"diloco-token-{port}")
        config = uvicorn.Config(
            app, log_level="error", lifespan="off", server_header=False, timeout_graceful_shutdown=2, ws="none"
        )
        server = uvicorn.Server(config)
        if exit_when_finished:
            threading.Thread(target=_stop_when_finished, args=(view, server), daemon=True).start()
        # uvicorn raises the signal again after its shutdown, and the default action would leave the URL's file behind.
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
        with suppress(KeyboardInterrupt):
            server.run([listener])


def _stop_when_finished(view: CachedView, server: uvicorn.Server) -> None:
    """Stop the server once the run has finished.

    Two readings must agree, because Redis still has the state "finished" just after a finished run is extended.
    """
    was_finished = False
    while True:
        is_finished = view.get()["run"]["state"] == "finished"
        if is_finished and was_finished:
            break
        was_finished = is_finished
        time.sleep(LINGER_SECONDS)
    server.should_exit = True


def _listen(host: str, port: int) -> socket.socket:
    """Listen on `port`, or if that is 0, on the first free port from `DASHBOARD_PORT`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for candidate in [port] if port else range(DASHBOARD_PORT, DASHBOARD_PORT + PORT_TRIES):
        try:
            return socket.create_server((host, candidate), family=family)
        except (OSError, TypeError) as error:  # TypeError: a name that cannot be encoded
            if getattr(error, "errno", None) not in (errno.EADDRINUSE, errno.EACCES):
                raise SettingError(
                    f"--host {host} is not an address of this machine; 0.0.0.0 listens on all of them"
                ) from error
    raise SettingError(f"port {port or DASHBOARD_PORT} on {host} is in use or reserved; choose another --port")
