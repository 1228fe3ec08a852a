"""Forwarder for a plane with keys: checks each message and each subscription against the rights of its sender's key.

libzmq attaches the sender to each frame (`User-Id`: the public half of the key, proven in the handshake), and with
XPUB_MANUAL the broker decides which subscriptions to admit.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

import zmq

from ..common.net.messages import Plane
from ..common.net.sockets import SUBSCRIBE, UNSUBSCRIBE
from .acl import DIAGNOSTIC, PREFIX_BYTES, REFUSALS, SUBSCRIPTIONS_SECONDS, AccessControl, RateLimit
from .authenticator import Authenticator
from .forwarder import BATCH, Forwarder, OpenPair


class AuthorizedForwarder(Forwarder):
    """Forwards what the grants of `authenticator` permit, and has it bar keys that must be rejected from now on."""

    def __init__(
        self, plane: Plane, open_pair: OpenPair, on_failure: Callable[[], object], authenticator: Authenticator
    ) -> None:
        super().__init__(plane, open_pair, on_failure)
        self._access, self._bar = AccessControl(plane, authenticator.grant_of), authenticator.bar
        self._rate_limit = RateLimit() if plane is Plane.CONTROL else None

    def _take_subscriptions(self) -> None:
        with contextlib.suppress(zmq.Again):  # no more are waiting
            for _ in range(BATCH):
                frame = self._sink.recv(zmq.NOBLOCK, copy=False)
                octets, user = frame.bytes, _user_of(frame)
                if len(octets) > 1 + PREFIX_BYTES:
                    self._reject_key(user, "sent a subscription that no topic begins with")
                elif octets[:1] == SUBSCRIBE:
                    self._admit(user, octets[1:])
                elif octets[:1] == UNSUBSCRIBE:
                    self._sink.setsockopt(zmq.UNSUBSCRIBE, octets[1:])
                    self.subscriptions.cancel(octets[1:])
                else:
                    # After such a frame libzmq assigns later frames to the wrong peer, so that a subscription would be
                    # admitted for another one. Our clients never send one.
                    self._reject_key(user, "sent a frame that is no subscription")
                if self._reopening:
                    break

    def _admit(self, user: str | None, prefix: bytes) -> None:
        if user is None:
            return
        if self.subscriptions.full(user) and time.monotonic() - self.subscriptions.opened_at > SUBSCRIPTIONS_SECONDS:
            self._reopening = True
            return
        rule = self._access.rule(user)
        if self.subscriptions.admit(user, prefix, rule):
            self._sink.setsockopt(zmq.SUBSCRIBE, prefix)
            self._beats.wanted.add(prefix)
            self.visited |= not DIAGNOSTIC.match(prefix)
            return
        self.dropped["subscription"] += 1
        if rule is not None:
            self.offenders[str(rule.grant)] += 1
        if self.subscriptions.refusals[user] >= REFUSALS:
            self._reject_key(user, f"requested {REFUSALS} subscriptions that it has no right to")

    def _reject_key(self, user: str | None, why: str) -> None:
        """Bar the key, and cut every connection before another frame is read from this one."""
        self._reopening = True
        if user is not None:
            self._bar(user, why)

    def _refusal(self, first: zmq.Frame, topic: bytes, header: bytes) -> str:
        rule = self._access.rule(_user_of(first))
        reason = self._access.refusal(rule, topic, header)
        if reason or rule is None or self._rate_limit is None or rule.grant.role == "syncer":
            return reason
        return "" if self._rate_limit.take(rule.grant.public, time.monotonic()) else "rate"

    def _drop(self, reason: str, first: zmq.Frame) -> None:
        super()._drop(reason, first)
        rule = self._access.rule(_user_of(first))
        if rule is not None:
            self.offenders[str(rule.grant)] += 1


def _user_of(frame: zmq.Frame) -> str | None:
    """The public half of the sender's key; None for a frame made by libzmq itself."""
    try:
        return str(frame.get("User-Id"))
    except zmq.ZMQError:
        return None
