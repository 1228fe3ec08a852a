"""Connects to a run: discovers it, identifies this process, starts the network thread, and waits for the model.

The calling thread blocks until the public model has arrived.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from ...common.config import LearnerConfig
from ...common.log import get_logger
from ...common.redaction import KeySource, is_invitation, key_source
from ...common.tensors.fragments import Provenance
from ...common.tensors.kernels import load_kernels
from ..model.base import hash_base
from ..model.tensors import TensorEntry
from ..protocol.heartbeat import HURRY_SECONDS
from ..protocol.join import InitialModelOf
from ..state.identity import Identity, Script, identify, layout_to_send
from ..state.mailbox import Joined
from .discovery import LOG_SECONDS, discover, resolve_name
from .link import Link

log = get_logger("learner")

POLL_SECONDS = 0.2
"""How often a waiting join wakes up, so that Ctrl-C takes effect."""
REPEAT_SECONDS = 60.0
"""Interval of identical log lines while a join is healthy. It may wait hours for the run's other learners."""


def connect(
    entries: Sequence[TensorEntry],
    address: str,
    *,
    run: str,
    name: str | None,
    key: KeySource | str | None,
    initial_model: InitialModelOf | None = None,
    data_hash: str = "",
    script: Script | None = None,
    provenance: Provenance | None = None,
    make_link: Callable[[LearnerConfig, Identity, InitialModelOf | None], Link] = Link,
    **more: Any,
) -> tuple[Link, Joined]:
    """Join a run with the model in `entries`, as an observer if there is no `initial_model`.

    `run` and `name` default to the key's. Without a key, they default to the only run at `address` and a name derived
    from the host name. `more` holds LearnerConfig fields. Raises SettingError, Refused, PeerLost or LimitReached.
    """
    hash_base(entries)
    layout = replace(layout_to_send(entries), provenance=provenance or Provenance())
    source = key_source(key)
    own = resolve_name(run, name, source, *(("learner",) if initial_model else ("observer", "learner")))
    config = LearnerConfig(broker=address, key=source, run=own["run"], name=own["name"], **more)
    if not config.run or is_invitation(source):  # discovery reports a bad invitation without waiting for the timeout
        config = replace(config, run=discover(address, "", config.join_timeout_seconds, source, config.name).run)
    me = identify(
        config.run,
        config.name,
        entries,
        layout,
        data_hash=data_hash,
        observer=initial_model is None,
        script=script,
        share_model=config.share_model,
    )
    link = make_link(config, me, initial_model)
    return link, await_joined(link)


def await_joined(link: Link) -> Joined:
    """Start the link and wait for the public model.

    Raises PeerLost if nothing progresses for the join timeout, or if the downlink is too slow for the run.
    """
    config = link.config
    mailbox = link.mailbox
    link.start()
    start = logged_at = time.monotonic()
    logged_reason = ""
    try:
        load_kernels(link.me.layout.parameters)  # while the link waits for answers
        while True:
            joined = mailbox.wait_joined(POLL_SECONDS)
            now = time.monotonic()
            if joined is not None:
                if mailbox.connection.slow_downlink:
                    raise mailbox.connection.join_error(config)
                log.info(
                    "joined",
                    run=config.run,
                    learner=config.name,
                    fragments=joined.plan.P,
                    hidden=f"{joined.plan.layout.hidden_share:.0%}",
                    t=joined.t,
                    seconds=round(now - start, 3),
                )
                return joined
            if now - max(start, mailbox.connection.progress_at) > config.join_timeout_seconds:
                raise mailbox.connection.join_error(config)
            reason = mailbox.connection.refusal or f"needs {mailbox.connection.waits_for}"
            is_routine = reason == logged_reason and now - mailbox.connection.progress_at < LOG_SECONDS
            if now - logged_at >= (REPEAT_SECONDS if is_routine else LOG_SECONDS):
                logged_at = now
                logged_reason = reason
                log.info("waiting", reason=reason, address=config.broker, seconds=round(now - start))
    except BaseException:
        link.leave("left", HURRY_SECONDS)
        raise
