"""Builds the records that a syncer stores, and passes them through their encoding."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.run.stored import decode, encode
from decoupled_diloco.syncer.protocol.bookkeeping import Bookkeeping
from decoupled_diloco.syncer.protocol.delta_sizes import DeltaHistory
from decoupled_diloco.syncer.rounds.rounds import Rounds

T = TypeVar("T")


def reread(record: T) -> T:
    return decode(encode(record), type(record))


def bookkeeping_at(step: int = 0, versions: Sequence[int] = (0,), **fields: Any) -> Bookkeeping:
    """Return the bookkeeping of a run without learners."""
    rounds = Rounds(RunSettings(), [1] * len(versions), term=1)
    rounds.clock.t = step
    rounds.accounts.versions = list(versions)
    history = DeltaHistory(usual_sizes=[None] * len(versions))
    return Bookkeeping(rounds=rounds.to_record(), delta_history=history, **fields)
