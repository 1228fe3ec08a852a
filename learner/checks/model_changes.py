"""Model check: compares the structure of the model with that at the join.

A run's layout is fixed at join. A parameter that is added, replaced, tied or unfrozen mid-run is in no fragment:
only this learner would train it, and no checkpoint would contain it, although every hash agrees.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Any

from torch import Tensor, nn

from ...common.errors import SettingError
from ..model.tensors import TensorEntry, named_tensors

_form = attrgetter("shape", "dtype")


class ModelCheck:
    """Detects changes of one model's structure.

    The common case is a fast comparison by identity; only after a difference are tensors compared by name. Buffers may
    be replaced by others of the same shape, and trained parameters may be frozen and unfrozen.
    """

    def __init__(self, model: nn.Module, entries: Iterable[TensorEntry]) -> None:
        entries = list(entries)
        frozen = {id(tensor) for entry in entries if entry.kind == "frozen" for tensor in entry.objects}
        self._model = model
        self._named = _by_name(model)
        self._frozen_names = {name for name, (tensor, _) in self._named.items() if id(tensor) in frozen}
        self._forms = {name: _form(tensor) for name, (tensor, _) in self._named.items()}
        self._views = [
            (entry.name, entry.objects[0], other)
            for entry in entries
            for other in entry.objects[1:]
            if entry.kind not in ("buffer", "averaged") and other.numel()
        ]
        self._remember()

    def allow_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Accept that these parameters require gradients, even if the run treats them as frozen."""
        allowed = set(parameters)
        self._frozen_names = {name for name in self._frozen_names if self._named[name][0] not in allowed}

    def check(self) -> None:
        """Raise a SettingError that names the change, if the model's structure has changed."""
        if self._state() != self._remembered:
            self.compare()

    # --- by identity -------------------------------------------------------------------------------------------------
    def _remember(self) -> None:
        self._modules = list(self._model.modules())
        parameters = [m._parameters for m in self._modules]  # noqa: SLF001 - torch has no public way to ask
        self._owners: list[dict[str, Any]] = [*parameters, *(m._modules for m in self._modules)]  # noqa: SLF001
        self._buffers: list[dict[str, Any]] = [m._buffers for m in self._modules]  # noqa: SLF001
        frozen = {id(self._named[name][0]) for name in self._frozen_names}
        self._parameters = [
            (tensor, id(tensor) in frozen) for place in parameters for tensor in place.values() if tensor is not None
        ]
        self._remembered = self._state()

    def _state(self) -> list[Any]:
        """Return what the fast check compares: names, shapes, dtypes, object ids, requires_grad of frozen parameters,
        and whether tied parameters share memory. The ids stay unique because this object keeps their tensors and
        modules alive.
        """
        return [
            *(key for place in (*self._owners, *self._buffers) if place for key in place),
            *(id(value) for place in self._owners if place for value in place.values()),
            *(value if value is None else _form(value) for place in self._buffers for value in place.values()),
            *(_form(tensor) for tensor, _ in self._parameters),
            *(tensor.requires_grad for tensor, is_frozen in self._parameters if is_frozen),
            *(one.data_ptr() == other.data_ptr() for _, one, other in self._views),
        ]

    # --- by name -----------------------------------------------------------------------------------------------------
    def compare(self) -> None:
        """Compare all tensors by name. Raise SettingError if one has changed; otherwise remember the new state."""
        found = next(self._changes(), None)
        if found is not None:
            raise SettingError(f"{found} after join(), but the run uses the model as it was at join(); {_REMEDY}")
        self._remember()

    def _changes(self) -> Iterator[str]:
        now = _by_name(self._model)
        for name in now:
            if name not in self._named:
                yield f"{name} was added to the model"
        for name, (tensor, buffer) in self._named.items():
            if name not in now:
                yield f"{name} was removed from the model"
                continue
            other, is_buffer = now[name]
            if is_buffer != buffer or (not buffer and other is not tensor):
                yield f"{name} was replaced by another tensor (or tied to one, or untied)"
            elif (form := _form(other)) != self._forms[name]:
                yield f"{name} changed from {_words(self._forms[name])} to {_words(form)}"
            elif name in self._frozen_names and other.requires_grad:
                yield f"{name}, frozen in this run, was given requires_grad=True"
        for name, one, other in self._views:
            if one.data_ptr() != other.data_ptr():
                yield f"{name} stopped sharing its memory with the parameter tied to it"


_REMEDY = "make the change before join(), or close the session and join a separate run with the changed model"


def _by_name(model: nn.Module) -> dict[str, tuple[Tensor, bool]]:
    """Return each of the model's tensors by name, with whether it is a buffer."""
    return {named.name: (named.tensor, named.kind == "buffer") for named in named_tensors(model)}


def _words(form: Any) -> str:
    shape, dtype = form
    return f"{list(shape)} {str(dtype).removeprefix('torch.')}"
