"""Gives the devices of device.cpp to every Python process that has this folder on its path. See launch.py."""

from __future__ import annotations

import ctypes
import os
import sys
from functools import wraps
from importlib.machinery import ModuleSpec, PathFinder
from types import SimpleNamespace
from typing import Any

DEVICES, NAME = 2, "simulated GPU"


def install(torch: Any, library: ctypes.CDLL) -> None:
    """Point `torch.cuda`, whose bindings are missing in a CPU build, at the generic accelerator interface."""
    cuda, accelerator = torch.cuda, torch.accelerator
    cuda._initialized = True
    cuda.default_generators = tuple(torch.Generator() for _ in range(DEVICES))
    cuda.Event = type("Event", (), {"__new__": lambda *_, **__: torch.Event("cuda")})
    cuda.Stream = type("Stream", (), {"__new__": lambda _, device="cuda", **__: torch.Stream(device)})
    cuda.stream = lambda stream: stream
    cuda.current_stream, cuda.synchronize = accelerator.current_stream, accelerator.synchronize
    cuda.set_device, cuda.current_device = accelerator.set_device_index, accelerator.current_device_index
    torch._C._cuda_getDevice = accelerator.current_device_index
    cuda._exchange_device = torch._C._accelerator_exchangeDevice
    cuda._maybe_exchange_device = torch._C._accelerator_maybeExchangeDevice
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")  # `diloco up` gives each copy of a script its own
    cuda.device_count = lambda: len(visible.split(",")) if visible else DEVICES
    cuda.is_available = cuda.is_bf16_supported = lambda *_, **__: True
    cuda.empty_cache = cuda.is_current_stream_capturing = lambda: False
    cuda.get_device_name = lambda *_: NAME
    sizes = {"total_memory": 16 * 2**30, "memory_clock_rate": 10**6, "memory_bus_width": 256}
    cuda.get_device_properties = lambda *_: SimpleNamespace(name=NAME, major=8, minor=0, **sizes)

    init_process_group = torch.distributed.init_process_group
    torch.distributed.init_process_group = lambda *_, **options: init_process_group(**options | {"backend": "gloo"})
    torch.distributed.Logger.set_runtime_stats_and_log = lambda _: None  # DDP's timer needs real CUDA events

    def load_storage(storage: Any, location: str) -> Any:
        if not location.startswith("cuda"):
            return None
        return torch.empty(0, dtype=torch.uint8).set_(storage).to(location).untyped_storage()

    torch.serialization.register_package(0, lambda _: None, load_storage)

    def clone_storage(storage: Any) -> Any:
        return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).clone().untyped_storage()

    torch.UntypedStorage.clone = clone_storage  # for copy.deepcopy

    add_cuda_only_kernels(torch)

    # FSDP2 frees gathered parameters by resizing their storage. They stay allocated here.
    resize = torch._C.StorageBase.resize_
    torch.UntypedStorage.resize_ = lambda storage, size: storage if storage.is_cuda else resize(storage, size)

    if os.environ.get("SIMULATED_GPU") == "mps":
        for switch in ("lacks_float64", "lacks_pinned_memory"):
            ctypes.c_int.in_dll(library, switch).value = 1
        torch.Tensor.pin_memory = lambda tensor, *_: tensor  # on MPS, a DataLoader ignores pin_memory=True


def add_cuda_only_kernels(torch: Any) -> None:
    """Emulate the variants that transformers and TRL use on CUDA, and that have no CPU kernel to fall back on."""
    histc = torch.histc
    torch.histc = lambda values, *more, **options: histc(values.float(), *more, **options).to(values.dtype)

    def with_out_dtype(product: Any) -> Any:
        @wraps(product)
        def call(*matrices: Any, out_dtype: Any = None, **options: Any) -> Any:
            return product(*(each.to(out_dtype or each.dtype) for each in matrices), **options)

        return call

    torch.mm, torch.addmm = with_out_dtype(torch.mm), with_out_dtype(torch.addmm)


class TorchFinder:
    """Loads the simulator when torch is imported, so that processes without torch stay without it."""

    def find_spec(self, name: str, path: Any, *_: object) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name == "torch" else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def load(module: Any) -> None:
            library = ctypes.CDLL(os.environ["SIMULATED_GPU_LIBRARY"])  # first: torch looks for a backend only once
            execute(module)
            install(module, library)

        spec.loader.exec_module = load  # type: ignore[method-assign]
        return spec


sys.meta_path.insert(0, TorchFinder())
