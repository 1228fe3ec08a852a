"""Answers the padded pings with which `diloco doctor` reads the broker's version and measures bandwidth. No I/O.

A forwarded message crosses both directions of a link, so it can only measure the slower one.
"""

from __future__ import annotations

import os
from dataclasses import replace

from ..common.errors import Malformed, ProtocolMismatch
from ..common.net.frames import decode, encode
from ..common.net.messages import PROBE_BYTES, Ping
from ..common.version import __version__
from .acl import RateLimit

HEADER_BYTES = 1024
"""Maximum size of a probe's header. A larger one is rejected without being parsed."""
BURST_BYTES = 512 * 2**20
BYTES_PER_SECOND = 2 * 2**20
"""Replies to bandwidth probes may carry BYTES_PER_SECOND of padding, in bursts of up to BURST_BYTES; beyond that, they
carry none. All clients share this limit, so more connections do not raise it."""


class ProbeResponder:
    """Replies to bandwidth probes with the requested amount of padding, or with none once over the rate limit."""

    def __init__(self) -> None:
        self._budget = RateLimit(BYTES_PER_SECOND, BURST_BYTES)
        self._padding = memoryview(os.urandom(PROBE_BYTES))  # random, because a tunnel may compress

    def answer(self, topic: bytes, header: bytes, now: float) -> list[bytes | memoryview]:
        """Return the frames of the answer to a probe with a valid topic.

        Raises:
            Malformed: The header is invalid.
        """
        if len(header) > HEADER_BYTES:
            raise Malformed("header", "too long for a probe")
        try:
            probe = decode([topic, header, b""])
        except ProtocolMismatch:  # the answer's header tells the sender which protocol this broker uses
            run, _, name, _ = topic.decode().split("/")
            probe = Ping(run=run, name=name, nonce=1)
        assert isinstance(probe, Ping)  # noqa: S101 the topic determines the kind
        size = probe.reply_bytes if self._budget.take("", now, probe.reply_bytes) else 0
        return encode(replace(probe, sequence=0, package=__version__, payload=self._padding[:size]))
