"""Keeps weight decay out of RDA and flattening (docs/method/merge.md). This is not part of arXiv 2604.21428.

A delta is v = u + s * w: an update u, plus the share s of the weights w that weight decay has removed. RDA and
flattening would lengthen both parts, so that the run would decay its weights more than the script asks for. Instead,
the syncer merges only the updates, and then adds the mean decay.

The updates are never formed. `aggregate.merge` needs only their inner products and a weighted sum of them, and gets
both by treating w as one more delta.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ...common.tensors.codec import CODECS
from ...common.tensors.flat_vectors import views
from ...common.tensors.fragments import Fragment
from . import spill

F64 = NDArray[np.float64]

MAX_SQUARED_GROWTH = 2.0
"""A reported share is ignored if subtracting it would multiply the delta's squared norm by more than this. For a delta
that is orthogonal to the weights, such a decay would be longer than the whole delta. This bounds the effect of a false
share by the size of its delta, which clipping has checked."""
MIN_SQUARED_UPDATE = 1 / 16
"""An update counts as zero if its squared norm is below this fraction of its decay's. With zero gradients, only the
delta's rounding error remains, and RDA would give that direction the weight of a whole learner."""


class ReportedDecay(NamedTuple):
    """The weight decay that the M deltas of a merge claim to contain."""

    shares: F64
    """The share of the weights in each delta, from 0 to 1: [tensors, M]."""
    parameters: Tensor
    """The weights, in the form of the deltas: f32, [fragment.length], or an int4 payload."""


def reported_decay(
    fragment: Fragment, public: Tensor, deltas: Sequence[Tensor], decay_shares: Sequence[Sequence[float]]
) -> ReportedDecay | None:
    """Return the decay to keep out of a merge, or None if there is none.

    Args:
        fragment: The fragment's layout.
        public: Its current weights: f32, [fragment.length].
        deltas: The outer gradients, as `aggregate.merge` takes them.
        decay_shares: For each delta, one share per tensor, or none.
    """
    shares = np.zeros((len(fragment.spans), len(deltas)))
    for column, reported in enumerate(decay_shares):
        shares[:, column] = reported or 0.0
    shares[[span.uses_mean for span in fragment.spans]] = 0  # a mean lengthens nothing
    if not shares.any():
        return None
    if deltas[0].dtype != torch.uint8:
        return ReportedDecay(shares, public)
    # The int4 kernels read only payloads. Rounding the weights leaves about a tenth of the decay in the updates, as
    # noise that is far below the deltas' own rounding error.
    return ReportedDecay(shares, CODECS["int4"].encode_delta(public, spill.zeros(len(public))))


def subtract_decay(products: F64, shares: F64) -> tuple[F64, F64]:
    """Turn the inner products of the deltas into those of their updates, u_i = v_i - s_i * w.

    Args:
        products: [tensors, M + 1, M + 1]: the inner products of the deltas v_i and, last, the weights w.
        shares: [tensors, M]: the reported shares s_i.

    Returns:
        The updates' inner products, [tensors, M, M], and the shares that were accepted, with 0 in place of the others.
    """
    of_deltas = products[:, :-1, :-1]
    with_weights = products[:, :-1, -1]
    of_weights = products[:, -1:, -1]
    delta_squares = np.diagonal(of_deltas, axis1=1, axis2=2)
    update_squares = delta_squares - 2 * shares * with_weights + shares**2 * of_weights
    accepted = np.where(update_squares <= MAX_SQUARED_GROWTH * delta_squares, shares, 0.0)

    # <u_i, u_j> = <v_i, v_j> - s_i <w, v_j> - s_j <v_i, w> + s_i s_j <w, w>
    mixed = accepted[:, :, None] * with_weights[:, None, :]
    of_decays = accepted[:, :, None] * accepted[:, None, :] * of_weights[:, :, None]
    of_updates = of_deltas - mixed - mixed.transpose(0, 2, 1) + of_decays
    is_zero = (accepted > 0) & (update_squares < MIN_SQUARED_UPDATE * accepted**2 * of_weights)
    return np.where(is_zero[:, :, None] | is_zero[:, None, :], 0.0, of_updates), accepted


def add_decay(fragment: Fragment, delta: Tensor, public: Tensor, shares: Sequence[float]) -> None:
    """Add each tensor's share of the weights `public` to the merged `delta`. Both have the shape [fragment.length]."""
    for update, parameters, share in zip(views(fragment, delta), views(fragment, public), shares, strict=True):
        if share:
            update.add_(parameters, alpha=share)
