"""Balanced tensor fragmentation (arXiv 2604.21428, appendix C): cuts a model's layout into fragments.

Whole tensors are assigned, largest first, to the smallest fragment so far. If the result is uneven, tensors merged by
the mean (embeddings) are cut by rows; RDA needs the direction of a whole tensor. Averaged buffers are the last
fragment. All processes derive the same plan from the same layout; its digest is compared at join.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence

from ..config import RunSettings
from ..errors import SettingError
from .fragments import ALIGN, Fragment, Layout, Plan, TensorSpan

UNEVEN = 1.25
"""Tensors are split across fragments only if the longest fragment would otherwise exceed the mean by this factor."""

_Part = tuple[int, range | None]
"""A piece of a fragment: a tensor's index in `layout.trainable`, and a range of its rows (None for all rows)."""


def default_fragments(layout: Layout, settings: RunSettings) -> int:
    """Return the number of fragments for a run without --fragments. It includes the one for averaged buffers."""
    return settings.default_fragments(layout.parameters, len(layout.trainable) + _buffer_fragments(layout))


def _buffer_fragments(layout: Layout) -> int:
    """Return 1 if the model has buffers that are averaged across learners, which get their own fragment; else 0."""
    return 1 if layout.averaged else 0


def balanced_plan(layout: Layout, fragments: int) -> Plan:
    """Split `layout` into fragments of similar length. Tensors are cut only if that evens out an uneven plan.

    No fragment is longer than the largest of:

    * `UNEVEN` times the mean length,
    * the mean length plus the fewest rows that can be cut off, and
    * R/P + r (1 - 1/P), where R is the total length of the tensors merged by RDA, and r is the longest one's length.

    Raises SettingError unless there are between one and as many fragments as trainable tensors, plus one for any
    averaged buffers.
    """
    tensors = len(layout.trainable)
    more = _buffer_fragments(layout)
    if not 1 <= fragments - more <= tensors:
        raise SettingError(
            f"{fragments} fragments cannot be cut from {tensors} trainable "
            f"tensors{' and averaged buffers, which take one' if more else ''}; set --fragments between {1 + more} "
            f"and {tensors + more}"
        )
    plan = whole_tensor_plan(layout, fragments)
    if plan.longest * fragments > UNEVEN * sum(fragment.length for fragment in plan.fragments):
        plan = min(plan, cut_plan(layout, fragments), key=lambda plan: plan.longest)
    return plan


def whole_tensor_plan(layout: Layout, fragments: int) -> Plan:
    """Assign whole tensors, largest first, to the fragment with the fewest bytes so far."""
    tensors = layout.trainable
    fragments -= _buffer_fragments(layout)
    parts: list[list[_Part]] = [[] for _ in range(fragments)]
    sizes = [(0, p) for p in range(fragments)]
    for i in sorted(range(len(tensors)), key=lambda i: (-tensors[i].bytes, i)):
        size, p = sizes[0]
        parts[p].append((i, None))
        heapq.heapreplace(sizes, (size + tensors[i].bytes, p))
    return _lay_out(layout, parts)


def cut_plan(layout: Layout, fragments: int) -> Plan:
    """Return a plan that evens out the fragments' lengths by splitting tensors by rows.

    Tensors merged by Radial-Directional Averaging (RDA) are assigned whole. Those merged by their mean are then cut to
    fill each fragment to the mean length.

    Both are assigned largest first, to the shortest fragment so far. Cuts fall on multiples of ALIGN elements, so that
    the quantizer's blocks are the same as for the whole tensor.
    """
    tensors = layout.trainable
    fragments -= _buffer_fragments(layout)
    level = math.ceil(sum(tensor.blocks for tensor in tensors) / fragments)
    parts: list[list[_Part]] = [[] for _ in range(fragments)]
    sizes = [(0, p) for p in range(fragments)]
    for i in sorted(range(len(tensors)), key=lambda i: (tensors[i].merge == "mean", -tensors[i].blocks, i)):
        rows, *row = tensors[i].shape or (1,)
        columns = math.prod(row)
        start = 0
        least = ALIGN // math.gcd(ALIGN, columns) if tensors[i].merge == "mean" else rows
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
        spans = []
        offset = 0
        for tensor, rows in tensors:
            spans.append(TensorSpan(tensor=tensor, offset=offset, rows=rows))
            offset += math.ceil(spans[-1].numel / ALIGN) * ALIGN
        fragments.append(Fragment(p, tuple(spans), offset))
    return Plan(layout, tuple(fragments))
