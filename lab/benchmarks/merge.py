"""Benchmark of the merge: from the learners' payloads to the encoded next version of a fragment."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.tensors import kernels
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import ALIGN, Layout, MergeKind, TensorSpec
from decoupled_diloco.syncer.model.global_model import GlobalModel
from torch import Tensor

from .codec import without_kernels
from .result import Result
from .settings import WIDTH, MergeBench
from .timing import COPY_BYTES, medians

LEARNERS = (2, 4, 8, 16)
HIDDEN_WIDTH = 2048


def bench_merge(plan: MergeBench) -> Result:
    """Measure merges of int4 deltas on one thread, with and without the compiled kernels."""
    torch.set_num_threads(1)
    model, payloads = _fragment(round(plan.million * 1e6))
    public = model.public[0]
    kernels.load_kernels(len(public))
    room = torch.empty_like(public)
    calls: dict[str, Callable[[], object]] = {"copy": lambda: room.copy_(public)}
    least = {}
    """Minimum bytes that a merge must read and write per parameter."""
    for count in LEARNERS:
        merge = partial(model.merge, 0, payloads[:count], [1.0] * count)
        calls[f"{count}"], least[f"{count}"] = merge, 16 + (count + 1) * len(payloads[0]) / len(public)
        if kernels.int4 is not None:
            calls[f"{count}, torch"], least[f"{count}, torch"] = partial(without_kernels, merge), least[f"{count}"]
    hidden, hidden_payloads = _fragment(round(plan.million * 1e6), HIDDEN_WIDTH, "hidden")
    calls["4, flattened"], least["4, flattened"] = partial(hidden.merge, 0, hidden_payloads[:4], [1.0] * 4), least["4"]
    seconds = medians(calls, rounds=3)
    seconds["4, flattened"] *= len(public) / len(hidden.public[0])  # whole matrices make the fragments differ in size
    rows: dict[str, Any] = {
        name: {
            "ns_per_parameter": round(seconds[name] / len(public) * 1e9, 2),
            "copies": round(seconds[name] / seconds["copy"], 2),
            "floor_copies": round(moved / COPY_BYTES, 2),
        }
        for name, moved in least.items()
    }
    return Result(
        bench="merge",
        title=f"merge, outer step and encoding: {len(public) / 1e6:.3g} million parameters, int4, one thread",
        metrics={"parameters": len(public), "learners": rows},
        columns=("learners", "ns/parameter", "copies", "floor"),
        rows=[(name, *(f"{value:.2f}" for value in row.values())) for name, row in rows.items()],
        note="copies: time relative to a plain copy of the f32 fragment. floor: bytes that must be read and "
        "written, relative to that copy. torch: without the compiled kernels. flattened: hidden matrices of "
        f"width {HIDDEN_WIDTH}, if the fragment is large enough; the other rows have none.",
    )


def _fragment(parameters: int, width: int = WIDTH, merge: MergeKind = "rda") -> tuple[GlobalModel, list[Tensor]]:
    """Return a single-fragment model and int4 payloads for the largest learner count."""
    generator, width = torch.Generator().manual_seed(0), min(width, max(1, int(parameters**0.5)))
    tensors = [
        TensorSpec(name=f"{i}", shape=(width, width), dtype="float32", merge=merge)
        for i in range(parameters // width**2)
    ]
    fragments = balanced_plan(Layout(tuple(tensors)), 1)
    length = fragments.fragments[0].length
    delta = torch.zeros(length)
    for span in fragments.fragments[0].spans:
        delta[span.offset : span.stop] = torch.randn(span.tensor.numel, generator=generator) * 1e-3
        if merge == "hidden":
            delta[span.offset : span.stop] += 1e-3  # a stiff direction, since pure noise is not flattened
    settings = RunSettings(fragments=1, overlap=1)
    model = GlobalModel.from_version_zero(fragments, settings, [delta * 1e3], b"")
    zero, int4 = torch.zeros(length), CODECS["int4"]
    return model, [int4.encode_delta(delta.roll(i * ALIGN), zero) for i in range(max(LEARNERS))]
