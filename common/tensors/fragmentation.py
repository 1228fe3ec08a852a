"""Balanced tensor fragmentation (arXiv 2604.21428, appendix C): cuts a model's layout into fragments.

Whole tensors, largest first, each into the fragment that is smallest so far. Where that is uneven, tensors merged by
the mean (embeddings) are cut by rows; RDA needs the direction of a whole tensor. Averaged buffers are the last
fragment. All processes derive the same plan from the same layout; its digest is compared at join.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence

from ..config import MAX_FRAGMENTS
from ..errors import SettingError
from .fragments import ALIGN, Fragment, Layout, Plan, TensorSpan

UNEVEN = 1.25
"""Tensors are cut only if the longest fragment would otherwise exceed the mean length by this factor."""

_Part = tuple[int, range | None]
"""A tensor's index in `layout.trainable`, and its rows; None: all."""


def default_fragments(layout: Layout, sync_every: int) -> int:
    """P if the user sets none: one fragment for each of the H steps, but at most one for each tensor."""
    return min(sync_every, len(layout.trainable) + bool(layout.averaged), MAX_FRAGMENTS)


def balanced_plan(layout: Layout, fragments: int) -> Plan:
    """Split `layout` into fragments of about the same length. Tensors stay whole unless that is uneven and cuts make
    the longest fragment shorter.

    No fragment is longer than the largest of: `UNEVEN` times the mean length; the mean and the fewest rows that can be
    cut off; R/P + r (1 - 1/P), where R is the length of all tensors merged by RDA together and r that of the longest.

    SettingError if there are more fragments than trainable tensors, or fewer than one; averaged buffers take one more.
    """
    tensors, more = len(layout.trainable), int(bool(layout.averaged))
    if not 1 <= fragments - more <= tensors:
        raise SettingError(
            f"{fragments} fragments cannot be cut from {tensors} trainable tensors"
            f"{' and averaged buffers, which take one' if more else ''}; "
            f"give --fragments between {1 + more} and {tensors + more}"
        )
    plan = whole_tensor_plan(layout, fragments)
    if plan.longest * fragments > UNEVEN * sum(fragment.length for fragment in plan.fragments):
        plan = min(plan, cut_plan(layout, fragments), key=lambda plan: plan.longest)
    return plan


def whole_tensor_plan(layout: Layout, fragments: int) -> Plan:
    """Largest tensor first, each into the fragment that has the fewest bytes so far."""
    tensors = layout.trainable
    fragments -= bool(layout.averaged)
    parts: list[list[_Part]] = [[] for _ in range(fragments)]
    sizes = [(0, p) for p in range(fragments)]
    for i in sorted(range(len(tensors)), key=lambda i: (-tensors[i].bytes, i)):
        size, p = sizes[0]
        parts[p].append((i, None))
        heapq.heapreplace(sizes, (size + tensors[i].bytes, p))
    return _lay_out(layout, parts)


def cut_plan(layout: Layout, fragments: int) -> Plan:
    """First the tensors merged by RDA, whole, each into the shortest fragment so far; then those merged by the mean,
    of which each takes as many rows as fill it up to the mean length. Largest first in both cases.

    Cuts fall on multiples of ALIGN elements of the tensor, so that the quantizer's blocks are those of the whole one.
    """
    tensors = layout.trainable
    fragments -= bool(layout.averaged)
    level = math.ceil(sum(tensor.blocks for tensor in tensors) / fragments)
    parts: list[list[_Part]] = [[] for _ in range(fragments)]
    sizes = [(0, p) for p in range(fragments)]
    for i in sorted(range(len(tensors)), key=lambda i: (tensors[i].merge == "mean", -tensors[i].blocks, i)):
        rows, *row = tensors[i].shape or (1,)
        columns, start = math.prod(row), 0
        least = rows if tensors[i].merge == "rda" else ALIGN // math.gcd(ALIGN, columns)
        while start < rows:
            size, p = sizes[0]  # while rows are left for it, the shortest fragment is below the mean
            count = least * max(1, math.ceil((level - size) / math.ceil(least * columns / ALIGN)))
            stop = min(rows, start + count)
            parts[p].append((i, range(start, stop) if stop - start < rows else None))
            heapq.heapreplace(sizes, (size + math.ceil((stop - start) * columns / ALIGN), p))
            start = stop
    return _lay_out(layout, parts)


def _lay_out(layout: Layout, parts: Sequence[Sequence[_Part]]) -> Plan:
    members = [[(layout.trainable[i], rows) for i, rows in sorted(part, key=lambda part: part[0])] for part in parts]
    if layout.averaged:
        members.append([(tensor, None) for tensor in layout.averaged])
    fragments = []
    for p, tensors in enumerate(members):
        spans, offset = [], 0
        for tensor, rows in tensors:
            spans.append(TensorSpan(tensor=tensor, offset=offset, rows=rows))
            offset += math.ceil(spans[-1].numel / ALIGN) * ALIGN
        fragments.append(Fragment(p, tuple(spans), offset))
    return Plan(layout, tuple(fragments))
