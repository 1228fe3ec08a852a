"""Scaling benchmark: the syncer's time and memory by number of parameters N and learners M."""

from __future__ import annotations

import json
import math
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from functools import lru_cache
from itertools import product
from pathlib import Path
from typing import Any

from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.net.sockets import Address
from decoupled_diloco.common.process.limits import is_memory_backed, usable_memory_bytes
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, Plan, TensorSpec
from decoupled_diloco.syncer.model import spill

from .peak_usage import PeakUsage, proc_bytes
from .processes import Processes
from .result import Result
from .scripted_learners import ScriptedLearners
from .settings import ScaleBench
from .timing import cpu_seconds

FRAGMENTS = 10
LARGE = 1000
"""From this size on, in millions of parameters, only the first learner count is measured."""
WARM_UP_ROUNDS = FRAGMENTS + 2
"""Merges before the measured ones. A fragment's first merge also allocates its error feedback."""
MEASURED_SECONDS = 2.0
"""Minimum measurement time. At least one full synchronization is measured."""
PATIENCE_SECONDS = 600.0
DISK_BYTES = 14
RECOVERY_DISK_BYTES = 51
"""Disk space per parameter that a run may need, without and with a recovery."""
TMPFS_BYTES = 16
"""Memory per parameter if the syncer cannot spill, not counting its files."""


def bench_scale(plan: ScaleBench, on_progress: Callable[[str], object]) -> Result:
    """Measure a real broker and syncer with scripted learners. Raises DilocoError if either exits early."""
    sizes, learners = _numbers("--sizes", plan.sizes), [int(count) for count in _numbers("--learners", plan.learners)]
    if min(learners) < 2:
        raise SettingError("--learners must be 2 or more for this benchmark")
    memory_gb = plan.memory_gb or spill.DEFAULT_SHARE * _free_bytes() / 1e9
    left_out = [size for size in sizes if not _fits(size * 1e6, recover=size >= plan.recover_from)]
    cells = [(size, M) for size, M in product(sizes, learners) if size < LARGE or learners[0] == M]
    metrics = []
    for size, M in cells:
        if size not in left_out:
            on_progress(f"{size:g} million parameters, {M} learners")
            metrics.append(_measure(round(size * 1e6), M, memory_gb, recover=size >= plan.recover_from))
    if plan.plot is not None:
        draw(metrics, plan.plot)
    note = "Scripted learners hold no model and send the same payload each time, over real sockets to a real syncer."
    note += " RAM is the sampled peak of what the kernel cannot reclaim. Recovery: from a kill to the next merge."
    if left_out:
        names = ", ".join(f"{size:g}" for size in left_out)
        note += f" Skipped for lack of free memory or disk space: {names} million parameters."
    return Result(
        bench="scale",
        title="one synchronization of a whole model, by number of parameters and learners (M)",
        metrics={"memory_gb": memory_gb, "left_out_million": left_out, "rows": metrics},
        columns=(
            "million",
            "M",
            "seconds",
            "CPU s",
            "RAM GB",
            "disk GB",
            "save s",
            "recovery s",
        ),
        rows=[
            (
                f"{row['parameters'] / 1e6:g}",
                f"{row['learners']}",
                f"{row['seconds']:.3f}",
                f"{row['syncer_cpu_seconds']:.3f}",
                f"{row['syncer_bytes'] / 1e9:.2f}",
                f"{row['disk_bytes'] / 1e9:.2f}",
                *(f"{row[name]:.1f}" if name in row else "" for name in ("checkpoint_seconds", "recovery_seconds")),
            )
            for row in metrics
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


def _measure(parameters: int, learners: int, memory_gb: float, *, recover: bool) -> dict[str, Any]:
    plan = plan_of(parameters)
    with Processes() as processes, PeakUsage(processes.folder / "run") as peak:
        zeros = processes.folder / "zeros.safetensors"
        write_zeros(zeros, plan.layout)
        _, port = processes.start_broker("broker", "--queue-mib", "1000000")
        options = (
            *("--broker", f"tcp://127.0.0.1:{port}"),
            "--own-model",
            *("--run", "bench"),
            *("--dir", processes.folder / "run"),
            *("--init", zeros),
            *("--memory-gb", memory_gb),
            *("--steps", 10**9),
            *("--checkpoint-every", 0),
            *("--max-lead", 0),
            *("--quorum", learners),
            *("--fragments", FRAGMENTS),
            *("--sync-every", FRAGMENTS),
        )
        with ScriptedLearners(Address("127.0.0.1", port), "bench", plan, learners) as scripted:
            run = _Run(processes, scripted, peak, options)
            row = (run.synchronize(0.0) | run.recover()) if recover else run.synchronize(MEASURED_SECONDS)
    usage = {"syncer_bytes": peak.memory_bytes, "disk_bytes": peak.disk_bytes}
    return {"parameters": parameters, "learners": learners, **row, **usage}


class _Run:
    """A syncer process and its scripted learners."""

    def __init__(
        self, processes: Processes, scripted: ScriptedLearners, peak: PeakUsage, options: tuple[object, ...]
    ) -> None:
        self._processes, self._scripted, self._peak, self._options = processes, scripted, peak, options
        self._log = processes.folder / "syncer.jsonl"
        self._start()

    def synchronize(self, seconds: float) -> dict[str, float]:
        """Measure whole synchronizations for at least `seconds`."""
        scripted = self._scripted
        self._run_until(lambda: scripted.newest_round >= WARM_UP_ROUNDS)
        first, began, cpu = scripted.newest_round, time.perf_counter(), cpu_seconds(self._pid)
        self._run_until(lambda: scripted.newest_round >= first + FRAGMENTS and time.perf_counter() >= began + seconds)
        syncs = (scripted.newest_round - first) / FRAGMENTS
        return {
            "seconds": (time.perf_counter() - began) / syncs,
            "syncer_cpu_seconds": (cpu_seconds(self._pid) - cpu) / syncs,
        }

    def recover(self) -> dict[str, float]:
        """Merge during and after a checkpoint, then kill the syncer, recover it, and stop it with an export."""
        # A long log forces a checkpoint after about 30 synchronizations. A periodic one could take an hour to come,
        # because the syncer limits their rate.
        self._run_until(lambda: self._events("checkpoint"))
        last = self._scripted.newest_round + FRAGMENTS
        self._scripted.last_round = last
        self._run_until(lambda: len(self._events("merged")) > last)
        row = {"checkpoint_seconds": self._events("checkpoint")[0]["seconds"]}
        versions = {event["fragment"]: event["version"] for event in self._events("merged")}
        began = time.perf_counter()
        os.kill(self._pid, signal.SIGKILL)
        self._processes.stop("syncer", PATIENCE_SECONDS)
        self._start()
        self._scripted.last_round = math.inf
        self._run_until(lambda: self._events("merged"))
        row |= {"recovery_seconds": time.perf_counter() - began, "recovery_cpu_seconds": cpu_seconds(self._pid)}
        # The syncer itself checks each replayed version against its published digest.
        if (first := self._events("merged")[0])["version"] != versions[first["fragment"]] + 1:
            raise DilocoError("the recovered syncer did not continue from the published versions")
        began = time.perf_counter()
        self._processes.stop("syncer", PATIENCE_SECONDS)
        if not any(event["saved"] for event in self._events("syncer_stopped")):
            raise DilocoError("the recovered syncer could not save the run; free up disk space, or lower --sizes")
        return row | {"stop_seconds": time.perf_counter() - began}

    def _start(self) -> None:
        self._log.write_text("")
        self._pid = self._processes.start_diloco("syncer", "--log-file", self._log, "syncer", *self._options)
        self._peak.pid = self._pid

    def _events(self, kind: str) -> list[dict[str, Any]]:
        """The events of this kind that the current syncer has logged."""
        return [row for row in _parsed(self._log.read_bytes()) if row["event"] == kind]

    def _run_until(self, is_done: Callable[[], object]) -> None:
        newest, deadline = None, math.inf
        while not is_done():
            self._processes.check()
            self._scripted.take_turn()
            if self._scripted.newest_round != newest:
                newest, deadline = self._scripted.newest_round, time.perf_counter() + PATIENCE_SECONDS
            if time.perf_counter() > deadline:
                raise DilocoError(f"the syncer merged nothing for {PATIENCE_SECONDS:g} s; lower --sizes")


@lru_cache(maxsize=1)
def _parsed(log: bytes) -> list[dict[str, Any]]:
    return [json.loads(line) for line in log.split(b"\n")[:-1]]


def plan_of(parameters: int) -> Plan:
    """A model of equal fragments, one tensor each."""
    size = max(1, parameters // FRAGMENTS)
    tensors = [TensorSpec(name=f"{p}", shape=(size,), dtype="float32") for p in range(FRAGMENTS)]
    return balanced_plan(Layout(tuple(tensors)), FRAGMENTS)


def write_zeros(path: Path, layout: Layout) -> None:
    """Write a safetensors file with zeros, which take no space on most file systems."""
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
    """Return Linux's estimate of the available memory, capped at this process's limit."""
    return min(proc_bytes(Path("/proc/meminfo"), "MemAvailable") or math.inf, usable_memory_bytes())


def _fits(parameters: float, *, recover: bool) -> bool:
    folder, disk = Path(tempfile.gettempdir()), parameters * (RECOVERY_DISK_BYTES if recover else DISK_BYTES)
    merge = spill.MERGE_VECTORS * 4 * parameters / FRAGMENTS
    memory = disk + TMPFS_BYTES * parameters if is_memory_backed(folder) else merge
    return memory <= _free_bytes() and disk <= shutil.disk_usage(folder).free


def draw(rows: list[dict[str, Any]], path: Path) -> None:
    """Plot seconds and memory over the number of parameters, with one line per learner count."""
    from matplotlib.figure import Figure  # noqa: PLC0415 only here

    figure = Figure(figsize=(10, 4), layout="constrained")
    panels = (("seconds", "seconds per synchronization", 1.0), ("syncer_bytes", "syncer memory, GB", 1e9))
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
        raise SettingError(f"cannot write --plot {path}: {error.strerror}") from error
