"""Benchmark of the codecs: time to encode and decode, relative to a plain copy of the same f32 vector."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from decoupled_diloco.common.tensors import kernels
from decoupled_diloco.common.tensors.codec import CODECS, Codec
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.fragments import ALIGN

from .result import Result
from .settings import CodecBench
from .timing import COPY_BYTES, medians


def bench_codec(plan: CodecBench) -> Result:
    """Measure all codecs on one thread, and int4 without the compiled kernels too."""
    length = max(1, round(plan.million * 1e6 / ALIGN)) * ALIGN
    torch.set_num_threads(1)
    kernels.load_kernels(length)
    generator = torch.Generator().manual_seed(0)
    public = torch.randn(length, generator=generator)
    target = public + torch.randn(length, generator=generator) * 1e-3
    room = torch.empty_like(public)
    calls: dict[str, Callable[[], object]] = {"copy": lambda: room.copy_(public), "digest": lambda: digest(public)}
    moved = {"copy": COPY_BYTES, "digest": 4.0}
    """Minimum bytes that each call must read and write per parameter."""
    for name, codec in CODECS.items():
        work = _calls(codec, public, target)
        size = codec.most_bytes(length) / length
        least = (4 + size, 12 + size, 4 + size) if codec.needs_anchor else (8 + size, 4 + size, 8 + size)
        calls |= {f"{name} {verb}": call for verb, call in work.items()}
        moved |= {f"{name} {verb}": each for verb, each in zip(work, least, strict=True)}
        if name == "int4" and kernels.int4 is not None:
            calls |= {f"{name} {verb}, torch": partial(without_kernels, call) for verb, call in work.items()}
            moved |= {f"{name} {verb}, torch": each for verb, each in zip(work, least, strict=True)}
    seconds = medians(calls)
    rows: dict[str, Any] = {
        name: {
            "ns_per_parameter": round(each / length * 1e9, 3),
            "copies": round(each / seconds["copy"], 2),
            "floor_copies": round(moved[name] / COPY_BYTES, 2),
        }
        for name, each in seconds.items()
    }
    return Result(
        bench="codec",
        title=f"codecs: {length / 1e6:.3g} million parameters, one thread",
        metrics={"parameters": length, "work": rows},
        columns=("work", "ns/parameter", "copies", "floor"),
        rows=[(name, *(f"{value:.2f}" for value in row.values())) for name, row in rows.items()],
        note="copies: time relative to a plain copy of the f32 vector. floor: bytes that must be read and "
        "written, relative to that copy.",
    )


def _calls(codec: Codec, public: torch.Tensor, target: torch.Tensor) -> dict[str, Callable[[], object]]:
    """Return the calls to time: encoding a delta, decoding a delta, and applying an update."""
    delta, step = codec.encode_delta(public, target), codec.encode_step(public, target)[0]
    return {
        "encode": lambda: codec.encode_delta(public, target),
        "decode": lambda: codec.decode_delta(public, delta),
        "apply": lambda: codec.apply_step(public, step),
    }


def without_kernels(call: Callable[[], object]) -> None:
    """Run `call` with the compiled kernels disabled."""
    loaded, kernels.int4 = kernels.int4, None
    try:
        call()
    finally:
        kernels.int4 = loaded
