"""Benchmark of scaling: seconds and memory of the syncer for each number of parameters N and of learners M."""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

from ..common.errors import DilocoError, SettingError
from ..common.net.sockets import Address
from ..common.process.limits import usable_memory_bytes
from ..common.tensors.fragmentation import balanced_plan
from ..common.tensors.fragments import Layout, Plan, TensorSpec
from .processes import Processes
from .result import Result
from .scripted_learners import ScriptedLearners
from .settings import ScaleBench
from .timing import cpu_seconds

FRAGMENTS = 10
LARGE = 1000
"""Million parameters from which on only the first number of learners is measured."""
WARM_UP_SLOTS = 3
"""Merges before the measured ones."""
MEASURED_SECONDS = 2.0
"""Least time of measuring; at least one synchronization of the whole model is measured."""
PATIENCE_SECONDS = 600.0
BYTES_PER_PARAMETER = 16
"""Memory that a run is expected to take on this machine, with its sockets' queues."""


def bench_scale(plan: ScaleBench, on_progress: Callable[[str], object]) -> Result:
    """Measure a real broker and syncer with scripted learners. DilocoError if one of the two ends early."""
    sizes, learners = _numbers("--sizes", plan.sizes), [int(count) for count in _numbers("--learners", plan.learners)]
    if min(learners) < 2:
        raise SettingError("--learners must be 2 or more for this benchmark")
    left_out = [size for size in sizes if size * 1e6 * BYTES_PER_PARAMETER > _free_bytes()]
    cells = [(size, M) for size, M in product(sizes, learners) if size < LARGE or learners[0] == M]
    figures = []
    for size, M in cells:
        if size not in left_out:
            on_progress(f"{size:g} million parameters, {M} learners")
            figures.append(_measure(round(size * 1e6), M))
    if plan.plot is not None:
        draw(figures, plan.plot)
    note = "Scripted learners hold no model and send the same payload each time, over real sockets to a real syncer."
    if left_out:
        names = ", ".join(f"{size:g}" for size in left_out)
        note += f" Left out, since they would not fit into this machine's free memory: {names} million parameters."
    return Result(
        bench="scale",
        title="one synchronization of a whole model, by number of parameters and learners",
        figures={"left_out_million": left_out, "rows": figures},
        columns=("million", "learners", "seconds", "syncer CPU s", "ns a parameter", "syncer GB", "bytes a parameter"),
        rows=[
            (
                f"{row['parameters'] / 1e6:g}",
                f"{row['learners']}",
                f"{row['seconds']:.3f}",
                f"{row['syncer_cpu_seconds']:.3f}",
                f"{row['syncer_cpu_seconds'] / row['parameters'] * 1e9:.1f}",
                f"{row['syncer_bytes'] / 1e9:.2f}",
                f"{row['syncer_bytes'] / row['parameters']:.1f}",
            )
            for row in figures
        ],
        note=note,
    )


def _numbers(option: str, text: str) -> list[float]:
    try:
        numbers = [float(part) for part in text.split(",")]
    except ValueError:
        numbers = [0.0]
    if not all(0 < number < math.inf for number in numbers):
        raise SettingError(f"{option} must be positive numbers separated by commas, not {text!r}")
    return numbers


def _measure(parameters: int, learners: int) -> dict[str, Any]:
    plan = plan_of(parameters)
    with Processes() as processes:
        zeros = processes.folder / "zeros.safetensors"
        write_zeros(zeros, plan.layout)
        _, port = processes.start_broker("broker", "--queue-mib", "1000000")
        syncer = processes.start_diloco(
            "syncer",
            "syncer",
            *("--broker", f"tcp://127.0.0.1:{port}"),
            "--own-model",
            *("--run", "bench"),
            *("--dir", processes.folder / "run"),
            *("--init", zeros),
            *("--steps", 10**9),
            *("--checkpoint-every", 0),
            *("--max-lead", 0),
            *("--quorum", learners),
            *("--fragments", FRAGMENTS),
            *("--sync-every", FRAGMENTS),
        )
        with ScriptedLearners(Address("127.0.0.1", port), "bench", plan, learners) as scripted:

            def run_until_slot(slot: int, seconds: float = 0.0) -> None:
                end, newest, patience = time.perf_counter() + seconds, -1, math.inf
                while scripted.newest_slot < slot or time.perf_counter() < end:
                    processes.check()
                    scripted.take_turn()
                    if scripted.newest_slot > newest:
                        newest, patience = scripted.newest_slot, time.perf_counter() + PATIENCE_SECONDS
                    if time.perf_counter() > patience:
                        raise DilocoError(f"the syncer merged nothing for {PATIENCE_SECONDS:g} s; lower --sizes")

            run_until_slot(WARM_UP_SLOTS)
            first, began, cpu = scripted.newest_slot, time.perf_counter(), cpu_seconds(syncer)
            run_until_slot(first + FRAGMENTS, MEASURED_SECONDS)
            syncs = (scripted.newest_slot - first) / FRAGMENTS
            return {
                "parameters": parameters,
                "learners": learners,
                "seconds": (time.perf_counter() - began) / syncs,
                "syncer_cpu_seconds": (cpu_seconds(syncer) - cpu) / syncs,
                "syncer_bytes": _peak_bytes(syncer),
            }


def plan_of(parameters: int) -> Plan:
    """A model of equal fragments, one tensor each."""
    size = max(1, parameters // FRAGMENTS)
    tensors = [TensorSpec(name=f"{p}", shape=(size,), dtype="float32") for p in range(FRAGMENTS)]
    return balanced_plan(Layout(tuple(tensors)), FRAGMENTS)


def write_zeros(path: Path, layout: Layout) -> None:
    """Write a safetensors file with zeros, which take no room on most file systems."""
    header, offset = {}, 0
    for tensor in layout.tensors:
        end = offset + tensor.bytes
        header[tensor.name] = {"dtype": "F32", "shape": list(tensor.shape), "data_offsets": [offset, end]}
        offset = end
    text = json.dumps(header).encode()
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(8 + len(text) + offset)


def _free_bytes() -> float:
    """Memory that programs can still take, by Linux's estimate, and at most this process's limit."""
    return min(_kilobytes(Path("/proc/meminfo"), "MemAvailable") or math.inf, usable_memory_bytes())


def _peak_bytes(pid: int) -> float:
    """The most memory that a process has taken; nan where the system is not Linux."""
    return _kilobytes(Path(f"/proc/{pid}/status"), "VmHWM") or math.nan


def _kilobytes(table: Path, name: str) -> int:
    """A row such as `VmHWM: 1024 kB`, in bytes; 0 if the system has no such table."""
    found = re.search(rf"^{name}:\s+(\d+) kB", table.read_text("ascii") if table.exists() else "", re.MULTILINE)
    return 1024 * int(found[1]) if found else 0


def draw(rows: list[dict[str, Any]], path: Path) -> None:
    """Plot seconds and memory over the number of parameters, a line for each number of learners."""
    from matplotlib.figure import Figure  # noqa: PLC0415 only here

    figure = Figure(figsize=(10, 4), layout="constrained")
    panels = (("seconds", "seconds for each synchronization", 1.0), ("syncer_bytes", "memory of the syncer, GB", 1e9))
    for axes, (name, label, unit) in zip(figure.subplots(1, len(panels)), panels, strict=True):
        for count in sorted({row["learners"] for row in rows}):
            own = sorted((row["parameters"] / 1e6, row[name] / unit) for row in rows if row["learners"] == count)
            axes.plot(*zip(*own, strict=True), marker="o", label=f"{count} learners")
        axes.set(xscale="log", yscale="log", xlabel="million parameters", ylabel=label)
        axes.grid(alpha=0.3)
    axes.legend()
    try:
        figure.savefig(path, format="png", dpi=120)
    except OSError as error:
        raise SettingError(f"--plot {path} cannot be written: {error.strerror}") from error
