"""Connects rank 0 of a learner to each other rank: by Unix sockets on a single Linux host, and otherwise by TCP.

Rank 0 listens. It publishes its address, and a token that every connection must present, in the torch.distributed
store.
"""

from __future__ import annotations

import hmac
import ipaddress
import os
import secrets
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from multiprocessing.connection import wait
from typing import Any, TypeAlias

import msgpack
import torch.distributed as dist

from ...common.errors import DilocoError, PeerLost
from .shared_errors import packed
from .streams import Stream

# Sizes of rank 0's secret token, and of a connecting rank's first message: token, rank (4 bytes), stream (1).
TOKEN_BYTES = 32
GREETING_BYTES = 32 + 5
STREAMS = 2
"""Streams per rank: one for its training thread, and one for its background thread."""
POLL_SECONDS = 0.05
CONNECT_SECONDS = 5.0
"""Timeout of one connection attempt."""
SILENT_CALLERS = 100
"""Limit of connections that have not sent the token, beyond the ranks' own. Above it, the oldest is closed."""
KEY = "decoupled_diloco"
"""The store key of rank 0's address and token while it waits. KEY/RANK says why that rank cannot connect."""

Address: TypeAlias = bytes | tuple[str, int]
"""A Unix socket's name, or a host and port. An empty host stands for MASTER_ADDR."""


def rendezvous(group: dist.ProcessGroup, timeout_seconds: float) -> list[list[Stream]]:
    """Connect the ranks of `group`. All of them must call this function.

    Returns:
        The streams of the training threads, and those of the background threads. Rank 0 has one of each per other rank,
        in rank order; the other ranks have one of each to rank 0.

    Raises:
        PeerLost: A rank did not call this function in time, or cannot connect.
    """
    rank = group.rank()
    size = group.size()
    members = dist.get_process_group_ranks(group)
    # Torch has no public accessor for the store. Sibling groups can have the same name, and then share its keys.
    store = dist.PrefixStore(str(members[0]), dist.distributed_c10d._get_process_group_store(group))  # type: ignore[attr-defined]  # noqa: SLF001
    if rank:
        return _connect(store, rank, size, timeout_seconds)
    token = secrets.token_bytes(TOKEN_BYTES)
    found = dict[tuple[int, int], Stream]()
    server, address = _listen(members)
    for other in range(1, size):
        store.delete_key(f"{KEY}/{other}")  # of an earlier join
    with server:
        store.set(KEY, msgpack.packb([address, token]))
        for connection, caller, number in _accept(server, token, time.monotonic() + timeout_seconds, size):
            found[caller, number] = Stream(connection, caller)
            if len(found) == STREAMS * (size - 1):
                break
        store.delete_key(KEY)
    if missing := [r for r in range(1, size) if (r, STREAMS - 1) not in found]:
        error = _why_missing(store, missing, size, timeout_seconds)
        for stream in found.values():
            with suppress(PeerLost):
                stream.send({"error": packed(error)})
        raise error
    return [[found[r, number] for r in range(1, size)] for number in range(STREAMS)]


# --- rank 0 ----------------------------------------------------------------------------------------------------------
def _listen(members: Sequence[int]) -> tuple[socket.socket, Address]:
    """Listen for the other ranks, and return the socket and its address. Stays local if all ranks share this host."""
    size = len(members)
    first = members[0] - int(os.environ.get("LOCAL_RANK", "0"))
    here = range(first, first + int(os.environ.get("LOCAL_WORLD_SIZE", "0")))
    is_one_host = set(members) <= set(here) or os.environ.get("MASTER_ADDR") in ("localhost", "127.0.0.1", "::1")
    if is_one_host and sys.platform == "linux":
        server = socket.socket(socket.AF_UNIX)  # half the latency of TCP
        server.bind("")  # Linux picks an abstract name, which creates no file
        server.listen(STREAMS * size)
        return server, server.getsockname()
    if is_one_host:
        server = socket.create_server(("127.0.0.1", 0), backlog=STREAMS * size)
    elif socket.has_dualstack_ipv6():
        server = socket.create_server(("", 0), family=socket.AF_INET6, backlog=STREAMS * size, dualstack_ipv6=True)
    else:
        server = socket.create_server(("", 0), backlog=STREAMS * size)
    return server, ("127.0.0.1" if is_one_host else _own_host(members[0]), server.getsockname()[1])


def _own_host(global_rank: int) -> str:
    """Return the address at which the job's other hosts reach this one; '' if that is MASTER_ADDR."""
    if (master := os.environ.get("MASTER_ADDR")) is not None:
        if global_rank == 0:
            return ""
        with suppress(OSError):
            family, kind, _, _, address = socket.getaddrinfo(master, 1, type=socket.SOCK_DGRAM)[0]
            with socket.socket(family, kind) as probe:
                probe.connect(address)  # selects the interface, and sends nothing
                host: str = probe.getsockname()[0]
            return "" if ipaddress.ip_address(host).is_loopback else host
    return socket.gethostname()


def _accept(
    server: socket.socket, token: bytes, deadline: float, size: int
) -> Iterator[tuple[socket.socket, int, int]]:
    """Yield each connection that presents the token, with the caller's rank and stream number."""
    waiting: list[socket.socket] = []
    while (left := deadline - time.monotonic()) > 0:
        ready = wait([server, *waiting], left)
        if server in ready:
            waiting.append(server.accept()[0])
        if len(waiting) > STREAMS * size + SILENT_CALLERS:  # a flood must not exhaust this process's open files
            waiting.pop(0).close()
        for caller in [connection for connection in waiting if connection in ready]:
            waiting.remove(caller)
            greeting = b""
            with suppress(OSError):
                greeting = caller.recv(GREETING_BYTES)
            if len(greeting) == GREETING_BYTES and hmac.compare_digest(greeting[:TOKEN_BYTES], token):
                yield caller, int.from_bytes(greeting[TOKEN_BYTES:-1], "little"), greeting[-1]
            else:
                caller.close()


def _why_missing(store: Any, missing: Sequence[int], size: int, timeout_seconds: float) -> DilocoError:
    for rank in missing:
        if store.check([f"{KEY}/{rank}"]):
            return _cannot_connect(rank, store.get(f"{KEY}/{rank}").decode())
    return _did_not_call(", ".join(map(str, missing)), size, timeout_seconds)


# --- the others ------------------------------------------------------------------------------------------------------
def _connect(store: Any, rank: int, size: int, timeout_seconds: float) -> list[list[Stream]]:
    deadline = time.monotonic() + timeout_seconds
    problem = ""
    while (left := deadline - time.monotonic()) > 0:
        if store.check([KEY]):
            address, token = msgpack.unpackb(store.get(KEY), use_list=False)
            try:
                streams = [[_stream(address, token, rank, number, left)] for number in range(STREAMS)]
            except OSError as error:  # perhaps it has just stopped waiting
                problem = f"{_text_of(address)}: {error}"
                store.set(f"{KEY}/{rank}", problem)
            else:
                if problem:
                    store.delete_key(f"{KEY}/{rank}")
                return streams
        time.sleep(POLL_SECONDS)
    raise _cannot_connect(rank, problem) if problem else _did_not_call("0", size, timeout_seconds)


def _stream(address: Address, token: bytes, rank: int, number: int, timeout_seconds: float) -> Stream:
    if isinstance(address, bytes):
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(address)
    else:
        connection = socket.create_connection(_reachable(address), timeout=min(timeout_seconds, CONNECT_SECONDS))
    connection.sendall(token + rank.to_bytes(4, "little") + bytes([number]))
    return Stream(connection, 0)


def _reachable(address: tuple[str, int]) -> tuple[str, int]:
    """Return the address, with MASTER_ADDR in place of an empty host."""
    host, port = address
    return host or os.environ.get("MASTER_ADDR", ""), port


def _text_of(address: Address) -> str:
    return "a Unix socket" if isinstance(address, bytes) else "{}:{}".format(*_reachable(address))


def _cannot_connect(rank: int, problem: str) -> PeerLost:
    return PeerLost(
        f"rank {rank} of this learner cannot connect to rank 0 at {problem}; rank 0 must accept connections from the "
        "other processes on any port"
    )


def _did_not_call(ranks: str, size: int, seconds: float) -> PeerLost:
    return PeerLost(
        f"{size} torch.distributed processes form one learner, but rank {ranks} did not call join() within "
        f"{seconds:g} s; call it in each process, or pass join(process_group=...)"
    )
