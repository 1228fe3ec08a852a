"""Checks that the optimizers' parameter groups contain exactly the tensors that the run trains."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch

from ...common.errors import SettingError
from .tensors import TensorEntry

Optimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None


def as_list(optimizer: Optimizers) -> list[torch.optim.Optimizer]:
    """Return the optimizers as a list. Raise SettingError for an object without `param_groups`."""
    if optimizer is None:
        return []
    several = isinstance(optimizer, Iterable) and not hasattr(optimizer, "param_groups")
    found: list[Any] = list(optimizer) if several else [optimizer]  # type: ignore[arg-type]
    for each in found:
        if not hasattr(each, "param_groups"):
            raise SettingError(
                f"optimizer must be a torch optimizer, a sequence of optimizers, or None, but a {type(each).__name__} "
                "has no param_groups"
            )
    return found


def unstepped(entries: Iterable[TensorEntry], optimizers: Iterable[torch.optim.Optimizer]) -> Iterator[TensorEntry]:
    """Yield the trainable entries that none of these optimizers updates."""
    held = {id(tensor) for each in optimizers for group in each.param_groups for tensor in group["params"]}
    for entry in entries:
        if entry.kind == "trainable" and entry.tensor.numel() and all(id(s) not in held for s in entry.sources):
            yield entry


def check_groups(entries: Sequence[TensorEntry], optimizers: Sequence[torch.optim.Optimizer]) -> None:
    """Raise SettingError unless these optimizers update every trainable entry and nothing else."""
    for entry in unstepped(entries, optimizers):
        what = "its master" if entry.master is not None else "it"
        raise SettingError(
            f"{entry.name} is trainable, but no optimizer group holds {what}, so merged updates would be undone or "
            "never trained. If the optimizer was created before this layer was added or converted, create it "
            "afterwards; otherwise pass all optimizers, freeze the parameter, or pass its f32 copy in masters"
        )
    trained = TrainedTensors(entries)
    for each in optimizers:
        if (problem := trained.problem_in(each)) is not None:
            raise SettingError(problem)


class TrainedTensors:
    """The tensors that the run trains. An optimizer that updates one of them must not update other tensors."""

    def __init__(self, entries: Iterable[TensorEntry]) -> None:
        self._entry_of: dict[int, TensorEntry] = {}
        """Entries by the id of each parameter and buffer. They keep the tensors alive, so the ids stay unique."""
        self._trained: set[int] = set()
        """Ids of the tensors that an optimizer steps: parameters, or their masters."""
        self._frozen: set[int] = set()
        for entry in entries:
            self._entry_of.update((id(tensor), entry) for tensor in entry.objects)
            if entry.kind == "trainable":
                self._trained.update(id(source) for source in entry.sources)
            elif entry.kind == "frozen":
                self._frozen.update(id(tensor) for tensor in entry.objects)

    def any_in(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether the optimizer updates at least one trained tensor, or one that the run treats as frozen."""
        held = (tensor for group in optimizer.param_groups for tensor in group["params"])
        return any(id(each) in self._trained or (id(each) in self._frozen and each.requires_grad) for each in held)

    def problem_in(self, optimizer: torch.optim.Optimizer) -> str | None:
        """Return an error message if the optimizer would update a tensor that the run does not train, or None."""
        for number, group in enumerate(optimizer.param_groups):
            for place, tensor in enumerate(group["params"]):
                if id(tensor) in self._trained or not tensor.numel():
                    continue
                where = f"group {number} of {type(optimizer).__name__}"
                entry = self._entry_of.get(id(tensor))
                if entry is None:
                    names = group.get("param_names") or ()
                    what = names[place] if place < len(names) else f"a tensor of shape {list(tensor.shape)}"
                    return (
                        f"{where} holds {what}, which is not part of the model that joined, so it would be neither "
                        "merged nor saved. Join with a module that also contains it (such as an nn.ModuleList of "
                        "both), and name it in TensorOptions(local=...) if each learner should keep its own"
                    )
                if entry.master is not None:
                    return f"{where} holds {entry.name} itself, but the parameter has a master; pass only the master"
                if tensor.requires_grad:
                    return f"{where} would train {entry.name}, which is {_UNTRAINED[entry.kind]}"
        return None


_UNTRAINED = {
    "buffer": "a buffer, and the run does not train buffers; make it a parameter before join()",
    "averaged": "a buffer, and the run averages buffers but does not train them; make it a parameter before join()",
    "frozen": "frozen in this run, so its updates would be neither merged nor saved; to unfreeze it later, join with "
    "requires_grad=True and freeze it after join()",
}
