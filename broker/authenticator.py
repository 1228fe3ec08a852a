"""Authenticate CURVE handshakes against the key folder, which is reloaded every second."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress

import zmq
from zmq.auth.thread import ThreadAuthenticator

from ..common.log import get_logger
from ..common.net.auth_keys import Grant, KeyRing
from ..common.net.sockets import Context, Socket

log = get_logger("broker")

DOMAIN = "diloco"
RELOAD_SECONDS = 1.0
MIN_RELOAD_SECONDS = 0.05
"""Minimum interval between the reloads that unknown keys trigger. The key folder is reloaded at once, because the key
may be new, and libzmq does not retry a rejected handshake."""


class Authenticator(threading.Thread):
    """Accepts connections from known keys until `stop`. Revoking or barring a key closes all connections."""

    def __init__(
        self, context: Context, ring: KeyRing, on_failure: Callable[[], object], reconnect: Callable[[], object]
    ) -> None:
        super().__init__(name="broker-authenticator", daemon=True)
        self.failure: BaseException | None = None
        self._ring = ring
        self._on_failure = on_failure
        self._reconnect = reconnect
        self._barred: set[str] = set()
        self._is_readable = True
        self._reloaded_at = 0.0
        self._reload_lock = threading.Lock()
        self._wake = threading.Event()
        self._stopping = False
        self._known = self._grants()
        self._authenticator = ThreadAuthenticator(context)
        self._authenticator.start()
        self._authenticator.configure_curve_callback(domain=DOMAIN, credentials_provider=self)

    def callback(self, _domain: str, key: bytes) -> bool:
        """Return whether to accept the client that holds this public key. Called from zmq.auth's thread."""
        public = key.decode("ascii", "replace")
        if self.grant_of(public) is None and public not in self._barred:
            with self._reload_lock:
                if time.monotonic() - self._reloaded_at > MIN_RELOAD_SECONDS:
                    self._reload()
        return self.grant_of(public) is not None

    def grant_of(self, public: str) -> Grant | None:
        return None if public in self._barred else self._ring.grant_of(public)

    def lock(self, socket: Socket) -> None:
        """Require authentication on a socket. Call before it is bound."""
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, self._ring.secret.encode())
        socket.setsockopt(zmq.ZAP_DOMAIN, DOMAIN.encode())
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)  # without an authenticator, libzmq rejects

    def bar(self, public: str, why: str) -> None:
        """Reject a key until the broker restarts, and close all connections. Thread-safe."""
        with self._reload_lock:
            if public in self._barred:  # by the other plane
                return
            log.warning("key_barred", key=str(self._ring.grant_of(public) or "a revoked key"), why=why)
            self._barred.add(public)
            self._known = self._grants()
            self._reconnect()

    def stop(self) -> None:
        """Stop accepting connections, and join the thread."""
        self._stopping = True
        self._wake.set()
        if self.is_alive():
            self.join()
        self._end_authenticator()

    def _end_authenticator(self) -> None:
        """Stop pyzmq's authentication thread. Calling only its `stop` would block forever if the thread has died."""
        pipe = self._authenticator.pipe
        thread = self._authenticator.thread
        if pipe is not None:
            with suppress(zmq.Again):  # the thread has died
                pipe.send(b"TERMINATE", zmq.NOBLOCK)
            thread.join()
            pipe.close(0)
            self._authenticator.pipe = None  # type: ignore[assignment]
        self._authenticator.stop()  # closes its socket

    def run(self) -> None:
        try:
            while not self._stopping:
                self._wake.wait(RELOAD_SECONDS)
                self._wake.clear()
                with self._reload_lock:
                    self._reload()
                if not self._authenticator.is_alive():
                    raise RuntimeError("the authentication thread has exited")
        except BaseException as failure:  # stop the broker, which must not run without checking keys
            self.failure = failure
            log.exception("authenticator_failed")
            self._on_failure()

    def _reload(self) -> None:
        self._reloaded_at = time.monotonic()
        try:
            self._ring.reload()
            self._is_readable = True
        except OSError as error:  # known keys stay valid
            if self._is_readable:
                log.warning("keys_unreadable", directory=str(self._ring.directory), why=error.strerror)
            self._is_readable = False
        before, self._known = self._known, self._grants()
        for event, grants in (("key_added", self._known - before), ("key_revoked", before - self._known)):
            for key in sorted(map(str, grants)):
                log.info(event, key=key)
        if before - self._known:
            self._reconnect()

    def _grants(self) -> set[Grant]:
        return {grant for grant in self._ring.grants if grant.public not in self._barred}
