"""One reader's leased positions: which of them its loader has drawn, and which have been trained on. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from ...common.data.corpus import REPORTED_RANGES
from ...common.data.ranges import Range, joined, split, without

Drawn = deque[Range | None]
"""What a loader has read but no step has trained on, oldest first. None is a row that was not leased."""


class RowQueue:
    """Turns a lease into positions. A loader draws ahead of the steps, and each step completes the oldest draws.

    Attributes:
        drawn: The draws of the iterator that the steps train on.
        undrawn: The rest of the lease, in reading order.
        trained: The most recent ranges that steps have trained on.
    """

    def __init__(self, reported_ranges: int = REPORTED_RANGES) -> None:
        self._reported_ranges = reported_ranges
        self.lease: Sequence[Range] = ()
        self.drawn: Drawn = deque()
        self.undrawn: list[Range] = []
        self.trained: tuple[Range, ...] = ()

    @property
    def next_position(self) -> int | None:
        return self.undrawn[0][0] if self.undrawn else None

    @property
    def untrained(self) -> list[Range]:
        return without(self.lease, self.trained)

    @property
    def drawn_ranges(self) -> list[Range]:
        return joined(filter(None, self.drawn))

    def assign(self, lease: Sequence[Range]) -> None:
        if lease != self.lease:
            self.lease = lease
            self.undrawn = without(self.untrained, self.drawn_ranges)

    def switch_to(self, drawn: Drawn) -> None:
        """Make `drawn` the draws that the steps train on, and put back those of any other iterator.

        The steps are assumed to train on the iterator that drew last. The script only used the other one to look at a
        batch, or to evaluate.
        """
        if drawn is self.drawn:
            return
        while drawn and drawn[0] and not without([drawn[0]], self.trained):  # a step ended while the other was current
            drawn.popleft()
        self.drawn = drawn
        self.undrawn = without(self.untrained, self.drawn_ranges)

    def draw(self, positions: Range | None) -> None:
        self.drawn.append(positions)
        if positions is None or not self.undrawn:
            return
        start, stop = self.undrawn[0]
        is_start_of_lease = positions[0] == start and positions[1] < stop
        if is_start_of_lease:  # the usual case, which may occur for each of millions of rows
            self.undrawn[0] = positions[1], stop
        else:
            self.undrawn = without(self.undrawn, [positions])

    def complete(self, draws: int, *, undrawn_rows: int = 0) -> None:
        """Mark the oldest `draws` as trained, and then this many rows that the loader has left out."""
        completed = [self.drawn.popleft() for _ in range(draws)]
        left_out, self.undrawn = split(self.undrawn, undrawn_rows)
        self._remember([*filter(None, completed), *left_out])

    def _remember(self, trained: Iterable[Range]) -> None:
        self.trained = tuple(joined([*self.trained, *trained])[-self._reported_ranges :])
