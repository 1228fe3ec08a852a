"""Reads the cross entropies of a loss from its autograd graph, to tell whether the loss depends on the batch size.

This relies on private attributes of autograd's nodes, and cannot see into compiled functions.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

MEAN_REDUCTION = 1
"""The number by which autograd stores `reduction="mean"`."""
MIN_WEIGHT_RATIO = 1.5
"""Class weights that differ by less hardly change with the batch, so keeping it whole would cost more than it saves."""
_patching = threading.Lock()


class CrossEntropy(NamedTuple):
    """One cross entropy in a loss."""

    rows: int
    classes: int
    targets: int = 0
    """A hash of the target classes, or 0 if they are unknown, as in a loss built from a log-softmax."""
    is_weighted_mean: bool = False
    """Whether it is divided by the sum of its targets' class weights, which varies more in a smaller batch."""


def cross_entropies(outputs: Tensor | Sequence[Tensor]) -> list[CrossEntropy]:
    """Return the cross entropies from which `outputs` were computed. Waits for their device."""
    nodes = list(_nodes(outputs))
    losses = [node for node in nodes if node.name().startswith("NllLoss")]
    found = []
    for node in losses:
        shape = _input_shape(node)
        rows, classes, *_ = shape if len(shape) > 1 else [1, *shape]
        found.append(CrossEntropy(rows, classes, _hash_targets(node), _is_weighted_mean(node)))
    inputs_of_losses = {node.next_functions[0][0] for node in losses}
    for node in nodes:
        is_handwritten = node.name().startswith(("LogSoftmax", "Logsumexp")) and node not in inputs_of_losses
        if is_handwritten and len(shape := _input_shape(node)) == 2:
            found.append(CrossEntropy(rows=shape[0], classes=shape[1]))
    return found


def is_compiled(outputs: Tensor | Sequence[Tensor]) -> bool:
    """Return whether a compiled function has returned a single number on the way to `outputs`, such as a loss."""
    compiled = (node for node in _nodes(outputs) if node.name().startswith("CompiledFunction"))
    return any(not output.shape for node in compiled for output in node._input_metadata)  # noqa: SLF001


def has_in_batch_classes(whole: CrossEntropy, divided: Sequence[CrossEntropy]) -> bool:
    """Return whether each row of a batch adds classes to a cross entropy, as with in-batch negatives.

    In question answering, the classes are the positions of the padded sequence, so a larger batch tends to have more
    of them too. But their number rarely is a linear function of the rows, and the targets depend on the data.

    Args:
        whole: The cross entropy of one of the script's own batches.
        divided: The same cross entropy in several smaller batches.
    """
    if any(loss.rows == whole.rows for loss in divided):
        return False
    slopes = {(whole.classes - loss.classes) / (whole.rows - loss.rows) for loss in divided}
    is_linear = len(slopes) == 1 and min(slopes) >= 1 and min(slopes).is_integer()
    targets_follow_rows = len({(loss.rows, loss.targets) for loss in divided}) == len({loss.rows for loss in divided})
    return is_linear and targets_follow_rows


class BackwardWatch:
    """Until close(), calls `observe(outputs)` before each backward pass that the current thread starts."""

    def __init__(self, observe: Callable[[Any], None]) -> None:
        self._thread: int | None = threading.get_ident()

        def backward(tensors: Any, *args: Any, **kwargs: Any) -> None:
            if threading.get_ident() == self._thread:
                observe(tensors)
            self._original(tensors, *args, **kwargs)

        wrapper: Any = backward
        if "torch._dynamo" in sys.modules:  # a compiled step would trace this function; importing that takes seconds
            wrapper = torch.compiler.disable(backward)  # type: ignore[no-untyped-call]
        wrapper.watch = self
        with _patching:
            self._original = torch.autograd.backward
            torch.autograd.backward = wrapper

    def close(self) -> None:
        """Restore torch's function. If another watch has wrapped it since, that one restores it when it closes."""
        self._thread = None
        with _patching:
            while (watch := getattr(torch.autograd.backward, "watch", None)) and watch._thread is None:  # noqa: SLF001
                torch.autograd.backward = watch._original  # noqa: SLF001


def _nodes(outputs: Tensor | Sequence[Tensor]) -> Iterator[Any]:
    seen = set()
    unvisited: list[Any] = [output.grad_fn for output in ([outputs] if isinstance(outputs, Tensor) else outputs)]
    while unvisited:
        node = unvisited.pop()
        if node is not None and node not in seen:
            seen.add(node)
            unvisited += [source for source, _ in node.next_functions]
            yield node


def _input_shape(node: Any) -> list[int]:
    source, index = node.next_functions[0]
    return list(source._input_metadata[index].shape)  # noqa: SLF001


def _hash_targets(node: Any) -> int:
    targets = getattr(node._raw_saved_target, "data", None)  # noqa: SLF001
    return hash(targets.cpu().numpy().tobytes()) if isinstance(targets, Tensor) else 0


def _is_weighted_mean(node: Any) -> bool:
    if node._saved_reduction != MEAN_REDUCTION:  # noqa: SLF001
        return False
    # Hooks that offload saved tensors may allow only one unpacking, so the raw value is safer. Torch 2.6 lacks it.
    raw = node._raw_saved_weight  # noqa: SLF001
    weights = raw.data if hasattr(raw, "data") else node._saved_weight  # noqa: SLF001
    if not isinstance(weights, Tensor):
        return weights is not None  # a hook has packed them
    used = set(weights.tolist()) - {0}  # a weight of 0 only masks a class, as `ignore_index` does
    return bool(used) and max(used) >= MIN_WEIGHT_RATIO * min(used)
