"""The stored state of the rounds. See common/run/stored.py before you change a field."""

from __future__ import annotations

from ...common.schema import Record
from .accounts import SavedAccounts
from .clock import SavedClock
from .division import SavedDivision
from .ending import SavedEnding
from .membership import LifetimeCounters, SavedMember


class SavedRounds(Record, frozen=True, kw_only=True):
    clock: SavedClock
    accounts: SavedAccounts
    counters: LifetimeCounters
    division: SavedDivision
    members: tuple[SavedMember, ...] = ()
    live_learners: tuple[str, ...] = ()
    """The learners that the next syncer waits for."""
    ending: SavedEnding | None = None
    """None until the last rounds begin."""
