"""Downloads the archive that a run shares. This happens before the join, so a failure cannot affect the run."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing

from ...common.config import LearnerConfig
from ...common.errors import Malformed, PeerLost, Unavailable
from ...common.net.auth_keys import held_key
from ...common.net.brokers import BrokerList, contexts_for
from ...common.net.messages import DataChunk, DataOffer, Fetch, SyncerHeartbeat, heartbeat_topic, prefix
from ...common.net.sockets import Address, PublishSocket, SilenceWatch, SubscribeSocket, check_sockets
from ...common.tensors.digests import digest
from ..protocol.data_receiver import DataReceiver

QUEUE_MESSAGES = 64
POLL_MILLISECONDS = 50


def download_data(config: LearnerConfig, run: str, offer: DataOffer) -> memoryview:
    """Return the verified archive. The download continues after a broken connection or a restart of the syncer.

    Raises:
        Malformed: The archive does not match `offer`.
        PeerLost: No chunk arrived within the join timeout.
        Unavailable: The run has stopped sharing this archive.
    """
    addresses = Address.parse_list(config.broker)
    key = held_key(config.key)
    check_sockets("downloading the run's data", len(addresses) + 2, contexts=len(addresses))
    receiver = DataReceiver(offer.size, time.monotonic())
    silence = SilenceWatch()
    with contexts_for(addresses) as contexts, closing(BrokerList(contexts, run, key)) as brokers, ExitStack() as stack:
        address = None
        while receiver.assembly.missing:
            if any(heartbeat.data_offer != offer for heartbeat in brokers.leader_heartbeats()):
                raise Unavailable(f"run {run} changed its shared data during the download; run this command again")
            if brokers.leader is None:
                brokers.wait(POLL_MILLISECONDS / 1000)
            else:
                # Subscribe at one address only: if several lead to the same broker, each would carry every chunk.
                if brokers.leader != address:
                    address = brokers.leader
                    stack.close()
                    up = PublishSocket(contexts[address], address.control_in, hwm_messages=QUEUE_MESSAGES, key=key)
                    stack.callback(up.close, linger=False)
                    down = SubscribeSocket(contexts[address], address.bulk_out, hwm_messages=QUEUE_MESSAGES, key=key)
                    stack.callback(down.close)
                    down.subscribe(prefix(run, DataChunk.KIND, config.name))
                    down.subscribe(heartbeat_topic(run))
                _exchange(up, down, receiver, run, config.name)
                silence.check([up, down, brokers.downlinks[brokers.leader]])
            if time.monotonic() - max(receiver.progress_at, brokers.busy_at) > config.join_timeout_seconds:
                advice = "check that the hub is still running, or on a very slow link, raise --join-timeout"
                raise PeerLost(
                    f"the download of the run's data made no progress for {config.join_timeout_seconds:g} s; "
                    + ("; ".join(brokers.problems(config.key)) or advice)
                )
    if digest(receiver.assembly.payload) != offer.digest:
        raise Malformed("digest", "its hash differs from the one that the run announced")
    return receiver.assembly.payload


def _exchange(up: PublishSocket, down: SubscribeSocket, receiver: DataReceiver, run: str, name: str) -> None:
    """Wait briefly for one message, and then send the request that is due."""
    up.refresh()
    down.refresh()
    down.socket.poll(POLL_MILLISECONDS)
    message = down.receive()
    now = time.monotonic()
    if isinstance(message, DataChunk):
        receiver.receive(message, now)
    elif isinstance(message, SyncerHeartbeat):
        receiver.note_marker(now)
    up.read_subscriptions()
    if up.is_connected and (chunks := receiver.next_request(now)):
        up.send(Fetch(run=run, name=name, incarnation=1, term=0, what="data", fragment=0, version=0, chunks=chunks))
