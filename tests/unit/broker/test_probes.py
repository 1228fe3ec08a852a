"""The broker's answers to probes."""

from __future__ import annotations

import msgpack
import pytest
from decoupled_diloco import __version__
from decoupled_diloco.broker.probes import BURST_BYTES, BYTES_PER_SECOND, ProbeResponder
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.net.frames import decode, encode
from decoupled_diloco.common.net.messages import PROBE_BYTES, PROTOCOL, Ping

TOPIC, HEADER, _ = map(bytes, encode(Ping(run="r", name="a", nonce=7, reply_bytes=PROBE_BYTES)))


def test_all_clients_share_one_budget_for_padding() -> None:
    responder = ProbeResponder()

    def padding(now: float) -> int:
        probes = (Ping(run=f"r{n}", name=f"a{n}", nonce=1, reply_bytes=PROBE_BYTES) for n in range(2100))
        return sum(len(responder.answer(p.topic(), bytes(encode(p)[1]), now)[2]) for p in probes)

    assert padding(0) == BURST_BYTES
    assert padding(10) == 10 * BYTES_PER_SECOND


def test_a_probe_of_a_different_protocol_gets_the_version_and_no_padding() -> None:
    header = msgpack.packb({"protocol": PROTOCOL + 1, "reply_bytes": PROBE_BYTES})
    assert decode(ProbeResponder().answer(TOPIC, header, 0)) == Ping(run="r", name="a", nonce=1, package=__version__)


@pytest.mark.parametrize("change", [{"reply_bytes": PROBE_BYTES + 1}, {"name": "victim"}, {"more": "x" * 2000}])
def test_an_invalid_probe_is_not_answered(change: dict[str, object]) -> None:
    with pytest.raises(Malformed):
        ProbeResponder().answer(TOPIC, msgpack.packb(msgpack.unpackb(HEADER) | change), 0)
