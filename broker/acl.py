"""Access control: the messages and subscriptions that each key permits (see docs/reference/protocol.md). No I/O.

A denied message or subscription is dropped and counted, without a reply to its sender.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from ..common.errors import Malformed
from ..common.net.auth_keys import Grant, Role
from ..common.net.frames import unpack
from ..common.net.messages import (
    ADDRESSED_KINDS,
    BOTH_PLANES,
    EVERYONE,
    FRAGMENT_KINDS,
    MESSAGES,
    NAMED_KINDS,
    SYNCER_KINDS,
    Plane,
    heartbeat_topic,
    prefix,
)

SUBSCRIPTIONS = 10_000
"""Maximum number of subscriptions per key on one plane, counted since the plane's sockets were last opened. Closed
connections still count, because libzmq does not report which connection cancelled a subscription. The prefixes in
`Rule.readable` are exempt: the connection limit bounds them, and every health check subscribes to them again."""
SUBSCRIPTIONS_SECONDS = 3600.0
"""If a key takes longer than this to reach SUBSCRIPTIONS, all connections are closed and the count is reset. Such a key
may be legitimate, for example if many spot learners share it."""
REFUSALS = 1000
"""Denied subscriptions after which a key is banned until the broker restarts: libzmq keeps even those in memory."""
PREFIX_BYTES = 128
"""Maximum length of a subscription prefix. A key that exceeds it is banned; valid prefixes have at most 91 bytes."""
HELLO_HEADER_BYTES = 8192
"""Maximum header size of an observer's join request (Hello). A larger one is dropped without being parsed."""
CONTROL_PER_SECOND = 500
CONTROL_BURST = 2000
"""Each key except the syncer's may send CONTROL_PER_SECOND control messages per second, in bursts of up to
CONTROL_BURST. The excess is dropped, so that one key cannot fill the syncer's queue. A learner sends a few per second,
or a few dozen while it fetches. Hellos have a budget of their own."""
NAME = "[a-z0-9][a-z0-9-]{0,39}"
RECEIVER = f"(?:{NAME}|{EVERYONE})"
"""Regular expression for the receiver in an update's topic: one name, or EVERYONE for a broadcast."""
DIAGNOSTIC_KINDS = frozenset({"ping"})
"""Message kinds that every role may send and receive under its own name."""
DIAGNOSTIC = re.compile(f"{NAME}/ping/".encode())

PUBLISHES: Mapping[Role, frozenset[str]] = {
    "syncer": ADDRESSED_KINDS | {"heartbeat", "call"},
    "learner": frozenset({"hello", "learner_heartbeat", "metrics", "goodbye", "fetch", "delta", "seed"}),
    "observer": frozenset({"hello", "fetch"}),
}
"""Message kinds that each role may publish in its own run, in addition to pings."""
RECEIVES: Mapping[Role, tuple[str, ...]] = {
    "syncer": SYNCER_KINDS,
    "learner": ("call",),
    "observer": ("call",),
}
"""Message kinds that each role may receive run-wide, besides heartbeats and broadcast updates."""
ANY_NAME: Mapping[str, str] = {kind: RECEIVER if kind == "fragment" else NAME for kind in MESSAGES}
"""For each message kind: a regular expression that matches any valid name in its topic."""


def topic_pattern(plane: Plane, run: str = NAME, kinds: Mapping[str, str] = ANY_NAME) -> re.Pattern[bytes]:
    """Compile the pattern of topics permitted on `plane`: RUN/KIND/[FRAGMENT/][NAME/], or _/heartbeat/RUN/.

    `run` and the values of `kinds` are regular expressions, for the run and for the name in each kind's topic.
    """
    allowed = [
        f"{run}/{kind}"
        + ("/[0-9]{1,6}" if kind in FRAGMENT_KINDS else "")
        + (f"/{name}" if kind in NAMED_KINDS else "")
        for kind, name in kinds.items()
        if (MESSAGES[kind].PLANE is plane or kind in BOTH_PLANES) and kind != "heartbeat"
    ]
    allowed += [f"_/heartbeat/{run}"] if "heartbeat" in kinds else []
    return re.compile(f"(?:{'|'.join(allowed)})/".encode())


@dataclass(frozen=True)
class Rule:
    """The topics that one client's key may publish and subscribe to on one plane (control or bulk)."""

    grant: Grant
    fits: Callable[[bytes], object]
    """A function that takes a message's topic, and returns a truthy value if this key may publish on it."""
    readable: tuple[bytes, ...]
    """A permitted subscription begins with one of these prefixes."""

    @classmethod
    @lru_cache(maxsize=10_000)
    def of(cls, grant: Grant, plane: Plane) -> Rule:
        run = grant.run
        name = grant.name
        own = f"{name}(?:-[a-z0-9-]{{0,{39 - len(name)}}})?" if len(name) < 40 else name
        kinds = {
            kind: ANY_NAME[kind] if kind in ADDRESSED_KINDS else own
            for kind in PUBLISHES[grant.role] | DIAGNOSTIC_KINDS
        }
        if grant.can_stop:
            kinds["stop"] = own
        readable = [heartbeat_topic(run), *(prefix(run, kind) for kind in RECEIVES[grant.role])]
        received_by_name = DIAGNOSTIC_KINDS
        if grant.role != "syncer":
            readable.append(prefix(run, "fragment", EVERYONE))
            received_by_name |= ADDRESSED_KINDS
        for kind in sorted(received_by_name):
            readable += [prefix(run, kind, name), prefix(run, kind) + f"{name}-".encode()]
        return cls(grant, topic_pattern(plane, run, kinds).fullmatch, tuple(readable))


class AccessControl:
    """Decides which messages each client's key may publish on one plane. `grant_of` looks up a key's run and role."""

    def __init__(self, plane: Plane, grant_of: Callable[[str], Grant | None]) -> None:
        self._plane = plane
        self._grant_of = grant_of
        self._is_topic = topic_pattern(plane).fullmatch

    def rule(self, user: str | None) -> Rule | None:
        """Return the rule for the public key `user`, or None if the key is unknown or revoked."""
        grant = None if user is None else self._grant_of(user)
        return None if grant is None else Rule.of(grant, self._plane)

    def refusal(self, rule: Rule | None, topic: bytes, header: bytes) -> str:
        """Return a short label for why the message must be dropped, or "" if it may be forwarded."""
        if rule is None:
            return "revoked"
        if not rule.fits(topic):
            return "denied" if self._is_topic(topic) else "topic"
        is_observers_hello = rule.grant.role == "observer" and topic.split(b"/")[1] == b"hello"
        if is_observers_hello and not _announces_observer(header):
            return "denied"
        return ""


def _announces_observer(header: bytes) -> bool:
    """Whether a Hello declares the observer role. An observer posing as a learner would delay every round."""
    if len(header) > HELLO_HEADER_BYTES:
        return False
    try:
        fields = unpack(header, "header")
    except Malformed:
        return False
    return isinstance(fields, dict) and fields.get("role") == "observer"


class RateLimit:
    """A token bucket per key, which holds up to `burst` tokens and gains `per_second` each second."""

    def __init__(self, per_second: float = CONTROL_PER_SECOND, burst: float = CONTROL_BURST) -> None:
        self._per_second = per_second
        self._burst = burst
        self._left: dict[str, tuple[float, float]] = {}
        """For each key: tokens left, and the time of that count."""

    def take(self, user: str, now: float, cost: int = 1) -> bool:
        """Take `cost` tokens from this key's bucket, and return whether the message may pass."""
        left, since = self._left.get(user, (self._burst, now))
        left = min(self._burst, left + (now - since) * self._per_second)
        self._left[user] = (left - cost if left >= cost else left, now)
        return left >= cost


@dataclass
class Subscriptions:
    """The subscriptions on one plane since its sockets were last opened.

    libzmq cancels the subscriptions of a closed connection, the denied ones too, without naming the key. So live
    subscriptions are counted by prefix, not by key.
    """

    live: Counter[bytes] = field(default_factory=Counter)
    """For each prefix: admitted subscriptions not cancelled since."""
    admitted: Counter[str] = field(default_factory=Counter)
    """For each key: subscriptions admitted since the sockets were opened."""
    refusals: Counter[str] = field(default_factory=Counter)
    """For each key: subscriptions denied since the sockets were opened."""
    _refused: Counter[bytes] = field(default_factory=Counter)
    """For each prefix: denied subscriptions not cancelled since."""
    opened_at: float = field(default_factory=time.monotonic)

    @property
    def non_ping_prefixes(self) -> int:
        """The number of distinct subscribed prefixes, excluding those for pings. Thread-safe."""
        return sum(not DIAGNOSTIC.match(prefix) for prefix in tuple(self.live))

    def full(self, user: str) -> bool:
        return self.admitted[user] >= SUBSCRIPTIONS

    def admit(self, user: str, prefix: bytes, rule: Rule | None) -> bool:
        """Record a subscription request, and return whether it is permitted and within the key's limit."""
        is_permitted = rule is not None and prefix.startswith(rule.readable)
        is_exempt = rule is not None and prefix in rule.readable  # see SUBSCRIPTIONS
        if not is_permitted or (self.full(user) and not is_exempt):
            self.refusals[user] += 1
            self._refused[prefix] += 1
            return False
        if not is_exempt:
            self.admitted[user] += 1
        self.live[prefix] += 1
        return True

    def cancel(self, prefix: bytes) -> None:
        """Count the cancellation of one subscription."""
        counter = self._refused if prefix in self._refused else self.live
        if prefix not in counter:
            return
        counter[prefix] -= 1
        if not counter[prefix]:
            del counter[prefix]
