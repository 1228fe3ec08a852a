"""Runs the network checks of `diloco doctor`. It serves as a health check, so it starts quickly and loads no torch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from ...common.config import check_bounds, check_name
from ...common.errors import PeerLost, Refused
from ...common.net.auth_keys import Key, held_key, run_of
from ...common.net.brokers import contexts_for
from ...common.net.frames import OWN_VERSION, Version
from ...common.net.messages import PROTOCOL, Plane, SyncerHeartbeat
from ...common.net.sockets import Address, check_sockets
from ...common.redaction import KeySource
from .checks import Check, LinkMeasurement, check_capacity, check_run, check_versions
from .connection import Connection


def diagnose(
    brokers: str,
    *,
    key: KeySource | None = None,
    run: str = "",
    quick: bool = False,
    require_run: bool = False,
    timeout_seconds: float = 5.0,
) -> Iterator[Check]:
    """Check the connection to each broker, and yield the results as they become available.

    Only the broker that a learner would use can fail a check. Failures at the others are reported as warnings.

    Args:
        brokers: Comma-separated addresses.
        key: The key file, for brokers with keys.
        run: The run to look for; empty for the key's run, or any.
        quick: Check only one round trip, and the heartbeat if it is required.
        require_run: Fail unless a heartbeat of the run arrives.
        timeout_seconds: Limit of each wait for an answer.

    Raises:
        SettingError: An argument is invalid.
        LimitReached: The sockets cannot be opened.
    """
    check_bounds("timeout_seconds", timeout_seconds, above=0)
    if run:
        check_name("--run", run)
    addresses = Address.parse_list(brokers)
    held = held_key(key)
    run = run_of(held, run, key)
    check_sockets("diloco doctor", 4 * len(addresses), contexts=len(addresses), threads=len(addresses))

    with contexts_for(addresses) as contexts:
        connections = [Connection(context, each, run, held, timeout_seconds) for each, context in contexts.items()]
        with ThreadPoolExecutor(len(connections)) as threads:
            try:
                list(threads.map(lambda each: each.contact(quick=quick, require_run=require_run), connections))
            except BaseException:  # otherwise Ctrl-C would wait for the timeouts
                for connection in connections:
                    connection.is_cancelled = True
                raise
        preferred = max(connections, key=_preference)
        for connection in connections:  # one at a time, because they share this machine's link
            for check in _checks(connection, key, held, quick=quick, require_run=require_run):
                status = "warn" if check.status == "fail" and connection is not preferred else check.status
                yield replace(check, status=status, broker=str(connection.address))


def exit_code(checks: Iterable[Check]) -> int:
    """Return the exit code of the first check that failed, or 0."""
    return next((check.exit_code for check in checks if check.status == "fail"), 0)


def _preference(connection: Connection) -> tuple[bool, int, bool]:
    """Return a sort key that is highest for the broker that a learner would use: reachable, with the newest syncer.

    A broker that rejects the key ranks below a silent one, where a retry may still succeed.
    """
    terms = [heartbeat.term if isinstance(heartbeat, SyncerHeartbeat) else 0 for heartbeat in connection.runs.values()]
    return connection.is_reachable, max(terms, default=-1), not connection.refusal(None)


def _checks(
    connection: Connection, source: KeySource | None, key: Key | None, *, quick: bool, require_run: bool
) -> Iterator[Check]:
    if not connection.is_reachable:
        if refusal := connection.refusal(source):
            yield Check("key", "fail", refusal, exit_code=Refused.exit_code)
        else:
            message = f"{connection.unreachable_reason()} (waited {connection.timeout_seconds:g} s)"
            yield Check("broker", "fail", message, exit_code=PeerLost.exit_code)
        return
    rtt_seconds = min(connection.round_trips[Plane.CONTROL])  # slower samples may include scheduling delays
    rtt_ms = round(1000 * rtt_seconds, 1)
    yield Check("broker", "ok", f"{connection.address} answers, round trip {rtt_ms:g} ms", {"rtt_ms": rtt_ms})

    runs = list(connection.runs.values())
    heartbeats = [heartbeat for heartbeat in runs if isinstance(heartbeat, SyncerHeartbeat)]
    broker_version = connection.broker_version
    versions = {"broker": broker_version} if broker_version else {}
    if len(runs) == 1 or (runs and not heartbeats):
        versions["syncer"] = Version(PROTOCOL, runs[0].package) if isinstance(runs[0], SyncerHeartbeat) else runs[0]
    if not quick:
        accepted = (
            f"accepted (role: {key.role}, name: {key.name}, run: {key.run})" if key else "the broker requires none"
        )
        yield Check("key", "ok", accepted)
    if not (quick or broker_version):
        message = f"the broker does not report its version: it is older than {OWN_VERSION}, or overloaded"
        yield Check("versions", "fail", f"{message}; upgrade it, or retry", exit_code=PeerLost.exit_code)
    elif versions:
        yield check_versions(versions)
    if require_run or not quick:
        yield check_run(connection.runs, connection.run, required=require_run)
    if broker_version and broker_version.protocol == PROTOCOL:
        yield from _link_checks(connection, rtt_seconds, heartbeats[0] if len(heartbeats) == len(runs) == 1 else None)


def _link_checks(connection: Connection, rtt_seconds: float, heartbeat: SyncerHeartbeat | None) -> Iterator[Check]:
    try:
        down = connection.measure(rtt_seconds, upload=False)
        up = None if down is None else connection.measure(rtt_seconds, upload=True)
    except PeerLost as error:
        yield Check("bandwidth", "fail", str(error), exit_code=error.exit_code)
        return
    if up is None or down is None:
        yield Check("bandwidth", "warn", "not measured, because the broker limits such tests; retry in a minute")
        yield Check("capacity", "skip", "needs the bandwidth")
        return
    link = LinkMeasurement(rtt_seconds, up, down)
    yield link.check()
    yield Check("capacity", "skip", "needs a run") if heartbeat is None else check_capacity(link, heartbeat)
