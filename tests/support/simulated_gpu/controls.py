"""Controls of the simulated device, for tests that run under launch.py."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

MODE = os.environ.get("SIMULATED_GPU")
""""cuda", "mps", or None on real hardware."""


def _library() -> ctypes.CDLL:
    return ctypes.CDLL(os.environ["SIMULATED_GPU_LIBRARY"])


def keep_busy(seconds: float) -> None:
    """Occupy the current stream like a kernel of this duration, without blocking the host."""
    _library().keep_busy(round(1000 * seconds))


def host_waits() -> int:
    """Return how often this thread has waited for a device."""
    return int(_library().host_waits())


def default_stream_bytes() -> int:
    """Return how many bytes have been copied between the host and a device on the streams that train."""
    return ctypes.c_long.in_dll(_library(), "default_stream_transfers").value


def take_peak_bytes(kind: Literal["device", "pinned"]) -> int:
    """Return the most memory of this kind that was in use since the previous call."""
    peak = ctypes.c_long.in_dll(_library(), f"peak_{kind}_bytes")
    result = peak.value
    peak.value = ctypes.c_long.in_dll(_library(), f"{kind}_bytes").value
    return result


@contextmanager
def fault(name: Literal["lacks_kernels", "is_out_of_memory"]) -> Iterator[None]:
    """Make the devices fail in this way inside the block."""
    switch = ctypes.c_int.in_dll(_library(), name)
    switch.value = 1
    try:
        yield
    finally:
        switch.value = 0
