"""The state that a syncer keeps for its whole term as leader, and the messages that need no model. No I/O.

A new run passes through two stages, which share one `Leader`: `Seeding` obtains version 0 of the model, and
`SyncerCore` then serves it. A resumed run starts with the second.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum
from typing import Any, Literal

from ...common.config import HEARTBEAT_SECONDS, SyncerConfig
from ...common.errors import DilocoError, Malformed, ProtocolMismatch, Superseded
from ...common.net.frames import Version
from ...common.net.messages import (
    Hello,
    Identified,
    LearnerHeartbeat,
    Message,
    Notice,
    NoticeKind,
    Plane,
    SyncerHeartbeat,
    Upload,
    Welcome,
    Who,
)
from ...common.net.transfer import receipt_for
from ...common.printable import printable
from ...common.tensors.fragments import Plan
from ..guard import Guard
from ..rejections import sender_from_topic
from ..status.tracker import StatusTracker
from .actions import (
    Actions,
    End,
    Rejected,
)
from .heartbeats import HeartbeatSchedule

JoinVerdict = Literal["welcome", "wait", "seed", "refused", "finished"]


@dataclass(frozen=True)
class Reply:
    """The answer to a Hello, which is sent as the fields of a Welcome."""

    verdict: JoinVerdict
    reason: str = ""
    missing: tuple[int, ...] = ()
    countdown: int = 0
    occupied: bool = False


class SyncerPhase(Enum):
    """State of the run, as published in heartbeats."""

    WAITING = "waiting"
    """The run has no model yet, and no learner has been chosen to upload the initial one."""
    SEEDING = "seeding"
    RUNNING = "running"
    DRAINING = "draining"
    """Every fragment is in its last round, or the final model is being saved."""
    FINISHED = "finished"
    STOPPING = "stopping"


@dataclass
class Health:
    """The condition of the broker, the storage and the disk. The syncer's loop writes it, and the stages read it."""

    broker_problem: str = "it has not responded yet"
    """Why the broker is not forwarding messages; '' while it is."""
    storage_problem: str = ""
    """Why the log cannot be written; '' while it can."""
    spill_problem: str = ""
    """Why a merge is waiting for disk space; '' if none is."""
    spill_aborted: bool = False
    """A merge gave up waiting for disk space, because the syncer is stopping."""
    bulk_blocked: bool = False
    """Whether the socket for large messages is full. Download requests then wait, so that updates go first."""


class Leader:
    """A syncer's identity, status and queue of actions.

    Args:
        config: The syncer's configuration.
        term: The number of this leadership. It rises with each takeover of the run.
        number: A random identifier of this process.
        real: The current time, in seconds.
        heartbeat_seconds: Time between two regular heartbeats.
        guard: Handles exceptions in the status. By default, they propagate.
    """

    def __init__(
        self,
        config: SyncerConfig,
        term: int,
        number: int,
        real: float,
        heartbeat_seconds: float = HEARTBEAT_SECONDS,
        *,
        guard: Guard | None = None,
    ) -> None:
        self.config = config
        self.term = term
        self.actions = Actions()
        self.health = Health()
        self.guard = guard or Guard()
        self.status = self.guard.wrap(StatusTracker(config, term, real))
        self.heartbeats = HeartbeatSchedule(config, term, number, heartbeat_seconds, real)
        self.ended = False
        """Whether End has been emitted, so that the syncer is about to exit."""

    def end(self, error: DilocoError | None = None) -> None:
        """Make the syncer save its state and exit, and then raise `error`, if any."""
        self.ended = True
        self.actions.append(End(error))

    def send_heartbeat(self, heartbeat: SyncerHeartbeat) -> None:
        self.actions.send(heartbeat, Plane.CONTROL)
        # On the bulk plane, it queues behind the updates, which shows a learner how far its downlink lags.
        self.actions.send(heartbeat, Plane.BULK)

    def receive_heartbeat(self, heartbeat: SyncerHeartbeat, real: float) -> None:
        """Handle a syncer heartbeat: our own confirms the broker, and one with a higher term supersedes us.

        Syncers that start at the same time can take the same term. Their random numbers break the tie.
        """
        if heartbeat.is_busy:
            return  # its sender has yet to check that its storage is current
        if heartbeat.syncer == self.heartbeats.number:
            self.status.on_echo(real)
        elif (heartbeat.term, heartbeat.syncer) > (self.term, self.heartbeats.number):
            where = f"another syncer serves run {heartbeat.run} under term {heartbeat.term}, this one has {self.term}"
            self.end(Superseded(f"{where}; this one exits, since a run has only one syncer"))

    def acknowledge(self, upload: Upload, missing: Collection[int]) -> None:
        """Tell an upload's sender that it is complete, or which chunks are `missing` once all should have arrived."""
        if not missing or upload.ends_pass:
            self.actions.send(receipt_for(upload, missing))

    def welcome(self, who: Who, reply: Reply, plan: Plan | None = None, **model: Any) -> None:
        """Send `reply` as a Welcome. `model` holds the further fields that a receiver needs to fetch the model."""
        self.actions.send(
            Welcome(
                **self.address(who),
                verdict=reply.verdict,
                reason=printable(reply.reason)[:1000],
                occupied=reply.occupied,
                fragments=plan.P if plan else 0,
                plan_digest=plan.digest if plan else "",
                missing=reply.missing,
                countdown=reply.countdown,
                **model,
            )
        )

    def warn_about_model(self, kind: str, message: str, **fields: object) -> None:
        """Log a warning that bears on the final model, and keep it for the summary. `kind` is in MODEL_WARNINGS."""
        self.actions.warn(kind, **fields, message=message)
        self.status.on_warning(kind, message)

    def notify(self, who: Who, kind: NoticeKind, message: str) -> None:
        """Send a warning or an instruction to one learner."""
        self.actions.send(Notice(**self.address(who), kind=kind, message=printable(message)[:1000]))

    def ask_to_leave(self, who: Who) -> None:
        """Ask a learner to exit, because the user has stopped the run."""
        self.notify(who, "run_stopped", "the run was stopped at its hub")

    def reject(self, message: Message, error: Malformed) -> None:
        """Report an invalid message. A Hello is also refused, because its sender is waiting for an answer."""
        name = message.name if isinstance(message, Identified) else "?"
        about = {"message": message.KIND, "fragment": getattr(message, "fragment", -1), "detail": str(error)[:200]}
        self.actions.append(Rejected(name, error.reason, about))
        if isinstance(message, Hello) and message.run == self.config.settings.run:
            self.welcome(message.who, Reply("refused", f"your model cannot be read: {error}"))

    def undecodable(self, topic: bytes, error: Malformed, now: float) -> None:
        """Report an undecodable message, identifying the sender by its topic."""
        name, kind = sender_from_topic(topic)
        self.actions.append(Rejected(name, error.reason, {"message": kind, "detail": str(error)[:200]}))
        if isinstance(error, ProtocolMismatch) and kind in (Hello.KIND, LearnerHeartbeat.KIND):
            self.status.on_other_version(name, Version(error.protocol, error.package), now)

    def address(self, who: Who) -> dict[str, Any]:
        """Return the header fields of a message to one learner."""
        return {"run": self.config.settings.run, "name": who[0], "incarnation": who[1], "term": self.term}
