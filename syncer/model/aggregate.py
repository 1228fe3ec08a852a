"""Aggregate outer gradients with weighted Radial-Directional Averaging (RDA) (arXiv 2604.21428, section 3).

`radial_directional_average` is the formula for one tensor. The syncer calls `merge`, which is its optimized form for a
whole fragment.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import Executor
from itertools import pairwise
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...common.errors import Malformed
from ...common.numerics import weighted_quantile
from ...common.tensors import kernels
from ...common.tensors.codec import CODECS, slabs
from ...common.tensors.flat_vectors import holes, new_vector
from ...common.tensors.fragments import ALIGN, SMALL_TENSOR, Fragment
from . import spill
from .parallel import even_cuts, run_tasks, tensor_cuts

CANCELLED = 1e-6
"""If the weighted mean of a tensor's normalized deltas is shorter than this, their directions cancel out, and the plain
weighted mean replaces radial-directional averaging.
"""
MIN_STEP_SCALE = 1.05
MAX_STEP_SCALE = 1.2
"""Bounds of the factor by which `step_scale` lengthens a merged delta. A factor below MIN_STEP_SCALE is noise, and
becomes 1. One above MAX_STEP_SCALE is untested, and is capped.
"""
F64 = NDArray[np.float64]


def radial_directional_average(deltas: Tensor, weights: Tensor) -> Tensor:
    """Return the weighted RDA of one tensor's outer gradients: their mean norm times their mean direction.

        RDA(v_1, ..., v_M) = (sum w_i |v_i| / sum w_i) * phi(sum w_i phi(v_i) / sum w_i),  where phi(v) = v / |v|

    Outer gradients are nearly orthogonal, so the mean of M with norm R has norm R / sqrt(M). RDA keeps it at R.

    Args:
        deltas: f64, [M, elements]: the outer gradients v_i.
        weights: f64, [M]: their weights w_i.
    """
    shares = weights / weights.sum()
    norms = deltas.norm(dim=1)
    directions = deltas / norms.where(norms > 0, 1.0)[:, None]  # the paper leaves phi(0) undefined; here it is 0
    direction = shares @ directions
    if direction.norm() < CANCELLED:
        return shares @ deltas
    radius = shares @ norms
    return cast("Tensor", radius * direction / direction.norm())


# --- the same formula, optimized --------------------------------------------------------------------------------------
# RDA is a weighted sum of the outer gradients, and its coefficients depend only on their inner products. So `merge`
# needs two passes, which can read int4 payloads without decoding them: `inner_products`, from which `_factors` derives
# the coefficients, and `_combine`.
#
# All arithmetic is in f64, without fused operations. An inner product is summed within each block of ALIGN elements,
# then across blocks in order. A weighted sum adds the outer gradients in the given order and rounds once at the end.
# For the integer codecs the sum within a block is exact, so every code path and every machine produces identical bits.
# Callers sort contributors by (name, incarnation), which makes the result independent of arrival order.
class Aggregate(NamedTuple):
    """The aggregate of several outer gradients."""

    delta: Tensor
    """A new flat vector, [fragment.length], with zero padding between tensors. f64 if any input is f64, otherwise f32.
    """
    norm: float
    """L2 norm of `delta`, up to rounding."""


@torch.no_grad()
def merge(
    fragment: Fragment,
    deltas: Sequence[Tensor],
    weights: Sequence[float],
    scale: float = 1.0,
    pool: Executor | None = None,
    *,
    clips: Sequence[float] = (),
    rda: bool = True,
) -> Aggregate:
    """Aggregate the outer gradients of one fragment (arXiv 2604.21428, section 3).

    Each tensor is merged by weighted RDA. The weighted mean is used instead for tensors marked `mean` (embeddings), for
    small tensors, and where the directions cancel.

    Args:
        fragment: The fragment's layout.
        deltas: M outer gradients (anchor - theta). Each is a finite f32 or f64 vector of shape [fragment.length], or a
            validated int4 payload (uint8).
        weights: M non-negative weights. Deltas with weight 0 are ignored.
        scale: Factor applied to the result; see `step_scale`.
        pool: Threads that may share the work. The result does not depend on them.
        clips: M positive factors by which the deltas are multiplied first. Empty if they are all 1.
        rda: If False, all tensors use the weighted mean, as in DiLoCo (arXiv 2311.08105).

    Returns:
        The merged outer gradient and its norm. Without scaling or clipping, a single contributing delta is returned
        bit for bit.

    Raises:
        Malformed: All weights are 0, or a weight is negative or not finite.
        ValueError: The numbers of deltas and weights differ, or a delta has the wrong length.
    """
    sizes = {torch.uint8: CODECS["int4"].most_bytes(fragment.length)}
    if len(deltas) != len(weights) or any(len(d) != sizes.get(d.dtype, fragment.length) for d in deltas):
        raise ValueError(f"{len(deltas)} deltas, {len(weights)} weights: each delta has {fragment.length} elements")
    if not all(0 <= weight < math.inf for weight in weights) or not any(weights):
        raise Malformed("weights", f"{len(weights)} contributors weigh {sum(weights)} together")
    present = [delta for delta, weight in zip(deltas, weights, strict=True) if weight > 0]
    total = math.fsum(weights)
    shares = np.array([weight / total for weight in weights if weight > 0])
    if any(delta.dtype != torch.uint8 for delta in present) or kernels.int4 is None:
        for i, given in enumerate(present):
            present[i] = _decoded(given, fragment.length)
            if given.dtype == torch.uint8 and i >= spill.MERGE_VECTORS // 2:  # exceeds a merge's memory allowance
                present[i] = spill.keep(present[i])
    bounds = np.array([*(span.offset for span in fragment.spans), fragment.length]) // ALIGN
    products = inner_products(present, bounds, pool)
    kept = np.array(clips or [1.0] * len(weights))[np.array(weights) > 0]
    clipped = products * kept[:, None] * kept
    factors = _factors(fragment, clipped, shares) if rda and len(present) > 1 else np.tile(shares, (len(products), 1))
    factors *= scale * kept
    delta = _combine(present, bounds, factors, pool)
    for hole in holes(fragment, delta):
        if len(hole):
            hole.zero_()
    return Aggregate(delta, math.sqrt(max(0.0, np.einsum("ti,tij,tj->", factors, products, factors))))


def _factors(fragment: Fragment, products: F64, shares: F64) -> F64:
    """Return the coefficient of each outer gradient for each tensor: f64, [tensors, M].

    This is `radial_directional_average` in terms of inner products: the mean direction is sum units_i * v_i, so its
    squared length is sum units_i * units_j * <v_i, v_j>. Tensors that use the weighted mean get `shares`.
    """
    norms = np.sqrt(np.diagonal(products, axis1=1, axis2=2))
    units = np.divide(shares, norms, out=np.zeros_like(norms), where=norms > 0)
    radius = np.zeros(len(products))
    square = np.zeros(len(products))
    for i in range(len(shares)):
        radius += shares[i] * norms[:, i]
        for j in range(len(shares)):
            square += units[:, i] * units[:, j] * products[:, i, j]
    length = np.sqrt(np.maximum(square, 0))
    by_mean = np.array([span.tensor.merge == "mean" or span.tensor.numel < SMALL_TENSOR for span in fragment.spans])
    by_mean |= length < CANCELLED
    stretch = np.divide(radius, length, out=np.zeros_like(radius), where=~by_mean)
    return np.where(by_mean[:, None], shares, units * stretch[:, None])


def inner_products(deltas: Sequence[Tensor], bounds: NDArray[np.int64], pool: Executor | None = None) -> F64:
    """Compute the pairwise inner products of the outer gradients, per tensor.

    Args:
        deltas: M flat f32 or f64 vectors, or M int4 payloads (uint8) if the kernels are loaded.
        bounds: int64, [tensors + 1]: the first block of each tensor, then the total number of blocks.
        pool: Threads that may share the work.

    Returns:
        An f64 array of shape [tensors, M, M].

    Raises:
        Malformed: A payload is invalid.
    """
    count = len(deltas)
    result = np.zeros((len(bounds) - 1, count, count))

    def of_payloads(first: int, last: int) -> None:
        int4 = _int4_kernels()
        int4.check(int4.inner_products(_addresses(deltas), bounds[-1], bounds[first : last + 1], result[first:last]))

    def of_vectors(first: int, last: int) -> None:
        for tensor, (begin, end) in enumerate(pairwise(bounds[first : last + 1] * ALIGN), first):
            views = [delta[begin:end] for delta in deltas]
            for part in slabs(views[0]):
                rows = torch.stack([view[part].double() for view in views]).view(count, -1, ALIGN).transpose(0, 1)
                of_blocks = torch.bmm(rows, rows.transpose(1, 2)).numpy()
                result[tensor] = np.add.accumulate(np.concatenate([result[tensor][None], of_blocks]))[-1]

    run_tasks(of_payloads if deltas[0].dtype == torch.uint8 else of_vectors, tensor_cuts(bounds.tolist()), pool)
    return result


def _combine(deltas: Sequence[Tensor], bounds: NDArray[np.int64], factors: F64, pool: Executor | None) -> Tensor:
    """Return the sum of `deltas` weighted by `factors`, [tensors, M]. Other arguments are as in `inner_products`."""
    blocks = int(bounds[-1])
    dtype = torch.float64 if any(delta.dtype == torch.float64 for delta in deltas) else torch.float32
    merged = new_vector(blocks * ALIGN, dtype)

    def of_payloads(first: int, last: int) -> None:
        _int4_kernels().combine(_addresses(deltas), bounds.clip(first, last), factors, merged.numpy())

    def of_vectors(first: int, last: int) -> None:
        own = bounds.clip(first, last) * ALIGN
        for tensor in np.flatnonzero(np.diff(own)):
            out, *views = (vector[own[tensor] : own[tensor + 1]] for vector in (merged, *deltas))
            of_tensor = factors[tensor].tolist()
            for part in slabs(out):
                total = views[0][part].double() * of_tensor[0]
                for view, factor in zip(views[1:], of_tensor[1:], strict=True):
                    total += view[part].double() * factor
                out[part] = total

    run_tasks(of_payloads if deltas[0].dtype == torch.uint8 else of_vectors, even_cuts(blocks), pool)
    return merged


def _int4_kernels() -> Any:
    assert kernels.int4 is not None  # noqa: S101 without them, payloads are decoded first
    return kernels.int4


def _addresses(payloads: Sequence[Tensor]) -> NDArray[np.int64]:
    """Return the payloads' memory addresses for the kernels. They are valid while the caller holds the payloads."""
    return np.array([payload.data_ptr() for payload in payloads])


def norm(delta: Tensor, length: int) -> float:
    """Return the L2 norm of an outer gradient of `length` elements, in any form that `merge` accepts.

    Raises:
        Malformed: The payload is invalid.
    """
    if delta.dtype != torch.uint8:
        return _norm(delta)
    if len(delta) != (most := CODECS["int4"].most_bytes(length)):
        raise Malformed("size", f"{len(delta)} bytes instead of {most}")
    if kernels.int4 is None:
        delta = _decoded(delta, length)
    return math.sqrt(inner_products([delta], np.array([0, length // ALIGN]))[0, 0, 0])


def _norm(vector: Tensor) -> float:
    """Return the L2 norm of a flat vector, without overflow or underflow for any finite f32 values."""
    length = _norm_in(vector, vector.dtype)
    if vector.dtype == torch.float32 and not 1e-12 < length < math.inf:  # the squares are out of f32's range
        length = _norm_in(vector, torch.float64)
    return length


def _norm_in(vector: Tensor, dtype: torch.dtype) -> float:
    """Return the L2 norm, accumulated in `dtype` one slab at a time."""
    return math.hypot(*(float(torch.linalg.vector_norm(vector[part], dtype=dtype)) for part in slabs(vector)))


def _decoded(delta: Tensor, length: int) -> Tensor:
    """Return an outer gradient as a flat f32 or f64 vector. Raises Malformed for an invalid payload."""
    if delta.dtype != torch.uint8:
        return delta
    return CODECS["int4"].decode_delta(torch.empty(length, dtype=torch.float32, device="cpu"), delta)


# --- weights ----------------------------------------------------------------------------------------------------------
def paper_weight(tokens: int, steps: int) -> float:
    """Return a delta's published merge weight, w = c_tokens * (c_tokens / c_steps) (arXiv 2604.21428, section 3).

    The paper calls this "quantity x quality". It leaves `steps` = 0 undefined; the weight is then 0.
    """
    return tokens * tokens / steps if steps else 0.0


def mean_decay(
    decays: Sequence[Sequence[float]], weights: Sequence[float], scale: float, clips: Sequence[float]
) -> list[float]:
    """Return each tensor's weighted mean share of weight decay. The other arguments are those of `merge`.

    `decays` has each delta's shares: one per tensor, or none if they are all 0.
    """
    total = np.zeros(max(map(len, decays)))
    for shares, weight, clip in zip(decays, weights, clips or [1.0] * len(weights), strict=True):
        if shares:
            total += weight / math.fsum(weights) * clip * np.array(shares)
    return [scale * float(share) for share in total]


def step_scale(steps: Sequence[int], weights: Sequence[float]) -> float:
    """Return the factor that extends a merge to as many inner steps as its typical delta covers.

    The deltas of far and slow learners cover fewer steps, so averaging them in shortens the outer step. The correction
    resembles the effective step count of FedNova (arXiv 2007.07481), and is not part of arXiv 2604.21428.

    Args:
        steps: The number of inner steps that each delta covers, all positive.
        weights: The deltas' weights.

    Returns:
        The weighted median of `steps` divided by their weighted mean, limited to the range from 1 to `MAX_STEP_SCALE`.

    """
    pairs = list(zip(steps, weights, strict=True))
    scale = weighted_quantile(pairs, 0.5) * math.fsum(weights) / math.fsum(count * weight for count, weight in pairs)
    return min(scale, MAX_STEP_SCALE) if scale >= MIN_STEP_SCALE else 1.0
