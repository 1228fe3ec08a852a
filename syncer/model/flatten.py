"""Flattens the merged update of each hidden weight matrix (docs/method/merge.md).

The learners agree on a few stiff directions of a matrix, and have already moved as far along them as is useful. These
directions dominate the merged update, so a longer step would overshoot. Flattening lengthens the step only in the many
other directions, by raising their singular values to a common level. This is the idea of Muon and of IsoLoCo (arXiv
2607.03011), without their momentum. It is not part of arXiv 2604.21428.

A longer step helps while a matrix keeps moving in the same direction, as it does at a low learning rate. At a tuned
rate, RDA's step is already long enough. So the correlation of successive updates limits the length (`length_limit`).

Results do not depend on the number of merge threads, since the syncer runs each torch operation on one thread. They do
depend on the processor and its BLAS library in the last bits. Recovery is unaffected, because the log stores the
resulting steps.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from concurrent.futures import Executor
from functools import lru_cache

import torch
from torch import Tensor
from torch.nn.functional import normalize

from ...common.tensors.fragments import Fragment
from .parallel import run_tasks

Samples = tuple[Tensor, ...]
"""A sample of the update of each hidden matrix in a fragment: f32 unit vectors, [up to SAMPLE_SIZE]."""

RANK = 64
"""The number of leading directions of a matrix that are scaled one by one. The others share one factor, so the cost per
parameter is the same at any width."""
SAMPLE_SIZE = 4096
"""The number of elements of each matrix's update that are kept until the next merge, to estimate their correlation."""
RIDGE = 1e-3
"""Added to each squared singular value, relative to their mean, so that rounding errors are not amplified."""
FLAT_SPREAD = 1.3
"""A matrix is not flattened if the `_spread` of its singular values is below this, since that would only multiply the
learning rate. On small models, the spread was 0.5 to 1.4 with Muon, and at least 1.8 with Adam and SGD.
"""
LORA_EXPONENT = 0.43
"""A LoRA factor's merged delta is multiplied by the flattening gain to this power (a gain of 2.2 gives 1.4), because
the adapter is a product of two factors.
"""
REFERENCE_LEARNERS = 4
MAX_LEARNERS = 8
GAIN_EXPONENT = 0.4
"""The flattening gain scales with (learners / REFERENCE_LEARNERS) ** GAIN_EXPONENT, up to MAX_LEARNERS. The best gains
were about 1.7, 2.2 and 3 with two, four and eight learners. More learners have not been tried."""
LONG_DELTA_STEPS = 96
"""For deltas of more inner steps than this, the flattening gain falls with the square root of the steps, because the
learners converge in more directions on their own. At 384 steps, the full gain raised the loss by 1%."""


def gain_for(weights: Sequence[float], steps: float, reference_gain: float) -> float:
    """Return the flattening gain of a merge. It grows with the number of deltas, whose average is then less noisy.

    Args:
        weights: The deltas' non-negative weights. Unequal deltas count as (sum w)^2 / sum w^2 equal ones.
        steps: The inner steps that a typical delta covers.
        reference_gain: The gain for four short deltas of equal weight.
    """
    total = math.fsum(weights)
    learners = 1 / math.fsum((weight / total) ** 2 for weight in weights)
    gain = reference_gain * math.pow(min(learners, MAX_LEARNERS) / REFERENCE_LEARNERS, GAIN_EXPONENT)
    return gain * math.sqrt(LONG_DELTA_STEPS / max(steps, LONG_DELTA_STEPS))


def length_limit(correlation: float) -> float:
    """Return the most by which flattening may multiply the norm of an update.

    If each update repeats the fraction r of the previous one, this update and its repeats add up to 1 + r + r^2 + ...
    = 1 / (1 - r) times its length. A step may go that far at once. The limit corrects itself, because the learners undo
    a step that was too long, which lowers the next correlation.

    Args:
        correlation: The cosine between this update and the previous one, both before flattening.

    Examples:
        >>> [length_limit(correlation) for correlation in (-0.5, 0.0, 0.5, 1.0)]
        [1.0, 1.0, 2.0, inf]
    """
    if correlation >= 1:
        return math.inf
    return max(1.0, 1 / (1 - correlation))


def flatten_update(
    fragment: Fragment, delta: Tensor, gain: float, pool: Executor | None = None, *, previous: Samples = ()
) -> Samples:
    """Flatten a merged outer gradient in place, according to each tensor's merge method.

    Args:
        fragment: The fragment's layout.
        delta: The merged outer gradient: f32 or f64, [fragment.length].
        gain: The level to which the singular values of each hidden matrix are raised, relative to their RMS.
        pool: Threads that may share the work.
        previous: What this function returned for the fragment's previous merge. Without it, no length is limited.

    Returns:
        The samples of this update, taken before it was flattened.
    """
    matrices: list[Tensor] = []
    for span in fragment.spans:
        update = delta[span.offset : span.stop].view(span.shape)
        method = span.tensor.merge
        if method == "lora":
            update.mul_(max(1.0, gain) ** LORA_EXPONENT)
        elif method == "hidden":
            matrices.append(update.flatten(1))
        elif method == "experts":
            matrices += update.unbind()

    samples = tuple(_sample(matrix) for matrix in matrices)

    def flatten_matrices(first: int, last: int) -> None:
        for index in range(first, last):
            matrix = matrices[index]
            limit = length_limit(float(samples[index] @ previous[index])) if previous else math.inf
            _flatten(matrix if matrix.shape[0] <= matrix.shape[1] else matrix.T, gain, limit)

    run_tasks(flatten_matrices, range(len(matrices) + 1), pool)
    return samples


def _sample(matrix: Tensor) -> Tensor:
    """Return a fixed selection of a matrix's elements as a unit vector, or zeros: f32, [up to SAMPLE_SIZE]."""
    elements = matrix.take(_sample_indices(matrix.numel())).double()
    return normalize(elements, dim=0, eps=torch.finfo(torch.float64).tiny).float()


@lru_cache(maxsize=32)
def _sample_indices(count: int) -> Tensor:
    """Return fixed indices into `count` elements. They are random, since a stride might select only a few columns."""
    if count <= SAMPLE_SIZE:
        return torch.arange(count, dtype=torch.int64, device="cpu")
    generator = torch.Generator().manual_seed(0)
    return torch.randint(count, (SAMPLE_SIZE,), generator=generator, dtype=torch.int64, device="cpu")


def _flatten(update: Tensor, gain: float, limit: float) -> None:
    """Raise the singular values of `update`, [rows, columns] with rows <= columns, to `gain` times their RMS.

    A randomized range finder (Halko et al., arXiv 0909.4061, section 4) gives the `RANK` leading directions. The
    remainder is scaled as a whole, so that the RMS of its singular values reaches the same level. If that multiplies
    the norm by more than `limit`, the result is scaled down.
    """
    largest = max(-float(update.amin()), float(update.amax()))
    if not torch.finfo(torch.float32).tiny < largest < math.inf:  # the outer step reports values that are not finite
        return
    matrix = (update / largest).float()  # so that the squares neither overflow nor underflow
    rows, columns = matrix.shape
    mean_square = _mean_square(matrix)

    probes = _probes(rows)
    sketch = matrix @ (matrix.T @ probes) / mean_square
    if _spread(sketch, probes, columns) < FLAT_SPREAD:
        return
    basis = torch.linalg.qr(sketch).Q
    leading = basis.T @ matrix
    try:
        # In f32, this can return NaN for a matrix with only a few nonzero rows.
        squares, vectors = torch.linalg.eigh((leading @ leading.T / mean_square).double())
    except torch.linalg.LinAlgError:  # type: ignore[attr-defined]
        return  # LAPACK may not converge if many eigenvalues are equal. RDA's result is still valid.

    remainder_factor = _remainder_factor(squares, rows, gain)
    # Scaling the whole matrix and then correcting its leading directions avoids forming the remainder.
    correction = basis @ ((vectors * (_factors(squares, gain) - remainder_factor)) @ vectors.T).float()
    matrix.addmm_(correction, leading, beta=remainder_factor)
    growth = math.sqrt(_mean_square(matrix) / mean_square)
    torch.mul(matrix, largest * min(1.0, limit / growth), out=update)


def _mean_square(matrix: Tensor) -> Tensor:
    """Return the mean squared singular value of `matrix`, [rows, columns] with rows <= columns."""
    # A single f32 norm of millions of elements is not accurate enough to subtract the leading directions from.
    contiguous_dim = 1 if matrix.is_contiguous() else 0
    norms: Tensor = torch.linalg.vector_norm(matrix, dim=contiguous_dim)
    return norms.square().sum() / len(matrix)


def _factors(squares: Tensor, gain: float) -> Tensor:
    """Return the factors that raise singular values to `gain`, from their squares. Both are in units of the RMS."""
    # Larger singular values keep their lead. On an easy task, a few directions carry all of the progress: lowering them
    # to the common level made the loss of examples/quickstart.py five times as high.
    return (gain / (squares.clamp_min(0) + RIDGE).sqrt()).clamp_min(1)


def _remainder_factor(squares: Tensor, rows: int, gain: float) -> float:
    """Return the common factor of all but the leading directions, whose squared singular values `squares` ascend."""
    if rows == len(squares):
        return 1.0
    to_level = _factors((rows - squares.sum()) / (rows - len(squares)), gain)
    # An update of rank 128, as from GaLore, leaves stiff directions in the remainder. Their size is estimated by the
    # last leading one, which the factor may raise only to the largest singular value of the result. The estimate is
    # too low if their singular values fall slowly, so this limits their growth without preventing it.
    to_largest = _factors(squares[0], max(gain, math.sqrt(squares[-1])))
    return min(float(to_level), float(to_largest))


@lru_cache(maxsize=32)
def _probes(rows: int) -> Tensor:
    """Return fixed random orthonormal vectors: f32, [rows, min(rows, RANK)]."""
    generator = torch.Generator().manual_seed(0)
    noise = torch.randn(rows, min(rows, RANK), generator=generator, dtype=torch.float32, device="cpu")
    probes: Tensor = torch.linalg.qr(noise).Q
    return probes


def _spread(sketch: Tensor, probes: Tensor, columns: int) -> float:
    """Estimate how unequal the singular values of a matrix are: 0 if they are equal, and about 1 for noise.

    `sketch` is the Gram matrix times `probes`, divided by its mean eigenvalue. The mean squared distance between the
    two is Hutchinson's estimate of the eigenvalues' relative variance. For independent elements, that variance is
    rows / columns (the Marchenko-Pastur law), which is the unit of the result.
    """
    rows, count = probes.shape
    relative_variance = float((sketch - probes).square().sum()) / count
    return relative_variance * columns / rows
