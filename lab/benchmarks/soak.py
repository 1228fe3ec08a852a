"""The soak benchmark: does a run get slower or larger while learners keep joining and departing?

It runs soak_learner.py under `diloco up`, polls the dashboard as an open page does, and samples the processes from
outside. Linux only: it reads /proc.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from statistics import fmean
from typing import Any

from decoupled_diloco.common.config import DASHBOARD_PORT
from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.files import LineTail, append_lines
from decoupled_diloco.common.process.run_module import module_command
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.ports import LOOPBACK, choose_port

from .processes import Processes
from .result import Result
from .scripts.up.measured import Sample, read_process
from .settings import SoakBench

Row = dict[str, Any]

BASELINE = slice(1, 3)
"""The samples with which later ones are compared: minutes 2 and 3. The first includes the startup."""
FINAL_SAMPLES = 10
POLL_SECONDS = 2.0
PATIENCE_SECONDS = 300.0


def bench_soak(settings: SoakBench) -> Result:
    """Run the soak. Raises DilocoError if one of the run's processes fails."""
    if sys.platform != "linux":
        raise SettingError("the soak benchmark reads /proc, so it needs Linux")
    if settings.out is not None:
        try:
            settings.out.write_text("")
        except OSError as error:
            raise SettingError(f"cannot write {settings.out}: {error.strerror}; choose a different --out") from error
    rows = []
    with Processes() as processes:
        for row in _Soak(settings, processes).rows():
            rows.append(row)
            if settings.out is not None:
                append_lines(settings.out, [json.dumps(row)])
    return summarize(rows)


def summarize(rows: Sequence[Row]) -> Result:
    """Compare the end of a soak with its beginning. `rows` are its samples, and then the row of the finished run."""
    *samples, end = rows
    early = samples[BASELINE]
    later = samples[BASELINE.stop :]
    late = later[-FINAL_SAMPLES:]
    cpu_ms = [_cpu_ms_per_merge(part) for part in (early, late)]
    memory = {name: (mb, max(row["rss_mb"][name] for row in later)) for name, mb in early[-1]["rss_mb"].items()}
    metrics = {
        **{name: sum(row[name] for row in samples) for name in ("merges", "left", "lost")},
        "cpu_ratio": round(cpu_ms[1] / cpu_ms[0], 2),
        "growth_mb": {name: round(peak - first, 1) for name, (first, peak) in memory.items()},
        "status_lines": max(row["status_lines"] for row in rows),
        "summary_lines": end["summary_lines"],
    }

    def means(name: str) -> list[str]:
        return [f"{fmean(row[name] for row in part):.1f}" for part in (early, late)]

    return Result(
        bench="soak",
        title=f"{metrics['merges']:,} merges, while {metrics['left']:,} learners left and {metrics['lost']} were lost",
        metrics=metrics,
        columns=("", "early", "late"),
        rows=[
            ("Syncer's CPU time per merge (ms)", *(f"{ms:.1f}" for ms in cpu_ms)),
            ("Size of a log entry (kB)", *means("log_entry_kb")),
            ("Learners that the syncer lists", *means("listed")),
            ("Load average", *means("load")),
            *((f"Memory of {name} (MB)", f"{first:.1f}", f"{peak:.1f}") for name, (first, peak) in memory.items()),
        ],
        note=(
            f"Early is samples 2 and 3, and late is the last {len(late)}. Memory is that at sample 3, and the highest "
            f"after it. The status had at most {metrics['status_lines']} lines, and the summary {end['summary_lines']}."
        ),
    )


def _cpu_ms_per_merge(samples: Sequence[Row]) -> float:
    merges = sum(row["merges"] for row in samples)
    if not merges:
        raise DilocoError("nothing was merged during the compared samples; raise --sample-seconds")
    return float(1000 * sum(row["cpu_seconds"]["syncer"] for row in samples) / merges)


class _Soak:
    """One run under `diloco up`, and its measurements."""

    def __init__(self, settings: SoakBench, processes: Processes) -> None:
        self._settings = settings
        self._processes = processes
        self._folder = RunFolder(processes.folder / "soak")
        self._log = LineTail(self._folder.log("syncer"))
        self._port = choose_port(0, DASHBOARD_PORT + 100, "--dashboard-port")  # other runs may want the default
        self._pids: dict[str, int] = {}

    def rows(self) -> Iterator[Row]:
        """Yield each sample, and then a row about the finished run. Counts and CPU times cover one sample each."""
        self._start()
        began = time.monotonic()
        before = self._usage()
        for number in range(1, self._settings.samples + 1):
            self._watch_until(began + number * self._settings.sample_seconds)
            usage = self._usage()
            events = self._new_events()
            yield {
                "seconds": round(time.monotonic() - began),
                "load": round(os.getloadavg()[0], 2),
                "merges": events["merged"],
                "left": events["left"],
                "lost": events["lost"],
                "listed": len(self._dashboard()["learners"]),
                "log_entry_kb": self._log_entry_kb(),
                "status_lines": len(self._diloco("status").splitlines()),
                "cpu_seconds": {name: round(usage[name].cpu_seconds - before[name].cpu_seconds, 2) for name in usage},
                "rss_mb": {name: round(each.rss_bytes / 1e6, 1) for name, each in usage.items()},
            }
            before = usage
        yield self._finish()

    def _start(self) -> None:
        options = ["--run", "soak", "--learners", 3, "--steps", 10**8, "--sync-every", 6]
        script = [sys.executable, "-m", f"{__package__}.soak_learner", self._settings.visit_steps]
        options += ["--dir", self._folder.path, "--dashboard-port", self._port]
        # Only the full summary lists the learners, so only its length could grow with their number.
        up = self._processes.start_diloco("up", "up", "--verbose", *options, "--", *script)
        self._processes.wait(lambda: self._new_events()["left"], PATIENCE_SECONDS)
        self._pids = {"up": up, "dashboard": _dashboard_pid(up), **self._folder.run_map()["processes"]}

    def _watch_until(self, deadline: float) -> None:
        while time.monotonic() < deadline:
            self._processes.check()
            self._dashboard()
            time.sleep(max(0.0, min(POLL_SECONDS, deadline - time.monotonic())))

    def _finish(self) -> Row:
        self._processes.may_finish.add("up")
        self._diloco("stop")
        self._processes.wait(lambda: self._processes.has_exited("up"), PATIENCE_SECONDS)
        self._processes.check()
        output = [line.rstrip() for line in self._processes.output("up").read_text("utf-8").splitlines()]
        return {
            "load": round(os.getloadavg()[0], 2),
            "status_lines": len(self._diloco("status").splitlines()),
            "summary_lines": len(output) - output.index("run soak"),
        }

    def _usage(self) -> dict[str, Sample]:
        usage = {}
        for name, pid in self._pids.items():
            sample = read_process(pid)
            if sample is None:
                raise DilocoError(f"{name} exited during the soak, so its growth is unknown; run the soak again")
            usage[name] = sample
        return usage

    def _new_events(self) -> Counter[str]:
        return Counter(json.loads(line)["event"] for line in self._log.read())

    def _log_entry_kb(self) -> float:
        """Return the mean size of the newest entries of the write-ahead log. Unlike a time, it ignores the load."""
        sizes = []
        for entry in sorted(Path(self._folder.storage_location, "log").glob("[0-9]*"))[-60:]:
            with suppress(FileNotFoundError):  # a checkpoint has replaced it
                sizes.append(entry.stat().st_size)
        return round(fmean(sizes) / 1000, 1)

    def _dashboard(self) -> Any:
        with closing(HTTPConnection(LOOPBACK, self._port, timeout=PATIENCE_SECONDS)) as connection:
            connection.request("GET", "/api/view")
            return json.load(connection.getresponse())

    def _diloco(self, command: str) -> str:
        """Return the output of `diloco COMMAND` for this run, in 80 columns."""
        arguments = [*module_command("decoupled_diloco.cli"), command, str(self._folder.path)]
        environment = os.environ | {"COLUMNS": "80"}
        done = subprocess.run(arguments, capture_output=True, text=True, env=environment, check=False)
        if done.returncode:
            raise DilocoError(f"`diloco {command}` failed: {done.stderr.strip()}")
        return done.stdout


def _dashboard_pid(up: int) -> int:
    """Find the dashboard of the `diloco up` with this process ID. Unlike the other processes, it is not in run.json."""
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # the process has exited
            if f"--parent\0{up}\0dashboard\0".encode() in file.read_bytes():
                return int(file.parent.name)
    raise DilocoError("the dashboard is not running; run `make setup` to install it")
