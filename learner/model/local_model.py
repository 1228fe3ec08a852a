"""A learner's local model, whose tensors are captured and written in place, one fragment at a time."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, wraps
from pathlib import Path
from typing import ParamSpec, TypeVar

import torch
from torch import Tensor, distributed, nn

from ...common.errors import Malformed
from ...common.files import replacing
from ...common.tensors.device import (
    CPU,
    Events,
    download,
    is_asynchronous,
    synchronize,
    upload,
    wait_for,
)
from ...common.tensors.digests import base_digest
from ...common.tensors.flat_vectors import bytes_of, copy_all, new_vector, rows_of, views
from ...common.tensors.fragments import MERGED_KINDS, Fragment, Plan
from ...common.tensors.static_tensor_format import static_tensors
from ...common.tensors.tensor_chunks import tensor_chunks
from .layout import inventory
from .shards import gathered
from .temporary_copy import temporary_copies
from .tensors import TensorEntry, own_part, reshard_modules

P = ParamSpec("P")
R = TypeVar("R")

STAGING_BUFFERS = 2
"""Number of pinned buffers for copies to the device. With two, one is filled while the device reads the other."""


def outside_inference_mode(function: Callable[P, R]) -> Callable[P, R]:
    """Run the decorated function outside torch.inference_mode(), even if the training script calls it inside.

    Tensors created in inference mode cannot be written outside it, for example by the network thread.
    """

    @wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> R:
        if not torch.is_inference_mode_enabled():  # entering a mode takes 30 us
            return function(*args, **kwargs)
        with torch.inference_mode(mode=False), torch.no_grad():
            return function(*args, **kwargs)

    return run


def _same_values(own: Tensor, other: Tensor) -> bool:
    return torch.equal(own, other) if own.dtype == other.dtype else base_digest(own).matches(base_digest(other))


class LocalModel:
    """Reads and writes the tensors of one model, addressed by the fragments of `plan`.

    Only the training thread writes the model. The network thread reads it only while the training thread blocks in
    join() or close(). With master weights (f32 tensors that the optimizer updates in place of bf16 parameters),
    fragments consist of the masters; the parameters are updated when a fragment is adopted.
    """

    def __init__(
        self,
        model: nn.Module,
        plan: Plan,
        masters: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.model = model
        self.plan = plan
        self.all_entries = inventory(model, masters=masters)
        """Trained and static tensors, in the model's order."""
        self._entries = {entry.name: entry for entry in self.all_entries}
        averaged = {spec.name for spec in plan.layout.averaged}
        shared = {spec.name for spec in plan.layout.tensors}
        for entry in self.all_entries:  # the plan also reflects the TensorOptions and quantized layers
            entry.is_local = entry.name not in shared
            if entry.kind in ("buffer", "averaged"):
                entry.kind = "averaged" if entry.name in averaged else "buffer"
        self._made_in_inference = any(entry.tensor.is_inference() for entry in self.all_entries)
        self._sharded = [
            (place, name, parameter)
            for place in (module._parameters for module in model.modules())  # noqa: SLF001 - there is no faster way
            for name, parameter in place.items()
            if hasattr(parameter, "device_mesh")
        ]
        """(module's parameter dict, name, parameter) of each sharded parameter, which FSDP2 swaps out in forward()."""
        self._staging: deque[tuple[Tensor, Events]] = deque()
        """Staging buffers, least recently used first, each with the events after which it can be reused."""

    def entries(self, fragment: Fragment) -> list[TensorEntry]:
        if fragment.is_averaged:
            self.find_buffers()
        return [self._entries[span.tensor.name] for span in fragment.spans]

    def sources(self, fragment: Fragment) -> list[Tensor]:
        """Return this process's tensors of a fragment, with the f32 master in place of each parameter that has one."""
        return [rows_of(s, own_part(e.source)) for s, e in zip(fragment.spans, self.entries(fragment), strict=True)]

    def find_buffers(self) -> None:
        """Look up the buffers again, because a model may replace a buffer instead of writing it in place."""
        buffers = dict(self.model.named_buffers(remove_duplicate=False))
        for entry in self.all_entries:
            if entry.kind in ("buffer", "averaged"):
                entry.tensor = buffers.get(min(entry.given_names), entry.tensor)

    @cached_property
    def devices(self) -> frozenset[torch.device]:
        """The devices that hold the tensors that are merged."""
        return frozenset(own_part(entry.source).device for entry in self.all_entries if entry.kind in MERGED_KINDS)

    @cached_property
    def is_pinned(self) -> bool:
        """Whether fragments pass through pinned memory on their way between the model and the public model."""
        return any(map(is_asynchronous, self.devices))

    # --- out of the model --------------------------------------------------------------------------------------------
    def new_buffer(self, length: int) -> Tensor:
        """Allocate an uninitialized flat f32 vector on the host."""
        if not self.is_pinned:
            return new_vector(length)
        return torch.empty(length, dtype=torch.float32, device=CPU, pin_memory=True)

    def capture(self, fragment: Fragment, out: Tensor) -> Events:
        """Copy the fragment into the flat f32 buffer `out`. The padding between tensors is not written.

        On a GPU the copy is only queued, ahead of the next inner step: wait for the returned events, in another thread,
        before reading `out`.
        """
        if self.devices != {CPU}:
            return download(views(fragment, out), self.sources(fragment))
        copy_all(views(fragment, out), self.sources(fragment))
        return ()

    def vector(self, fragment: Fragment) -> Tensor:
        """Return the fragment's values as a new flat f32 host vector with zero padding. Waits for the device."""
        out = new_vector(fragment.length).zero_()
        for view, source in zip(views(fragment, out), self.sources(fragment), strict=True):
            view.copy_(source.cpu())  # MPS can garble a copy that also converts the dtype
        return out

    # --- into the model ----------------------------------------------------------------------------------------------
    def overwrite(self, fragment: Fragment, public: Tensor) -> None:
        """Replace the fragment's local weights with `public`, as in the paper. `public` must not change afterwards."""
        self._write(fragment, self._incoming(fragment, public))

    def rebase(self, fragment: Fragment, public: Tensor, captured: Tensor) -> None:
        """Set the fragment to `public + (current - captured)`: the merged weights plus the training since upload."""
        sources = self.sources(fragment)
        news = self._incoming(fragment, public)
        olds, _ = upload(views(fragment, captured), sources)  # nothing overwrites a capture
        # Host results use the pool. glibc may fail to reuse torch's aligned blocks, and its heap then grows each time.
        host_buffers = views(fragment, new_vector(fragment.length))
        rebased = []
        for current, old, new, host_buffer in zip(sources, olds, news, host_buffers, strict=True):
            out = host_buffer if current.device == CPU else torch.empty_like(old)
            rebased.append(out.copy_(current).sub_(old).add_(new))
        self._write(fragment, rebased)

    def wait_for_writes(self) -> None:
        """Block until the device has written all earlier fragments. Call this between the fragments of a whole model.

        Transfers have their own stream. They could otherwise run ahead of the writes, and pile up on the device.
        """
        synchronize(self.devices)

    def _incoming(self, fragment: Fragment, public: Tensor) -> list[Tensor]:
        """Return the tensors of a public vector, each on the device of the model's tensor."""
        if self.devices == {CPU}:
            return views(fragment, public)
        if not self.is_pinned:
            return upload(views(fragment, public), self.sources(fragment))[0]
        buffer = self._staging_buffer()  # only a copy from pinned memory is asynchronous
        tensors, events = upload(views(fragment, buffer[: len(public)].copy_(public)), self.sources(fragment))
        self._staging.append((buffer, events))
        return tensors

    @outside_inference_mode
    def _staging_buffer(self) -> Tensor:
        """Return a pinned buffer that fits any fragment. Waits if the device is still reading all such buffers."""
        if len(self._staging) < STAGING_BUFFERS:
            return self.new_buffer(max(fragment.length for fragment in self.plan.fragments))
        buffer, events = self._staging.popleft()
        wait_for(events)
        return buffer

    def _write(self, fragment: Fragment, values: Sequence[Tensor]) -> None:
        entries = zip(fragment.spans, self.entries(fragment), strict=True)
        with self._writable():
            copy_all(self.sources(fragment), values)
            followers = [(span, entry) for span, entry in entries if entry.master is not None]
            if followers:
                sources = [rows_of(span, own_part(entry.source)) for span, entry in followers]
                copy_all([rows_of(span, own_part(entry.tensor)) for span, entry in followers], sources)

    def _writable(self) -> AbstractContextManager[object]:
        """Return a context in which the model is writable. Inference tensors can be written only in inference mode."""
        if any(place.get(name) is not parameter for place, name, parameter in self._sharded):
            reshard_modules(self.model.modules())
        return torch.inference_mode() if self._made_in_inference else nullcontext()

    # --- static tensors ----------------------------------------------------------------------------------------------
    def static_bytes(self) -> bytes:
        """Return frozen parameters and constant buffers, their bytes (little endian) concatenated in layout order."""
        return b"".join(map(bytes_of, self.static_tensors()))

    def static_tensors(self) -> list[Tensor]:
        """Return frozen parameters and constant buffers, in layout order."""
        self.find_buffers()
        return [own_part(self._entries[spec.name].tensor) for spec in self.plan.layout.static]

    @torch.no_grad()
    def load_static(self, content: bytes | memoryview) -> list[str]:
        """Write the static tensors into the model, and return the names that changed.

        Raises Malformed, before writing anything, if `content` has the wrong size.
        """
        if len(content) != self.plan.layout.static_bytes:
            raise Malformed("size", f"{len(content)} bytes of static values, not {self.plan.layout.static_bytes}")
        replaced = []
        for name, values in static_tensors(self.plan.layout, content):
            tensor = own_part(self._entries[name].tensor)
            if not _same_values(tensor.cpu(), values):
                replaced.append(name)
            with self._writable():
                tensor.copy_(values)
        return replaced

    # --- local tensors -----------------------------------------------------------------------------------------------
    def local_tensors(self) -> dict[str, Tensor]:
        """Return the tensors that stay at this site, or their masters, by name. They are not copied."""
        self.find_buffers()
        return {entry.name: entry.source.detach() for entry in self.all_entries if entry.is_local}

    @torch.no_grad()
    def load_local(self, tensors: Mapping[str, Tensor]) -> None:
        """Write a result of `local_tensors` into the model."""
        self.find_buffers()
        with self._writable():
            for name, values in tensors.items():
                self._entries[name].source.copy_(values)
                self._entries[name].tensor.copy_(values)

    # --- the whole model ---------------------------------------------------------------------------------------------
    @outside_inference_mode
    @torch.no_grad()
    def keep_parameters(self, *, masters: bool = False) -> list[Tensor]:
        """Return copies of the trainable parameters (or their `masters`) and averaged buffers, for `put_back`."""
        return temporary_copies(self._merged_tensors(masters))

    @outside_inference_mode
    @torch.no_grad()
    def put_back(self, kept: Sequence[Tensor], *, masters: bool = False) -> None:
        """Restore what `keep_parameters` copied, bit for bit."""
        with self._writable():
            for tensor, values in zip(self._merged_tensors(masters), kept, strict=True):
                tensor.copy_(values)

    def _merged_tensors(self, masters: bool) -> list[Tensor]:
        self.find_buffers()
        merged = (entry for entry in self.all_entries if entry.kind in MERGED_KINDS)
        return [own_part(entry.source if masters else entry.tensor) for entry in merged]

    @outside_inference_mode
    @torch.no_grad()
    def load_public(self, vectors: Sequence[Tensor], *, masters: bool = False) -> None:
        """Write all public fragments into the parameters or, with `masters`, into their f32 master weights."""
        with self._writable():
            for fragment, vector in zip(self.plan.fragments, vectors, strict=True):
                self.wait_for_writes()
                tensors = self._incoming(fragment, vector)
                for span, entry, view in zip(fragment.spans, self.entries(fragment), tensors, strict=True):
                    rows_of(span, own_part(entry.source if masters else entry.tensor)).copy_(view)

    def save(self, path: Path, metadata: Mapping[str, str], group: distributed.ProcessGroup | None = None) -> None:
        """Save all tensors except the base model as one safetensors file. Aliases of tied tensors go into the metadata.

        Master weights replace their parameters. With a `group`, all its ranks must call this method. The first one
        writes, one tensor at a time.

        Raises:
            OSError: The file cannot be written. Raised on all ranks.
        """
        self.find_buffers()
        base = {spec.name for spec in self.plan.layout.base}
        entries = [entry for entry in self.all_entries if entry.name not in base]
        forms = {entry.name: (entry.source.dtype, entry.source.shape) for entry in entries}
        tied = {name: entry.name for entry in entries for name in entry.names[1:]}
        header = {"format": "pt", **tied, **metadata}
        chunks = tensor_chunks(forms, self._gather_on_host, header)
        problem = [""]
        if group is None or group.rank() == 0:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                with replacing(path) as aside:
                    aside.touch(0o600)  # it includes the site's local tensors
                    with aside.open("wb") as file:
                        file.writelines(chunks)
            except OSError as error:
                problem = [str(error)]
        for _ in chunks:  # every rank must take part in every gather, even after a failed write
            pass
        if group is not None:  # also keeps the other ranks from exiting, upon which torchrun would kill the writer
            distributed.broadcast_object_list(problem, distributed.get_global_rank(group, 0), group)
        if problem[0]:
            raise OSError(problem[0])

    def _gather_on_host(self, name: str) -> Tensor:
        """Return a whole tensor's values as a plain host tensor, even if the model holds a tensor subclass."""
        whole = gathered(self._entries[name].source.detach())
        return torch.empty(whole.shape, dtype=whole.dtype, device="cpu").copy_(whole)
