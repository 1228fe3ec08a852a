"""The syncer's state apart from the model, as log entries and checkpoints store it. Imports no torch.

See common/run/stored.py before you change a field here, or in any record that these contain.
"""

from __future__ import annotations

from typing import Any

from msgspec import field

from ...common.net.messages import Who
from ...common.run.evaluation import Evaluation
from ...common.schema import Record
from ..rounds.saved import SavedRounds
from .delta_sizes import DeltaHistory
from .row_check import RowCheck
from .time_limit import SavedTime


class HighLoss(Record, frozen=True, kw_only=True):
    """The finding that a learner's loss is far above its peers'."""

    loss: float
    peer_loss: float
    is_confirmed: bool
    """Whether enough independent peers agree to exclude the learner."""


class UpdateLocation(Record, frozen=True, kw_only=True):
    """The log entry that holds one version of a fragment."""

    fragment: int
    version: int
    entry: int


class Bookkeeping(Record, frozen=True, kw_only=True):
    """Everything except the model that another syncer needs to continue the run."""

    rounds: SavedRounds
    delta_history: DeltaHistory
    phase: str = "running"
    loss_should_fall: bool | None = None
    high_losses: dict[str, HighLoss] = field(default_factory=dict)
    row_check: RowCheck = field(default_factory=RowCheck)
    lowest_evaluation: Evaluation | None = None
    time_limit: SavedTime = field(default_factory=SavedTime)
    missing_work: str = ""
    status: dict[str, Any] | None = None
    """A `SavedStatus`. The status tracker validates it separately, so that a bug there cannot prevent a resume."""

    # Only checkpoints set the remaining fields.
    digests: tuple[str, ...] = ()
    """The digest of each fragment's version."""
    log_position: int = 0
    """The last log entry that the checkpoint covers."""
    log_index: tuple[UpdateLocation, ...] = ()
    log_bytes: int = 0
    due_step: int = 0
    """The multiple of --checkpoint-every for which the checkpoint was written, or 0."""
    training_loss: float | None = None


class MergedDelta(Record, frozen=True, kw_only=True):
    """The sender of a merged delta, and the counters at which its work ends."""

    who: Who
    steps_to: int
    tokens_to: int


class LoggedUpdate(Record, frozen=True, kw_only=True):
    """The stored part of an Update. It is declared separately, so that the protocol can change without the log."""

    run: str
    term: int
    round_id: int
    step: int
    fragment: int
    version: int
    base_version: int
    codec: str
    digest: str
    contributors: tuple[MergedDelta, ...] = ()


class EntryState(Record, frozen=True, kw_only=True):
    """The first record of a log entry. The payloads of its updates follow."""

    bookkeeping: Bookkeeping
    updates: tuple[LoggedUpdate, ...] = ()
