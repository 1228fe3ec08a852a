"""Operations on lists of half-open ranges of positions."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

Range = tuple[int, int]
"""The positions from `start` up to, but not including, `stop`."""


def size_of(ranges: Iterable[Range]) -> int:
    return sum(stop - start for start, stop in ranges)


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Join each range to the previous one if it continues that one, and drop empty ranges. The order is kept."""
    result: list[Range] = []
    for start, stop in ranges:
        if result and result[-1][0] <= start <= result[-1][1]:
            result[-1] = result[-1][0], max(result[-1][1], stop)
        elif start < stop:
            result.append((start, stop))
    return result


def split(ranges: Iterable[Range], count: int) -> tuple[list[Range], list[Range]]:
    """Split `ranges` into two lists of ranges: the first `count` positions, and the rest."""
    first, rest = [], []
    for start, stop in ranges:
        middle = min(stop, start + max(0, count))
        first.append((start, middle))
        rest.append((middle, stop))
        count -= middle - start
    return joined(first), joined(rest)


def without(ranges: Sequence[Range], removed: Iterable[Range]) -> list[Range]:
    """Return the positions of `ranges` that are not in `removed`, in their original order."""
    return without_sorted(ranges, joined(sorted(removed)))


def without_sorted(ranges: Sequence[Range], cuts: Sequence[Range]) -> list[Range]:
    """Like without(), but for `cuts` that are sorted and disjoint, whose number then hardly matters."""
    rest = []
    for start, stop in ranges:
        position = start
        index = bisect_right(cuts, start, key=lambda cut: cut[1])
        while index < len(cuts) and cuts[index][0] < stop:
            rest.append((position, cuts[index][0]))
            position = cuts[index][1]
            index += 1
        rest.append((position, stop))
    return [(start, stop) for start, stop in rest if start < stop]


def covered_starts(ranges: Iterable[Range], cover: Sequence[Range]) -> list[Range]:
    """Return the beginning of each of `ranges`, as far as `cover` contains it. `cover` must be sorted and disjoint."""
    starts = []
    for start, stop in ranges:
        index = bisect_right(cover, start, key=lambda each: each[0])
        if index and cover[index - 1][1] > start:
            starts.append((start, min(stop, cover[index - 1][1])))
    return starts
