"""Deltas of codec int4 are merged as payloads: with the kernels and without them, to the same bit."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import pytest
import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.tensors import kernels
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import ALIGN, Fragment, Layout, TensorSpec
from decoupled_diloco.syncer.model import parallel
from decoupled_diloco.syncer.model.aggregate import merge, norm
from decoupled_diloco.syncer.model.global_model import GlobalModel
from hypothesis import given, settings
from hypothesis import strategies as st
from searching import examples
from torch import Tensor

INT4 = CODECS["int4"]
TENSORS = st.lists(
    st.tuples(st.sampled_from([1, 31, 32, 127, 128, 129, 1000, 33_001]), st.sampled_from(["rda", "mean"])),
    min_size=1,
    max_size=5,
)
Result = TypeVar("Result")
SIZES = st.sampled_from([0.0, 1e-28, 1e-3, 1.0, 1e30])


def payload(fragment: Fragment, seed: int, size: float) -> Tensor:
    generator, values = torch.Generator().manual_seed(seed), torch.zeros(fragment.length)
    for span in fragment.spans:
        values[span.offset : span.stop] = torch.randn(span.tensor.numel, generator=generator) * size
    return INT4.encode_delta(values, torch.zeros_like(values))


def on_both_paths(work: Callable[[], Result]) -> tuple[Result, Result]:
    """The results with the kernels, and without them."""
    kernels.load_kernels(kernels.FROM_PARAMETERS)
    with_kernels = work()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "int4", None)
        return with_kernels, work()


@given(
    tensors=TENSORS,
    deltas=st.lists(st.tuples(st.integers(0, 9), SIZES), min_size=1, max_size=5),
    weights=st.lists(st.sampled_from([0.0, 1.0, 3.0, 1e9]), min_size=5, max_size=5).filter(lambda w: w[0] > 0),
)
@settings(max_examples=examples(60))
def test_the_merge_and_the_norms_have_the_same_bits(
    tensors: list[tuple[int, str]], deltas: list[tuple[int, float]], weights: list[float]
) -> None:
    specs = [TensorSpec(name=f"{i}", shape=(n,), dtype="float32", merge=m) for i, (n, m) in enumerate(tensors)]  # type: ignore[arg-type]
    fragment = balanced_plan(Layout(tuple(specs)), 1).fragments[0]
    payloads = [payload(fragment, seed, size) for seed, size in deltas]

    def work() -> tuple[Tensor, list[float]]:
        merged = merge(fragment, payloads, weights[: len(payloads)])
        return merged.delta, [merged.norm, *(norm(p, fragment.length) for p in payloads)]

    fast, slow = on_both_paths(work)
    assert torch.equal(fast[0], slow[0])
    assert fast[1] == slow[1]


@given(
    momentum=st.sampled_from([0.0, 0.9]),
    lr=st.sampled_from([1.0, 0.7]),
    size=SIZES,
    seed=st.integers(0, 2**31),
    length=st.sampled_from([1, 129, 33_001]),
)
@settings(max_examples=examples(30))
def test_versions_and_all_that_follows_from_them_have_the_same_bits(
    momentum: float, lr: float, size: float, seed: int, length: int
) -> None:
    specs = (TensorSpec(name="a", shape=(length,), dtype="float32"), TensorSpec(name="b", shape=(9,), dtype="bfloat16"))
    plan = balanced_plan(Layout(specs), 1)
    run = RunSettings(run="one", fragments=1, overlap=1, outer_momentum=momentum, outer_lr=lr)
    (fragment,) = plan.fragments
    payloads = [payload(fragment, seed + i, size) for i in range(6)]
    start = INT4.decode_delta(torch.zeros(fragment.length), payload(fragment, seed, 1.0))

    def work() -> list[tuple[list[str], bytes, float]]:
        model, rows = GlobalModel.from_version_zero(plan, run, [start], b""), []
        for i in range(0, 6, 2):
            merged = model.merge(0, payloads[i : i + 2], [1.0, 3.0])
            model.commit(merged)
            tensors = (merged.public, merged.residual, *merged.optimizer_state.values())
            rows.append(([digest(tensor) for tensor in tensors], bytes(merged.payload), merged.delta_norm))
        return rows

    fast, slow = on_both_paths(work)
    assert fast == slow


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32, torch.float64])
@pytest.mark.parametrize("threads", [1, 4])
def test_any_number_of_threads_gives_the_same_bits(
    threads: int, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parallel, "TASK_BLOCKS", 7)
    sizes = (1, 33_001, 129, 31, 1000, 5000, 128)
    specs = tuple(TensorSpec(name=f"{i}", shape=(n,), dtype="float32") for i, n in enumerate(sizes))
    plan = balanced_plan(Layout(specs), 1)
    (fragment,) = plan.fragments
    run = RunSettings(run="one", fragments=1, overlap=1, outer_momentum=0.9)
    model = GlobalModel.from_version_zero(plan, run, [torch.zeros(fragment.length)], b"")
    deltas = [payload(fragment, seed, 1.0) for seed in range(5)]
    if dtype != torch.uint8:  # with inexact products, so that the order of the sums matters
        deltas = [INT4.decode_delta(model.public[0], each).to(dtype).sin() for each in deltas]
    model.commit(model.merge(0, deltas[:1], [1.0]))

    def work(pool: ThreadPoolExecutor | None = None) -> tuple[list[str], str, float]:
        merged = model.merge(0, deltas, [1.0, 3.0, 2.0, 1.0, 7.0], pool=pool)
        tensors = (merged.public, merged.residual, *merged.optimizer_state.values())
        return [digest(tensor) for tensor in tensors], merged.digest, merged.delta_norm

    with ThreadPoolExecutor(threads) as pool:
        assert on_both_paths(lambda: pool.submit(work, pool).result()) == on_both_paths(work)


def test_tasks_run_concurrently_and_an_error_in_another_thread_is_raised() -> None:
    all_running, caller = threading.Barrier(3, timeout=30), threading.current_thread()

    def task(_begin: int, _end: int) -> None:
        all_running.wait()
        if threading.current_thread() is not caller:
            raise Malformed("code")

    with ThreadPoolExecutor(2) as pool, pytest.raises(Malformed):
        parallel.run_tasks(task, range(4), pool)


@pytest.mark.parametrize("at", [1, 12, -1])
def test_an_invalid_payload_is_refused_for_the_same_reason(at: int) -> None:
    wrong = INT4.encode_delta(torch.randn(5 * ALIGN), torch.zeros(5 * ALIGN))
    wrong[at] = 0x88

    def reason() -> str:
        with pytest.raises(Malformed) as caught:
            norm(wrong, 5 * ALIGN)
        return caught.value.reason

    fast, slow = on_both_paths(reason)
    assert fast == slow == ("scale" if at == 1 else "code")
