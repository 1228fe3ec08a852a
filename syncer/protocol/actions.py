"""Actions that the syncer core emits, and that its loop or a virtual network executes in order."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ...common.config import RunSettings
from ...common.errors import DilocoError
from ...common.net.messages import Message, Plane
from ...common.run.evaluation import Evaluation
from ...common.run.metrics import LoggedValue
from ..model.global_model import Snapshot
from ..rounds.types import ClosedRound
from .bookkeeping import Bookkeeping
from .weighting import Weighting


@dataclass(frozen=True)
class Send:
    message: Message
    plane: Plane | None = None
    """The traffic class to send on, control or bulk. None selects the message type's default."""


@dataclass(frozen=True)
class StartMerge:
    """The action to compute a merge: call FragmentStore.merge in any thread, then SyncerCore.merged."""

    closed: ClosedRound
    weighting: Weighting


@dataclass(frozen=True)
class AppendLog:
    """The action to append SyncerCore.log_entry to the write-ahead log. Call SyncerCore.logged once it is durable."""


@dataclass(frozen=True)
class ReadLog:
    """Read the updates in a log entry for a learner that is behind, then call Retransmissions.loaded."""

    entry: int


@dataclass(frozen=True)
class StoreLength:
    """The action to store the run's length in its settings, once the first learner has determined it."""

    settings: RunSettings


@dataclass(frozen=True)
class Save:
    """Write a checkpoint once the writer is idle. After the final one, call SyncerCore.finish."""

    snapshot: Snapshot
    bookkeeping: Bookkeeping
    t: int


@dataclass(frozen=True)
class Event:
    """An event for the log and the registry's event stream."""

    kind: str
    fields: Mapping[str, Any]
    is_warning: bool


@dataclass(frozen=True)
class Rejected:
    """Report that a learner's message was rejected. Rejections are counted by learner and reason."""

    learner: str
    reason: str
    fields: Mapping[str, Any]


@dataclass(frozen=True)
class RecordMetrics:
    """Append a learner's logged values to the run's history."""

    learner: str
    values: Mapping[str, LoggedValue]


@dataclass(frozen=True)
class RecordEvaluation:
    """Keep the evaluated model if it is the best so far. The log up to entry `log_position` contains it."""

    evaluation: Evaluation
    log_position: int


@dataclass(frozen=True)
class PublishStatus:
    """Write the run's status to the registry."""

    forgotten: tuple[str, ...] = ()
    """Names of former learners to remove from the registry."""


@dataclass(frozen=True)
class End:
    """Save, export and exit; `error` is raised afterwards."""

    error: DilocoError | None


Report = Event | Rejected | RecordMetrics | PublishStatus
"""The actions that only write telemetry: events, rejections, metrics and the status. Merging does not need them."""
Output = Send | End | Report
"""The actions that need no model: sending, exiting and telemetry. `Seeding` emits only these."""
Action = Output | StartMerge | AppendLog | ReadLog | StoreLength | Save | RecordEvaluation


class Actions(deque[Action]):
    """The I/O that the protocol logic has requested (send, merge, log, save), for the syncer's loop to do in order."""

    def send(self, message: Message, plane: Plane | None = None) -> None:
        self.append(Send(message, plane))

    def event(self, kind: str, **fields: Any) -> None:
        self.append(Event(kind, fields, is_warning=False))

    def warn(self, kind: str, **fields: Any) -> None:
        self.append(Event(kind, fields, is_warning=True))
