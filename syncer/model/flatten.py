"""Flattens the merged update of each hidden weight matrix, and lengthens it (docs/concepts/merge.md).

The learners agree on a few stiff directions of a matrix, and have already moved as far along them as is useful. These
directions dominate the merged update, so a longer step would overshoot. Equal singular values shift the update to the
many other directions, where a longer step pays. This is the idea of Muon and of IsoLoCo (arXiv 2607.03011), without
their momentum. It is not part of arXiv 2604.21428.

Results do not depend on the number of threads, but they do depend on the processor and its BLAS library in the last
bits. Recovery is unaffected, because the log stores the resulting steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import Executor

import torch
from torch import Tensor

from ...common.tensors.fragments import Fragment
from .parallel import run_tasks

EXACT_ROWS = 512
"""Matrices whose shorter side is at most this long are flattened exactly, in up to 100 ns per parameter. The cost of an
eigendecomposition grows with the width, and reaches 500 ns at 2048."""
STRIP_ROWS = 1024
"""Wider matrices are flattened in strips of at most this many rows, in about 50 ns per parameter at any width."""
RIDGE = 1e-3
"""Added to each squared singular value, relative to their mean, so that rounding errors are not amplified."""
LORA_EXPONENT = 0.43
"""Each LoRA factor is lengthened by the gain to this power (1.4 for 2.2), because the adapter is a product of two."""
REFERENCE_LEARNERS, MAX_LEARNERS, GAIN_EXPONENT = 4, 8, 0.4
"""The best gains were about 1.7, 2.2 and 3 with two, four and eight learners. More learners have not been tried."""


def gain_for(weights: Sequence[float], reference_gain: float) -> float:
    """Return the gain of a merge. An average of more deltas is less noisy, so it can be extended further.

    Args:
        weights: The deltas' non-negative weights. Unequal deltas count as (sum w)^2 / sum w^2 equal ones.
        reference_gain: The gain for four deltas of equal weight.
    """
    total = math.fsum(weights)
    learners = 1 / math.fsum((weight / total) ** 2 for weight in weights)
    return reference_gain * math.pow(min(learners, MAX_LEARNERS) / REFERENCE_LEARNERS, GAIN_EXPONENT)


def flatten_update(fragment: Fragment, delta: Tensor, gain: float, pool: Executor | None = None) -> None:
    """Flatten and lengthen a merged outer gradient in place, according to each tensor's merge method.

    Args:
        fragment: The fragment's layout.
        delta: The merged outer gradient: f32 or f64, [fragment.length].
        gain: The factor by which the norm of each hidden matrix's update grows.
        pool: Threads that may share the work.
    """
    strips: list[Tensor] = []
    is_exact: list[bool] = []
    for span in fragment.spans:
        update, method = delta[span.offset : span.stop].view(span.shape), span.tensor.merge
        if method == "lora":
            update.mul_(gain**LORA_EXPONENT)
        elif method in ("hidden", "experts"):
            for matrix in update.unbind() if method == "experts" else [update.flatten(1)]:
                wide = matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T
                parts = wide.tensor_split(math.ceil(len(wide) / STRIP_ROWS))
                strips += parts
                is_exact += [len(wide) <= EXACT_ROWS] * len(parts)

    def flatten_strips(first: int, last: int) -> None:
        for index in range(first, last):
            _flatten(strips[index], gain, is_exact=is_exact[index])

    run_tasks(flatten_strips, range(len(strips) + 1), pool)


def _flatten(strip: Tensor, gain: float, *, is_exact: bool) -> None:
    """Give `strip`, [rows, columns] with rows <= columns, equal singular values and `gain` times its norm."""
    largest = max(-float(strip.min()), float(strip.max()))
    if not torch.finfo(torch.float32).tiny < largest < math.inf:  # the outer step reports values that are not finite
        return
    rows = (strip / largest).float()  # so that the squares neither overflow nor underflow
    gram = rows @ rows.T
    squared_norm = float(gram.trace())
    ridge = RIDGE * squared_norm / len(rows)
    if is_exact:
        # The nearest matrix with orthogonal rows: U V^T, if the strip is U S V^T.
        squares, vectors = torch.linalg.eigh(gram)
        flat = ((vectors * (squares.clamp_min(0) + ridge).rsqrt()) @ vectors.T) @ rows
    else:
        # Gram-Schmidt by Cholesky factorization also makes the rows orthogonal, but turns them further. It is cheap
        # enough for strips of twice the height, which matters more (docs/results.md).
        gram.diagonal().add_(ridge)
        factor, failed = torch.linalg.cholesky_ex(gram)
        if failed:  # rounding has outweighed the ridge, so the strip has almost no rank to flatten
            return
        flat = torch.linalg.solve_triangular(factor, rows, upper=False)
    flat *= gain * math.sqrt(squared_norm) / float(flat.norm())
    strip.copy_(flat).mul_(largest)
