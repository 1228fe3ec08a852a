"""Helpers for fragments' flat f32 vectors: their bytes, tensor views, padding, and rounding to parameter dtypes."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ..errors import Malformed
from .fragments import DTYPES, Fragment, TensorSpan
from .memory_pool import POOLED_BYTES, new_memory

DTYPE_OF: dict[str, torch.dtype] = {name: getattr(torch, name) for name in DTYPES}


def new_vector(length: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Allocate an uninitialized 1-D tensor in host memory. Large ones come from the memory pool."""
    if length * dtype.itemsize < POOLED_BYTES:
        return torch.empty(length, dtype=dtype, device="cpu")
    return torch.frombuffer(new_memory(length * dtype.itemsize), dtype=dtype)


def bytes_of(tensor: Tensor) -> memoryview:
    """Return a tensor's bytes in row-major order: a view if it is contiguous and on the host, otherwise a copy."""
    # A single element is contiguous with any stride. view(-1) would keep that stride, and the view as bytes needs 1.
    flat = tensor.detach().cpu().contiguous().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8).numpy().data


def views(fragment: Fragment, flat: Tensor) -> list[Tensor]:
    """Return a view into the `flat` vector for each of the fragment's tensors or row ranges, in its own shape."""
    return [flat[span.offset : span.stop].view(span.shape) for span in fragment.spans]


@torch.no_grad()
def copy_all(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source into its target, with one fused copy per pair of dtypes.

    On CUDA, a fused copy into mixed dtypes corrupts values in releases without pytorch/pytorch#173531.
    """
    groups: dict[tuple[torch.dtype, torch.dtype], tuple[list[Tensor], list[Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        group_targets, group_sources = groups.setdefault((target.dtype, source.dtype), ([], []))
        group_targets.append(target)
        group_sources.append(source)
    for group in groups.values():
        torch._foreach_copy_(*group)


def rows_of(span: TensorSpan, tensor: Tensor) -> Tensor:
    """Return a view of the rows of `tensor` that `span` covers."""
    return tensor if span.rows is None else tensor[span.rows.start : span.rows.stop]


def holes(fragment: Fragment, flat: Tensor) -> list[Tensor]:
    """Return views of the padding after each tensor. It is zero in every vector that is sent or merged."""
    ends = [span.offset for span in fragment.spans[1:]] + [fragment.length]
    return [flat[span.stop : end] for span, end in zip(fragment.spans, ends, strict=True)]


def cast_through(fragment: Fragment, public: Tensor) -> Tensor:
    """Return the fragment `public` as a model holds it: each tensor rounded to its parameter's dtype and back to f32.

    Learner and syncer get identical bits. Returns `public` itself if every tensor is f32.
    """
    if all(span.tensor.dtype == "float32" for span in fragment.spans):
        return public
    rounded = new_vector(len(public)).copy_(public)
    dtypes = {span.tensor.dtype for span in fragment.spans}
    buffers = {name: new_vector(len(public), DTYPE_OF[name]) for name in dtypes}
    for span, view in zip(fragment.spans, views(fragment, rounded), strict=True):
        buffer = buffers[span.tensor.dtype][: view.numel()]
        view.copy_(buffer.view_as(view).copy_(view))
    return rounded


def decayed(fragment: Fragment, vector: Tensor, shares: Sequence[float]) -> Tensor:
    """Return a copy of a flat f32 vector in which each tensor is multiplied by 1 - its share of weight decay.

    Learner and syncer get identical bits. Returns `vector` itself if `shares` is empty.
    """
    if not shares:
        return vector
    result = new_vector(len(vector)).copy_(vector)
    for view, share in zip(views(fragment, result), shares, strict=True):
        view.mul_(1 - share)
    return result


def check_range(fragment: Fragment, vector: Tensor) -> None:
    """Raise Malformed ("nonfinite") unless every value is finite, also in its parameter's dtype.

    vector: f32, flat [fragment.length], or only the largest magnitude of each block [fragment.length / ALIGN].
    """
    block = fragment.length // len(vector)
    if all(span.tensor.dtype == "float32" for span in fragment.spans):
        ranges = [(vector, torch.float32)]
    else:
        ranges = [
            (vector[span.offset // block : -(-span.stop // block)], DTYPE_OF[span.tensor.dtype])
            for span in fragment.spans
        ]
    for values, dtype in ranges:
        low, high = torch.aminmax(values)  # both are NaN if any value is; much faster than isfinite().all()
        if not (low.to(dtype) > -torch.inf and high.to(dtype) < torch.inf):
            raise Malformed("nonfinite", "a parameter, or its error feedback")
