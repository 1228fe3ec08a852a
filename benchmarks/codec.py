"""Benchmark of the codecs: time to encode and decode, relative to a plain copy of the same f32 vector."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from ..common.errors import SettingError
from ..common.tensors import kernels
from ..common.tensors.codec import CODECS, Codec
from ..common.tensors.digests import digest
from ..common.tensors.fragments import ALIGN
from .result import Result
from .settings import CodecBench
from .timing import COPY_BYTES, medians


def bench_codec(plan: CodecBench) -> Result:
    """Measure all codecs on one thread, int4 also without the compiled kernels. SettingError without that device."""
    device, length = _device(plan.device), max(1, round(plan.million * 1e6 / ALIGN)) * ALIGN
    torch.set_num_threads(1)
    kernels.load_kernels(length)
    generator = torch.Generator().manual_seed(0)
    public = torch.randn(length, generator=generator).to(device)
    target = public + torch.randn(length, generator=generator).to(device) * 1e-3
    room = torch.empty_like(public)
    calls: dict[str, Callable[[], object]] = {"copy": lambda: room.copy_(public), "digest": lambda: digest(public)}
    moved = {"copy": COPY_BYTES, "digest": 4.0}
    """Bytes that each call must at least read and write for a parameter."""
    for name, codec in CODECS.items():
        work = _calls(codec, public, target)
        size = codec.most_bytes(length) / length
        least = (4 + size, 12 + size, 4 + size) if codec.needs_anchor else (8 + size, 4 + size, 8 + size)
        calls |= {f"{name} {verb}": call for verb, call in work.items()}
        moved |= {f"{name} {verb}": each for verb, each in zip(work, least, strict=True)}
        if name == "int4" and kernels.int4 is not None and device.type == "cpu":
            calls |= {f"{name} {verb}, torch": partial(without_kernels, call) for verb, call in work.items()}
            moved |= {f"{name} {verb}, torch": each for verb, each in zip(work, least, strict=True)}
    seconds = medians(calls, device)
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
        title=f"codecs: {length / 1e6:.3g} million parameters, {device}, one thread",
        figures={"parameters": length, "device": str(device), "work": rows},
        columns=("work", "ns a parameter", "copies", "floor"),
        rows=[(name, *(f"{value:.2f}" for value in row.values())) for name, row in rows.items()],
        note="copies: the time over that of a plain copy of the f32 vector. floor: the bytes that must be read and "
        "written, over those of the copy.",
    )


def _calls(codec: Codec, public: torch.Tensor, target: torch.Tensor) -> dict[str, Callable[[], object]]:
    """What a learner and the syncer do with deltas, and a learner with an update."""
    delta, step = codec.encode_delta(public, target), codec.encode_step(public, target)[0]
    return {
        "encode": lambda: codec.encode_delta(public, target),
        "decode": lambda: codec.decode_delta(public, delta),
        "apply": lambda: codec.apply_step(public, step),
    }


def without_kernels(call: Callable[[], object]) -> None:
    """Call it as on a machine without the compiled kernels."""
    loaded, kernels.int4 = kernels.int4, None
    try:
        call()
    finally:
        kernels.int4 = loaded


def _device(name: str) -> torch.device:
    try:
        return torch.empty(1, device=name).device
    except (RuntimeError, AssertionError) as error:
        raise SettingError(f"--device {name} cannot be used: {str(error).splitlines()[0]}") from error
