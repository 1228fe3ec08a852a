"""`diloco stop`: ask the syncer to finish a run now, and wait for the final model."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing

from ..common.config import DEFAULT_BROKER, NAME_PATTERN, check_bounds
from ..common.errors import PeerLost, Refused, SettingError
from ..common.log import Silence
from ..common.net.auth_keys import held_key, run_of
from ..common.net.brokers import BrokerList, contexts_for
from ..common.net.messages import Stop, SyncerHeartbeat
from ..common.net.sockets import CONTROL_MESSAGES, Address, PublishSocket, check_sockets
from ..common.process.stdio import echo
from ..common.redaction import KeySource
from ..common.run.folder import find_run

POLL_SECONDS = 0.2


def locate(run: str, broker: str | None, key: KeySource | None) -> tuple[str, str, KeySource | None]:
    """Return the broker address, name and key file for a run that is given by its name or folder."""
    try:
        folder = find_run(run)
    except SettingError:
        if not NAME_PATTERN.fullmatch(run):
            raise
    else:
        run = folder.setup().settings.run
        if broker is None and folder.is_up():
            broker = folder.address_file.read_text().strip() if folder.remote_hub() else folder.run_map().get("broker")
            if key is None and (folder.setup().local or {}).get("host"):
                key = folder.keys / "syncer.key"
    return broker or DEFAULT_BROKER, run_of(held_key(key), run, key), key


def stop_run(address: str, run: str, key: KeySource | None = None, timeout_seconds: float = 10.0) -> SyncerHeartbeat:
    """Finish a run early and return the heartbeat that announces its final model.

    Raises:
        SettingError: The key may not end the run, or the run has no model yet.
        Refused: The broker rejects the key, or the syncer has a different protocol version.
        PeerLost: The syncer neither finished nor reported its last rounds for `timeout_seconds`.
    """
    check_bounds("timeout_seconds", timeout_seconds, above=0)
    places = Address.parse_list(address)
    held = held_key(key)
    if held is not None and not held.can_stop:
        raise SettingError(
            f"the key {key} is not allowed to stop run {run}; use the syncer's key, or one from `diloco keys new "
            "--may-stop`"
        )
    check_sockets("stopping a run", 2 * len(places), contexts=len(places))
    request = Stop(run=run, name=held.name if held else "operator")
    problem = f"no syncer of run {run} responds at {address}; check that the run is active and that --broker is correct"
    with contexts_for(places) as contexts, closing(BrokerList(contexts, run, held)) as brokers, ExitStack() as stack:
        uplinks = {}
        for place, context in contexts.items():
            uplinks[place] = PublishSocket(context, place.control_in, hwm_messages=CONTROL_MESSAGES, key=held)
            stack.callback(uplinks[place].close, linger=False)
        began = time.monotonic()
        deadline = began + timeout_seconds
        notices = Silence()
        work = "respond"
        while time.monotonic() < max(deadline, brokers.busy_at + timeout_seconds):
            brokers.wait(POLL_SECONDS)
            for heartbeat in brokers.leader_heartbeats():
                if heartbeat.model_hash:
                    return heartbeat
                if heartbeat.state in ("waiting", "seeding"):
                    raise SettingError(f"run {run} has no model yet, so it cannot finish; stop it with Ctrl-C")
                if heartbeat.state == "draining":
                    deadline = time.monotonic() + timeout_seconds
                    work = "merge the last deltas" if heartbeat.calls else "write the final checkpoint to its storage"
            if not brokers.has_leader:
                work = "read or write the model" if brokers.busy_at > began else "respond"
            seconds = time.monotonic() - began
            if notices.report_due(seconds):
                echo(f"diloco: waiting for the syncer to {work} ({seconds:.0f} s so far)", err=True)
            if brokers.leader is not None:
                uplinks[brokers.leader].refresh()
                uplinks[brokers.leader].send(request)
    error = Refused if brokers.all_refuse else PeerLost
    raise error("; ".join(brokers.problems(key)) or problem)
