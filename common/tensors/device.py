"""Everything that depends on the kind of device. No other module uses a backend's own interface, such as torch.cuda.

There are two paths. On CUDA, ROCm and XPU, copies between the host and the device are asynchronous: they go through
pinned memory on a stream of their own, and events say when they are done. Everywhere else, which means CPUs and Apple's
MPS, they are ordinary blocking copies, and there are no events to wait for.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache

import torch
from torch import Tensor

from ..errors import SettingError, Unavailable

CPU = torch.device("cpu")
SUPPORTED = ("cpu", "cuda", "mps", "xpu")
"""The supported device types. PyTorch calls AMD's GPUs `cuda` too."""

Events = tuple[torch.Event, ...]


# --- choosing a device -----------------------------------------------------------------------------------------------
def device_count(kind: str) -> int:
    """Return the number of visible devices of a type, such as "cuda", without initializing them."""
    return int(torch.get_device_module(kind).device_count())


def select_device(name: str, option: str = "--device") -> torch.device:
    """Resolve the value of `option`, check that the device can compute, and make it this thread's current one.

    Args:
        name: A PyTorch device, or `auto` for this machine's accelerator if it has one and the CPU otherwise. `auto:N`
            is accelerator N modulo their number.
        option: The option that errors name.

    Raises:
        SettingError: The name is unknown, or the backend is not supported.
        Unavailable: The device is missing, or the installed PyTorch has no kernels for it.
    """
    try:
        device = _automatic(int(found[1] or 0)) if (found := re.fullmatch(r"auto(?::(\d+))?", name)) else None
        device = device or torch.device(name)
    except RuntimeError as error:
        choices = ", ".join(("auto", *SUPPORTED))
        raise SettingError(f"{option} {name} is unknown; choose {choices}, or cuda:N (N counts from 0)") from error
    check_supported(device, f"{option} {name}")
    try:
        # Allocating works even without kernels for the card, so compute something.
        torch.ones(1, dtype=torch.float32, device=device).add(1).item()
        make_current(device)
    except (RuntimeError, AssertionError, NotImplementedError) as error:
        raise Unavailable(
            f"{option} {name} cannot be used here: {str(error).splitlines()[0]}; check that the device exists and that "
            f"PyTorch {torch.__version__} was built for it (see pytorch.org/get-started), or pass {option} cpu"
        ) from error
    return device


def _automatic(number: int) -> torch.device:
    accelerator = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    if accelerator is None or accelerator.type not in SUPPORTED:
        return CPU
    return torch.device(accelerator.type, number % torch.accelerator.device_count())


def make_current(device: torch.device) -> None:
    """Make `device` this thread's current one. Otherwise streams and events also open a context on GPU 0."""
    if device.index is not None and is_asynchronous(device):
        torch.accelerator.set_device_index(device.index)


def check_supported(device: torch.device, what: str) -> None:
    """Raise SettingError, starting with `what`, if the device's backend is not supported."""
    if device.type not in SUPPORTED:
        raise SettingError(f"{what} uses the backend {device.type}, which is not supported; use {', '.join(SUPPORTED)}")


def device_name(device: torch.device) -> str:
    """Return the device's product name if its backend reports one, and otherwise its PyTorch name."""
    name_of = getattr(torch.get_device_module(device), "get_device_name", str)
    return str(name_of(device))


def accelerator_id(device: torch.device) -> str:
    """Return an accelerator's UUID, or its type if the backend reports none. Returns '' for the CPU.

    The index would not identify it, because every process may see its own GPU as number 0.
    """
    if device.type == "cpu":
        return ""
    properties_of = getattr(torch.get_device_module(device), "get_device_properties", str)
    return str(getattr(properties_of(device), "uuid", device.type))


def describe_backend() -> dict[str, str]:
    """Return the GPU toolkits that PyTorch was built with, and the accelerators that it finds."""
    toolkits = {"CUDA": torch.version.cuda, "ROCm": torch.version.hip, "XPU": getattr(torch.version, "xpu", None)}
    first = _automatic(0)
    accelerators = "none" if first == CPU else f"{device_count(first.type)} x {first.type}"
    return {name: version for name, version in toolkits.items() if version} | {"accelerators": accelerators}


def get_rng_state(device: torch.device) -> Tensor | None:
    """Return the state of an accelerator's default generator, or None for the CPU."""
    return None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)


def set_rng_state(state: Tensor | None, device: torch.device) -> None:
    """Restore the result of `get_rng_state`, unless it comes from a different kind of device."""
    current = get_rng_state(device)
    if state is not None and current is not None and state.shape == current.shape:
        torch.get_device_module(device).set_rng_state(state.cpu(), device)


# --- streams and events ----------------------------------------------------------------------------------------------
@cache
def is_asynchronous(device: torch.device) -> bool:
    """Return whether copies to and from the device can be asynchronous, using streams, events and pinned memory."""
    if device.type not in ("cuda", "xpu"):
        return False
    try:
        torch.empty(1, dtype=torch.float32, device=CPU, pin_memory=True)
    except RuntimeError:
        return False
    return True


def record_events(devices: Iterable[torch.device]) -> Events:
    """Record an event on each asynchronous device, after all the work that this thread has queued there."""
    return tuple(torch.accelerator.current_stream(each).record_event() for each in devices if is_asynchronous(each))


def is_done(events: Events) -> bool:
    """Return whether the devices have reached the events, without blocking."""
    return all(event.query() for event in events)


def wait_for(events: Events) -> None:
    """Block until the devices have reached the events. Other Python threads keep running."""
    for event in events:
        event.synchronize()


def synchronize(devices: Iterable[torch.device]) -> None:
    """Block until the work that this thread has queued on the devices is done."""
    for device in devices:
        if is_asynchronous(device):
            wait_for(record_events([device]))
        elif device.type != "cpu":
            torch.get_device_module(device).synchronize()


@contextmanager
def _use_stream(stream: torch.Stream) -> Iterator[None]:
    """Make `stream` the current one inside the block, like `with stream`, which PyTorch 2.6 lacks."""
    replaced = torch.accelerator.current_stream(stream.device)
    current = torch.accelerator.current_stream()
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(replaced)
        torch.accelerator.set_stream(current)  # set_stream() also selects the stream's device


def mark_in_use(tensor: Tensor) -> None:
    """Keep the allocator from reusing a tensor of another stream before the current stream has read it."""
    if is_asynchronous(tensor.device):
        tensor.record_stream(torch.accelerator.current_stream(tensor.device))


class HostThrottle:
    """Blocks the training thread so that it runs at most a fraction of a step ahead of its accelerators.

    A loop that never reads a result can launch many steps before the device has finished one. A capture would wait
    behind all of them, and the merged fragment would overwrite all those launched in the meantime. Even a lead of one
    step loses a tenth of the work at H = 24. With no lead at all, the device would idle after every step while the host
    exchanges fragments and launches the next one.

    So the host waits for the previous step, and then for most of the latest one. It finds out how long that is as TCP
    finds a link's rate: it waits a little longer each time, and backs off when the device has finished first. The time
    between two steps on the host is then the device's step time.

    For example, with steps of 100 ms and a share of 0.9: the device finishes step 7 at 700 ms, the host returns at
    790 ms, and has 10 ms to exchange fragments and start launching step 9 before the device finishes step 8. The next
    wait takes 92 ms. Once the device finishes during a wait, the share drops by 0.25 and starts to grow again.
    """

    GROWTH = 0.02
    BACKOFF = 0.25
    """The host waits for a share of the device's step time. That share rises by GROWTH per step, and falls by BACKOFF
    when the device has finished first and was left idle (1 step in 13)."""
    POLL_SECONDS = 0.0005

    def __init__(self, devices: Iterable[torch.device]) -> None:
        self._devices = [device for device in devices if device.type != "cpu"]
        self._latest: Events = ()
        self._began_at = time.monotonic()
        """When the step before the latest one was known to be finished."""
        self._share = 1 - self.BACKOFF

    def wait(self) -> None:
        """Block until the devices have nearly finished the latest step. Call it after launching each step."""
        if not all(map(is_asynchronous, self._devices)):  # without events, the only choice is to wait for everything
            synchronize(self._devices)
        elif self._devices:
            previous, self._latest = self._latest, record_events(self._devices)
            wait_for(previous)
            now = time.monotonic()
            step_seconds = now - self._began_at
            self._began_at = now
            if not is_done(self._latest):  # otherwise the host is the bottleneck, and has no lead
                self._wait_for_latest(until=now + self._share * step_seconds)

    def _wait_for_latest(self, until: float) -> None:
        while (remaining := until - time.monotonic()) > 0:
            time.sleep(min(remaining, self.POLL_SECONDS))
            if is_done(self._latest):
                self._share = max(0.0, self._share - self.BACKOFF)
                return
        self._share = min(1.0, self._share + self.GROWTH)


# --- copies between the host and a device ----------------------------------------------------------------------------
@cache
def _copy_stream(device: torch.device) -> torch.Stream:
    return torch.Stream(device)


def download(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> Events:
    """Copy tensors to the host, as they are after the work queued so far. Later steps do not wait for the transfer.

    Args:
        targets: Host tensors with the shapes of `sources`. They must be pinned if a source's device is asynchronous.
        sources: Tensors on any devices. Each needs a temporary copy on its device until it has been transferred.

    Returns:
        The events to wait for before reading `targets`.
    """
    events: list[torch.Event] = []
    for device, indices in _by_device(sources).items():
        if not is_asynchronous(device):
            for index in indices:
                targets[index].copy_(sources[index].cpu())  # MPS can garble a copy that also converts the dtype
            continue
        # The next step overwrites the sources. A copy within the device is far faster than the transfer.
        snapshots = {index: sources[index].clone() for index in indices}
        stream = _copy_stream(device)
        stream.wait_stream(torch.accelerator.current_stream(device))
        with _use_stream(stream):
            for index, snapshot in snapshots.items():
                targets[index].copy_(snapshot, non_blocking=True)
                mark_in_use(snapshot)
        events.append(stream.record_event())
    return tuple(events)


def upload(sources: Sequence[Tensor], like: Sequence[Tensor]) -> tuple[list[Tensor], Events]:
    """Copy host tensors to the devices of `like`. The transfer overlaps the work that is already queued there.

    Returns:
        The copies, which work queued from now on can read, and the events after which `sources` may be overwritten.
    """
    copies = list(sources)
    events: list[torch.Event] = []
    for device, indices in _by_device(like).items():
        if not is_asynchronous(device):
            for index in indices:
                copies[index] = sources[index].to(device)
            continue
        stream = _copy_stream(device)
        with _use_stream(stream):
            for index in indices:
                copies[index] = sources[index].to(device, non_blocking=True)
        events.append(stream.record_event())
        torch.accelerator.current_stream(device).wait_event(events[-1])
        for index in indices:
            mark_in_use(copies[index])
    return copies, tuple(events)


def _by_device(tensors: Sequence[Tensor]) -> dict[torch.device, list[int]]:
    groups: dict[torch.device, list[int]] = {}
    for index, tensor in enumerate(tensors):
        groups.setdefault(tensor.device, []).append(index)
    return groups
