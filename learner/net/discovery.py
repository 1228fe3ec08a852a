"""Discovers the run at a broker's address, and resolves a process's run and name. Does not import torch."""

from __future__ import annotations

import re
import secrets
import socket
import time
from contextlib import closing

from ...common.config import check_name
from ...common.errors import PeerLost, Refused, SettingError
from ...common.log import get_logger
from ...common.net.auth_keys import Key, Role, check_called, held_key, run_of
from ...common.net.brokers import BrokerList, contexts_for
from ...common.net.messages import SyncerHeartbeat
from ...common.net.sockets import Address, check_sockets
from ...common.redaction import KeySource, is_invitation
from ..state.connection_report import BUSY_SYNCER

log = get_logger("learner")

SINCE_FIRST_SECONDS = 0.15
"""How long to keep listening after the first heartbeat if no run is named. A new subscriber immediately receives each
run's latest heartbeat."""
LOG_SECONDS = 5.0
REJECTED_SECONDS = 4.5
"""How long a rejected invitation is retried. A broker takes up to two seconds to load a new key."""
NAME_CHARACTERS = 40


def discover(
    address: str, run: str = "", timeout_seconds: float = 60.0, key: KeySource | None = None, name: str = ""
) -> SyncerHeartbeat:
    """Return a heartbeat of `run`, or else of the key's run, or else of the only run on the brokers in `address`.

    Logs what it is waiting for every few seconds. A syncer of a different protocol is told the version of `name`.

    Raises:
        SettingError: There are several runs, or the key belongs to a different run.
        PeerLost: No heartbeat arrived within `timeout_seconds`.
        Refused: The broker still rejects the key, or the syncer has a different protocol, after `timeout_seconds`.
            An invitation fails after a few seconds.
    """
    if run:
        check_name("--run", run)
    places = Address.parse_list(address)
    held = held_key(key)
    run = run_of(held, run, key)
    check_sockets("looking for a run", len(places), contexts=len(places))
    with contexts_for(places) as contexts, closing(BrokerList(contexts, run, held)) as brokers:
        brokers.introduce(name or default_name(held))
        heartbeats = _listen(brokers, address, run, timeout_seconds, key)
    if len(heartbeats) > 1:
        raise SettingError(
            f"several runs are at {address}: {', '.join(sorted(heartbeats))}; choose one with --run, or with run= in a "
            "script"
        )
    return next(iter(heartbeats.values()))


def _listen(
    brokers: BrokerList, address: str, run: str, timeout_seconds: float, key: KeySource | None
) -> dict[str, SyncerHeartbeat]:
    start = time.monotonic()
    until = start + timeout_seconds
    logged_at = start
    heartbeats: dict[str, SyncerHeartbeat] = {}
    problem = ""
    missing = f"syncer of run {run}" if run else "syncer"
    while (now := time.monotonic()) < until:
        brokers.wait(min(0.1, until - now))
        for _, heartbeat in brokers.heartbeats():
            if heartbeat.run == run:
                return {run: heartbeat}
            if heartbeat.state == "stopping":
                continue
            if not heartbeats:
                until = now + SINCE_FIRST_SECONDS
            if heartbeat.run not in heartbeats or heartbeat.term >= heartbeats[heartbeat.run].term:
                heartbeats[heartbeat.run] = heartbeat
        if not heartbeats:
            until = max(until, brokers.busy_at + timeout_seconds)
        problem = "; ".join(brokers.problems(key))
        if is_invitation(key) and now - start >= REJECTED_SECONDS and (rejection := brokers.rejection(key)):
            raise Refused(rejection)
        if not heartbeats and now - logged_at >= LOG_SECONDS:
            logged_at = now
            reason = problem or (_hub_advice(brokers) if is_invitation(key) else f"needs a {missing}")
            if now - brokers.busy_at < LOG_SECONDS:
                reason = f"needs {BUSY_SYNCER}"
            log.info("waiting", reason=reason, address=address, seconds=round(now - start))
    if not heartbeats:
        if is_invitation(key) and not brokers.all_refuse:
            silence = f"run {run} did not answer at {address} within {timeout_seconds:g} s"
            causes = [silence, problem, _hub_advice(brokers), "the hub also exits when the run has finished"]
            raise PeerLost("; ".join(filter(None, causes)))
        if problem:
            error = Refused if brokers.all_refuse else PeerLost
            raise error(f"{problem}; nothing arrived for {timeout_seconds:g} s")
        raise PeerLost(
            f"no {missing} answered at {address} within {timeout_seconds:g} s; "
            "are the broker and the syncer running, and is the address right? They exit when the run has finished"
        )
    return heartbeats


def _hub_advice(brokers: BrokerList) -> str:
    """Return what to check if an invitation's hub does not answer."""
    if any(downlink.is_connected for downlink in brokers.downlinks.values()):
        return "the hub is reachable, but its syncer has not started yet"
    if all(address.host == "127.0.0.1" for address in brokers.downlinks):
        return (
            "`diloco up` must be running, and this must be the machine in its --via; that machine relays for others "
            "only if its sshd has GatewayPorts"
        )
    return "`diloco up` must be running, with its port open; a hub behind NAT needs --via or --advertise"


def default_name(key: Key | None = None) -> str:
    """Return the sanitized host name plus four random characters, so that replicas of an image get unique names.

    With a key, they are appended to the key's name and truncated to the maximum name length.
    """
    host = re.sub(r"[^a-z0-9]+", "-", socket.gethostname().lower()).strip("-")[:32].rstrip("-") or "learner"
    mark = secrets.token_hex(2)
    if key is None:
        return f"{host}-{mark}"
    room = NAME_CHARACTERS - len(key.name) - 1
    if room <= 0:
        return key.name
    host = host[: room - len(mark) - 1].strip("-") if room > len(mark) + 1 else ""
    return f"{key.name}-{f'{host}-{mark}' if host else mark[:room]}"


def resolve_name(
    run: str, name: str | None, key: KeySource | None, *roles: Role, otherwise: str = ""
) -> dict[str, str]:
    """Return the `run` and `name` to join with: the given values if the key permits them, or the key's by default.

    `otherwise` is the name to use without a name or a key. Raises SettingError before any connection is made.
    """
    held = held_key(key, *roles)
    made = default_name(held) if held is not None or not otherwise else otherwise
    return {"run": run_of(held, run, key), "name": check_called(held, made if name is None else name, key)}
