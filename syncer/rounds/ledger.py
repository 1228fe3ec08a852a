"""The token ledger, which maintains reported = merged + pending + lost for every fragment, in integers.

Entries are kept per (learner, incarnation, fragment). Each Delta covers a half-open interval [from, to) of the
learner's cumulative token counter. An interval that overlaps the last merged one would count progress twice and is
rejected. A gap between the two is progress that an adoption overwrote, and counts as lost. Totals weight fragments by
their parameter counts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from operator import add
from typing import Any

from ...common.net.messages import Who
from ...common.run.metrics import FORGOTTEN
from ...common.schema import Record


@dataclass(frozen=True)
class TokenAccount:
    """The token totals of one learner or of the run. Each is a mean over the fragments, weighted by their sizes."""

    reported: int = 0
    merged: int = 0
    pending: int = 0
    lost: int = 0

    def __add__(self, other: TokenAccount) -> TokenAccount:
        return TokenAccount(*map(add, vars(self).values(), vars(other).values()))

    def metrics(self) -> dict[str, Any]:
        return {f"tokens_{name}": tokens for name, tokens in vars(self).items()}


@dataclass
class _TokenCounters:
    """One learner process's token counters."""

    who: Who
    reported: int = 0
    merged_to: list[int] = field(default_factory=list)
    """For each fragment, the token count at which the learner's last merged delta ends."""
    merged: list[int] = field(default_factory=list)
    overwritten_to: dict[int, int] = field(default_factory=dict)
    """For each fragment, the token count up to which a new version has overwritten the learner's unmerged work."""

    def pending(self, fragment: int) -> int:
        return self.reported - max(self.merged_to[fragment], self.overwritten_to.get(fragment, 0))


class SavedLedger(Record, frozen=True, kw_only=True):
    open: tuple[_TokenCounters, ...]
    closed: dict[str, TokenAccount]


class Ledger:
    """Counts how many of each learner's tokens are merged, pending or lost, per fragment.

    Each current process (incarnation) has its own counters, and the past ones of a name are summed.

    Memory is O(names x fragments) regardless of the number of restarts; `forget` bounds the number of names.

    Args:
        parameters: Number of parameters in each fragment, used to weight the totals.
    """

    def __init__(self, parameters: Sequence[int]) -> None:
        self._parameters = list(parameters)
        self._open: dict[Who, _TokenCounters] = {}
        self._closed: dict[str, TokenAccount] = {}

    def __deepcopy__(self, memo: dict[int, Any]) -> Ledger:
        """Copy only what can change. Every merge needs a copy, and the default one visits each number."""
        copied = Ledger(self._parameters)
        copied._closed = dict(self._closed)
        for who, each in self._open.items():
            copied._open[who] = _TokenCounters(
                who=who,
                reported=each.reported,
                merged_to=[*each.merged_to],
                merged=[*each.merged],
                overwritten_to=dict(each.overwritten_to),
            )
        return copied

    def report(self, who: Who, tokens: int) -> None:
        """Record a learner's cumulative token count. A lower count than before is ignored."""
        counters = self._counters(who)
        counters.reported = max(counters.reported, tokens)

    def reported(self, who: Who) -> int:
        return self._open[who].reported if who in self._open else 0

    def accepts(self, who: Who, fragment: int, tokens_from: int) -> bool:
        """Whether a delta that starts at `tokens_from` is free of overlap with the learner's merged work."""
        return who not in self._open or tokens_from >= self._open[who].merged_to[fragment]

    def merge(self, who: Who, fragment: int, tokens_from: int, tokens_to: int) -> None:
        """Count a delta's tokens [from, to) as merged, and any between the previous merged delta and it as lost."""
        if not self.accepts(who, fragment, tokens_from) or tokens_to < tokens_from:
            raise ValueError(f"[{tokens_from}, {tokens_to}) of {who} overlaps what is already merged")
        counters = self._counters(who)
        counters.reported = max(counters.reported, tokens_to)
        counters.merged[fragment] += tokens_to - tokens_from
        counters.merged_to[fragment] = tokens_to

    def overwrite(self, fragment: int, exempt: Collection[Who] = ()) -> None:
        """Count the unmerged work on `fragment` as lost to a new version, for all learners except `exempt`.

        If a learner misses that version and delivers the work in a later round, it moves from lost to merged.
        """
        for who, counters in self._open.items():
            if who not in exempt:
                counters.overwritten_to[fragment] = counters.reported

    def close(self, who: Who) -> None:
        """Close a departed process's account: count its pending tokens as lost, and add it to its name's totals."""
        if who in self._open:
            self._closed[who[0]] = self._closed.get(who[0], TokenAccount()) + self._sum(self._open.pop(who), ended=True)

    def forget(self, name: str) -> None:
        """Move the token totals of `name` into the anonymous sum FORGOTTEN. Its pending tokens count as lost."""
        for who in list(self.open_incarnations(name)):
            self.close(who)
        if name in self._closed:
            self._closed[FORGOTTEN] = self._closed.get(FORGOTTEN, TokenAccount()) + self._closed.pop(name)

    def close_all(self) -> None:
        for who in list(self._open):
            self.close(who)

    def pending(self, who: Who, fragment: int) -> int:
        """Return the learner's reported tokens that are neither merged into the fragment nor overwritten."""
        return self._counters(who).pending(fragment)

    def unmerged(self, who: Who, fragments: Collection[int]) -> int:
        """Return the tokens reported since the learner's last merge into each of `fragments`, weighted by size."""
        if (counters := self._open.get(who)) is None:
            return 0
        total = sum(self._parameters[p] * (counters.reported - counters.merged_to[p]) for p in fragments)
        return total // sum(self._parameters)

    def account(self, name: str) -> TokenAccount:
        """Return the token totals of all incarnations of `name`."""
        return sum(
            (self._sum(b) for w, b in self._open.items() if w[0] == name), self._closed.get(name, TokenAccount())
        )

    def total(self) -> TokenAccount:
        return sum((*self._closed.values(), *(self._sum(counters) for counters in self._open.values())), TokenAccount())

    @property
    def total_reported(self) -> int:
        """The same as `total().reported`, without a pass over the fragments."""
        return sum(account.reported for account in self._closed.values()) + sum(map(self.reported, self._open))

    def lost_by_name(self) -> dict[str, int]:
        """Return the lost tokens of each learner name that has not been forgotten."""
        lost = {name: account.lost for name, account in self._closed.items() if name != FORGOTTEN}
        for (name, _), counters in self._open.items():
            lost[name] = lost.get(name, 0) + self._sum(counters).lost
        return lost

    def names(self) -> Iterator[str]:
        return iter(sorted({who[0] for who in self._open} | self._closed.keys()))

    def open_incarnations(self, name: str) -> Iterator[Who]:
        """Return the incarnations of `name` whose accounts are still open."""
        return (who for who in self._open if who[0] == name)

    def to_record(self) -> SavedLedger:
        return SavedLedger(open=tuple(self._open[who] for who in sorted(self._open)), closed=self._closed)

    def restore(self, saved: SavedLedger) -> None:
        self._open = {counters.who: counters for counters in saved.open}
        self._closed = saved.closed

    def _counters(self, who: Who) -> _TokenCounters:
        if who not in self._open:
            P = len(self._parameters)
            self._open[who] = _TokenCounters(who=who, merged_to=[0] * P, merged=[0] * P)
        return self._open[who]

    def _sum(self, counters: _TokenCounters, *, ended: bool = False) -> TokenAccount:
        weights = self._parameters
        whole = sum(self._parameters)
        merged = sum(n * m for n, m in zip(weights, counters.merged, strict=True)) // whole
        waiting = sum(n * counters.pending(p) for p, n in enumerate(weights)) // whole
        pending = 0 if ended else waiting
        return TokenAccount(counters.reported, merged, pending, counters.reported - merged - pending)
