"""Identifies what a learner computes on, so that a run can tell separate machines from processes that share one."""

from __future__ import annotations

import hashlib
import os
import socket
from pathlib import Path
from typing import Annotated

from msgspec import Meta

from .schema import DigestPrefix, Record

CORE_BITS = 48
"""Width of the bit mask of CPU cores. Higher cores wrap around: separate ones may look shared, never the reverse."""
ALL_CORES = 2**CORE_BITS - 1


class Hardware(Record, frozen=True):
    """The CPU cores or the accelerator that a learner computes on. Its IDs are hashes, which are only compared."""

    machine: DigestPrefix = ""
    accelerator: DigestPrefix = ""
    """Hash of the accelerator's ID; empty for the CPU."""
    cores: Annotated[int, Meta(ge=1, le=ALL_CORES)] = ALL_CORES
    """Bit mask of the cores that a learner on the CPU may use."""

    def overlaps(self, other: Hardware) -> bool:
        """Return whether both use the same accelerator or share a CPU core, and would slow each other down."""
        is_same_device = (self.machine, self.accelerator) == (other.machine, other.accelerator)
        return is_same_device and bool(self.cores & other.cores)


def local_hardware(accelerator: str) -> Hardware:
    """Return the hardware of this process. `accelerator` is the ID of its device, or '' for the CPU."""
    try:  # containers on one machine have different host names, but the same boot ID
        machine = _hash(Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii"))
    except OSError:
        machine = _hash(socket.gethostname())
    if accelerator:
        return Hardware(machine, _hash(accelerator))
    cores = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else range(CORE_BITS)
    return Hardware(machine, cores=sum({1 << (core % CORE_BITS) for core in cores}))


def _hash(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:16]
