"""Which connections count as authenticated, and which one is evicted."""

from __future__ import annotations

from decoupled_diloco.broker.handshakes import EvictionQueue, handshake_result

GREETING = bytes(64)


def command(body: bytes) -> bytes:
    return (b"\x04" + bytes([len(body)]) if len(body) < 256 else b"\x06" + len(body).to_bytes(8, "big")) + body


def test_a_handshake_is_accepted_exactly_when_the_ready_command_begins() -> None:
    before = GREETING + command(b"\x07WELCOME" + b"\x04\x06\x05READY" * 20)
    sent = before + command(b"\x05READY" + bytes(300))
    accepted = [size for size in range(len(sent) + 1) if handshake_result(sent[:size]) == "accepted"]
    assert accepted == list(range(len(before) + 9 + 6, len(sent) + 1))


def test_an_error_command_is_a_rejection() -> None:
    assert handshake_result(GREETING + command(b"\x07WELCOME") + command(b"\x05ERROR\x03400")) == "rejected"


def test_the_oldest_connection_of_the_busiest_host_is_evicted() -> None:
    queue, evicted = EvictionQueue[str](), []
    for name in ("a1", "b1", "b2", "b3"):
        queue.add(name[0], name)
    while (victim := queue.victim()) is not None:
        evicted.append(victim)
        queue.discard(victim[0], victim)
    assert evicted == ["b1", "b2", "a1", "b3"]


def test_a_flood_from_many_hosts_does_not_make_a_learner_the_busiest_one() -> None:
    queue = EvictionQueue[str]()
    for number in range(100):
        queue.add(f"host-{number}", f"flood-{number}")
    for number in range(4):
        queue.add("learner", f"channel-{number}")
    assert queue.victim() == "flood-0"
