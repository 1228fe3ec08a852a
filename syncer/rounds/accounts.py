"""The bookkeeping of merges: each fragment's version, and how much of each learner's work has been merged."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ...common.net.messages import Who
from ...common.schema import Record
from .ledger import Ledger, SavedLedger
from .membership import Membership
from .types import ClosedRound, Contribution


class SavedAccounts(Record, frozen=True, kw_only=True):
    versions: tuple[int, ...]
    contributors: tuple[tuple[Who, ...], ...]
    ledger: SavedLedger
    final_fragments: tuple[int, ...] = ()
    retired: tuple[Who, ...] = ()


class Accounts:
    """The durable results of all rounds: the fragments' versions and contributors, and the token ledger.

    `book` is the only way in which a merge changes them. This object refers to no other state, so the log can book
    merges on a deep copy before they are durable, while the live accounts stay as they are.

    Args:
        parameters: Number of parameters in each fragment.
        rebases: Whether the contributors to a merge keep the steps that they took after their captures.
    """

    def __init__(self, parameters: Sequence[int], *, rebases: bool) -> None:
        self.ledger = Ledger(parameters)
        self.versions = [0] * len(parameters)
        self.contributors: list[tuple[Who, ...]] = [()] * len(parameters)
        """The learners that were merged into each fragment's current version."""
        self.final: set[int] = set()
        """The fragments whose final merge, at the end of the run, is done."""
        self.merged_round = -1
        """The highest round number that this syncer has merged; -1 before its first merge."""
        self._rebases = rebases
        self._retired: set[Who] = set()
        """Learners that are gone. Their accounts stay open while one of their deltas may still be merged."""

    def book(self, merge: ClosedRound) -> None:
        """Record a merge: advance the version, count its deltas' tokens as merged, and overwritten work as lost."""
        round_ = merge.round
        contributors = tuple(answer.who for answer in merge.answers)
        for answer in merge.answers:
            self.ledger.merge(answer.who, answer.fragment, answer.tokens_from, answer.tokens_to)
        self.ledger.overwrite(round_.fragment, exempt=contributors if self._rebases else ())
        self.versions[round_.fragment] = round_.version + 1
        self.contributors[round_.fragment] = contributors
        self.merged_round = max(self.merged_round, round_.round_id)
        if round_.drains:
            self.final.add(round_.fragment)

    def is_credible(self, delta: Contribution, members: Membership) -> bool:
        """Whether the sender's heartbeats make the work that `delta` claims plausible. Only such deltas are merged."""
        member = members.get(delta.who)
        extrapolated = 0 if member is None else member.credible_tokens
        return delta.tokens_to <= max(extrapolated, self.ledger.reported(delta.who))

    def is_merged(self, delta: Contribution) -> bool:
        """Whether any of the work in `delta` is already part of the model."""
        if not self.ledger.accepts(delta.who, delta.fragment, delta.tokens_from):
            return True
        # The ledger forgets a learner's intervals when its account is closed, but a duplicate may arrive even later.
        has_newer_version = self.versions[delta.fragment] > delta.base_version
        return has_newer_version and delta.who in self.contributors[delta.fragment]

    # --- learners that come and go -----------------------------------------------------------------------------------
    def admit(self, who: Who) -> None:
        """Keep this learner's token account open, and retire those of other processes with the same name."""
        self._retired.discard(who)
        self._retired.update(other for other in self.ledger.open_incarnations(who[0]) if other != who)

    def retire(self, who: Who) -> None:
        """Close this learner's token account once none of its deltas is waiting to be merged."""
        self._retired.add(who)

    @property
    def has_retired(self) -> bool:
        """Whether any departed learner's account is still waiting to be closed."""
        return bool(self._retired)

    def close_retired(self, in_flight: Collection[Who]) -> None:
        """Count the pending work of retired learners as lost, except for those that have a delta `in_flight`."""
        for who in sorted(self._retired.difference(in_flight)):
            self.ledger.close(who)
            self._retired.discard(who)

    # --- recovery ----------------------------------------------------------------------------------------------------
    def to_record(self) -> SavedAccounts:
        return SavedAccounts(
            versions=tuple(self.versions),
            contributors=tuple(self.contributors),
            ledger=self.ledger.to_record(),
            final_fragments=tuple(sorted(self.final)),
            retired=tuple(sorted(self._retired)),
        )

    def restore(self, saved: SavedAccounts) -> None:
        self.versions = list(saved.versions)
        self.contributors = list(saved.contributors)
        self.final = set(saved.final_fragments)
        self.ledger.restore(saved.ledger)
        self._retired = set(saved.retired)
