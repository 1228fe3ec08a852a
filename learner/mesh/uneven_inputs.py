"""Uneven inputs under DDP's `model.join()`.

A rank that has run out of data blocks in `Join.__exit__`, where it mirrors the collectives of the other ranks. It must
mirror their step boundaries, too. It cannot know which backward passes end a step, so a second thread does that.

`Join.__exit__` is wrapped because a JoinHook would need the DDP wrapper, which the script need not pass to join().
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

_sessions: WeakKeyDictionary[Any, tuple[list[int], Callable[[Any], None]]] = WeakKeyDictionary()


def on_inputs_exhausted(session: object, group: dist.ProcessGroup, mirror: Callable[[Any], None]) -> None:
    """Run `mirror(session)` in a thread whenever this rank leaves a Join block that spans `group`."""
    _wrap_join()
    _sessions[session] = dist.get_process_group_ranks(group), mirror


@cache
def _wrap_join() -> None:
    from torch.distributed.algorithms.join import Join  # noqa: PLC0415 some builds have no torch.distributed

    original: Callable[..., None] = Join.__exit__

    @wraps(original)
    def exit_join(join: Any, kind: object, *details: object) -> None:
        mirrors = []
        if kind is None and join._enable and not join._throw_on_early_termination:  # noqa: SLF001
            ranks = dist.get_process_group_ranks(join._process_group)  # noqa: SLF001
            mirrors = [_start(mirror, session) for session, (members, mirror) in _sessions.items() if members == ranks]
        original(join, kind, *details)
        for mirror in mirrors:
            mirror.result()

    setattr(Join, "__exit__", exit_join)  # noqa: B010 type checkers reject assignment to a method


def _start(mirror: Callable[[Any], None], session: object) -> Future[None]:
    """Unlike an executor's thread, this one does not keep a failed process from exiting."""
    future: Future[None] = Future()

    def run() -> None:
        try:
            mirror(session)
        except Exception as error:  # noqa: BLE001 the training thread raises it
            future.set_exception(error)
        else:
            future.set_result(None)

    threading.Thread(target=run, name="diloco-uneven-inputs", daemon=True).start()
    return future
