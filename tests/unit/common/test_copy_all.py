"""`copy_all` copies tensors of any dtype and memory layout."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from decoupled_diloco.common.tensors.flat_vectors import copy_all
from torch.overrides import TorchFunctionMode


def test_no_fused_copy_mixes_dtypes() -> None:
    """Such a copy is correct on the CPU but corrupts values on CUDA, so the calls themselves are checked."""
    dtypes_per_call = []

    class Recorder(TorchFunctionMode):
        def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if func is torch._foreach_copy_:
                dtypes_per_call.append([len({tensor.dtype for tensor in side}) for side in args])
            return func(*args, **(kwargs or {}))

    dtypes = (torch.float32, torch.bfloat16) * 2
    targets = [torch.zeros(5, dtype=dtype) for dtype in dtypes for _ in dtypes]
    sources = [torch.randn(5, dtype=dtype) for _ in dtypes for dtype in dtypes]
    with Recorder():
        copy_all(targets, sources)
    assert dtypes_per_call == [[1, 1]] * 4
    for target, source in zip(targets, sources, strict=True):
        assert torch.equal(target, source.to(target.dtype))


@pytest.mark.parametrize("offset", range(1, 4))
def test_tensors_at_odd_addresses_are_copied_too(offset: int) -> None:
    """As those that are mapped from a file, where they follow a header of any length."""
    odd = torch.frombuffer(memoryview(bytearray(400 + offset))[offset:], dtype=torch.float32)
    values = torch.randn(100, device="cpu")
    copy_all([odd], [values])
    assert torch.equal(odd.clone(), values)
    copy_all([copied := torch.zeros(100, device="cpu")], [odd])
    assert torch.equal(copied, values)


def test_tensors_that_are_not_contiguous_are_copied() -> None:
    sources = [
        torch.randn(6, 5, device="cpu").t(),
        torch.randn(40, device="cpu").bfloat16(),
        torch.randn(4, device="cpu"),
    ]
    targets = [torch.zeros(5, 6, device="cpu"), torch.zeros(40, device="cpu"), torch.zeros(8, device="cpu")[::2]]
    copy_all(targets, sources)
    for target, source in zip(targets, sources, strict=True):
        assert torch.equal(target, source.float())


def test_a_copy_into_a_parameter_counts_as_a_write() -> None:
    parameter = torch.nn.Parameter(torch.zeros(10, device="cpu"))
    loss = parameter.square().sum()
    copy_all([parameter], [torch.ones(10, device="cpu")])
    with pytest.raises(RuntimeError, match="inplace"):  # autograd notices that its input has changed
        torch.autograd.backward(loss)
    assert parameter.eq(1).all()


def test_a_source_of_another_shape_is_an_error_and_never_read_beyond_its_end() -> None:
    with pytest.raises(RuntimeError, match="size"):
        copy_all([torch.zeros(40, device="cpu")], [torch.ones(30, device="cpu")])


def test_a_parameter_made_in_inference_mode_can_be_written_there() -> None:
    with torch.inference_mode():
        parameter = torch.zeros(10, device="cpu")
        copy_all([parameter], [torch.ones(10, device="cpu")])
    assert parameter.eq(1).all()
