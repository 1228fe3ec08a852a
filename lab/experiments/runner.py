"""Comparison runner: tunes and trains every cell of a suite, and stores each result.

Results are appended to DIR/SUITE.jsonl, one per line, so an interrupted suite resumes where it stopped. Tables and
plots are made from that file alone.
"""

from __future__ import annotations

import csv
import errno
import fcntl
import json
import math
import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from decoupled_diloco.common.config import SYNC_EVERY_NAMES
from decoupled_diloco.common.errors import DilocoError, Diverged, SettingError
from decoupled_diloco.common.files import replacing, write_text
from decoupled_diloco.common.log import configure
from decoupled_diloco.common.process.signals import die_with
from decoupled_diloco.common.process.stdio import protect

from . import plots
from .analysis import markdown
from .methods import NETWORK_REVISION, Cell, train
from .suite_types import Suite
from .tuning import TUNING_SEED, Row, next_trainings, tuned_cells

_POLL_SECONDS = 0.2


class ResultsFile:
    """Results file of one suite."""

    def __init__(self, folder: Path, suite: Suite, text: str) -> None:
        """text: sha256 of the training text. SettingError if the folder cannot be used or holds other data."""
        self.path, self.suite, self._text = folder / f"{suite.name}.jsonl", suite, text
        try:
            folder.mkdir(parents=True, exist_ok=True)
            self.rows = self._read()
            """Results of this suite, text and virtual network; all others are ignored."""
        except (OSError, UnicodeDecodeError) as error:
            raise SettingError(f"{self.path} cannot be used: {_reason(error)}; choose another --out") from error

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        """Lock the file for writing. SettingError if another process holds it, or it cannot be written."""
        try:
            file = self.path.open("ab")
        except OSError as error:
            raise SettingError(f"{self.path} cannot be used: {_reason(error)}; choose another --out") from error
        with file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError as error:
                raise SettingError(
                    f"{self.path} is being written by another comparison; wait for it, or choose another --out"
                ) from error
            self.rows = self._read()
            whole = self.path.read_bytes().rfind(b"\n") + 1
            os.truncate(self.path, whole)
            yield

    def missing(self, seeds: int) -> Iterator[tuple[Cell, int]]:
        """Yield the cells and seeds that can be trained now. More follow when a search for a learning rate ends."""
        return next_trainings(self.suite, self.rows, seeds)

    def remaining(self, seeds: int) -> str:
        """Describe how many trainings are left. A search may add further ones."""
        untuned = len(self.suite.cells) - len(tuned_cells(self.suite, self.rows))
        return f"{'at least ' * bool(untuned)}{sum(1 for _ in self.missing(seeds)) + untuned * seeds} left"

    def add(self, row: dict[str, Any]) -> None:
        """Append a result. DilocoError if it cannot be written; then it is not added to the rows."""
        row = {**row, "text": self._text}
        line = (json.dumps(row) + "\n").encode()
        try:
            with self.path.open("ab", buffering=0) as file:
                if file.write(line) != len(line):  # the next start would cut off a partial line
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError as error:
            raise DilocoError(f"{self.path} cannot be written: {_reason(error)}") from error
        self.rows.append(row)

    def _read(self) -> list[Row]:
        cells = {cell.name: cell for cell in self.suite.cells}
        found: dict[tuple[str, int], Row] = {}
        for row in self._parsed(self._whole_lines()):
            cell = cells.get(row["name"])
            if cell is None or row["text"] != self._text or cell.with_rate(row["inner_lr"]).identity != row["cell"]:
                continue
            if cell.method != "decoupled" or row.get("network") == NETWORK_REVISION:
                found.setdefault((row["cell"], row["seed"]), row)  # one each, in case files were concatenated
        return list(found.values())

    def _whole_lines(self) -> list[str]:
        """Complete lines of the file, without a partial last line that a killed process left."""
        if not self.path.exists():
            return []
        if not self.path.is_file():
            raise SettingError(f"{self.path} is not a file; choose another --out")
        content = self.path.read_bytes()
        rest = content[content.rfind(b"\n") + 1 :]
        if rest and not rest.startswith(b"{"):
            raise SettingError(
                f"{self.path} ends with a line that is not a result of a comparison; choose another --out"
            )
        return content[: len(content) - len(rest)].decode().splitlines()

    def _parsed(self, lines: Sequence[str]) -> Iterator[dict[str, Any]]:
        for number, line in enumerate(lines, 1):
            try:
                row = json.loads(line)
            except (ValueError, RecursionError) as error:
                raise self._invalid_line(number) from error
            if not isinstance(row, dict) or not _is_valid(row, self.suite.columns):
                raise self._invalid_line(number)
            yield row

    def _invalid_line(self, line: int) -> SettingError:
        return SettingError(
            f"{self.path}, line {line}: not a result of a comparison; choose another --out, or delete that line"
        )


def _is_valid(row: Row, columns: Sequence[str]) -> bool:
    """Whether the row has the columns that the analysis needs, with valid values."""
    positive = ["inner_lr", *([] if row.get("diverged") else ["val_a", "val_b", "tokens", "virtual_seconds"])]
    numbers = [*positive, "seed", "core_seconds", *([] if row.get("diverged") else ["tokens_merged"])]
    return (
        all(isinstance(row.get(name), str) for name in ("cell", "name", "text"))
        and type(row.get("seed")) is int
        and all(type(row.get(name)) in (int, float) and 0 <= row[name] < math.inf for name in numbers)
        and all(row[name] > 0 for name in positive)
        and type(row.get("diverged", False)) is bool
        and all(type(row[name]) in (int, float) for name in columns if name in row)
    )


def _reason(error: OSError | UnicodeDecodeError) -> str:
    return error.strerror or str(error) if isinstance(error, OSError) else "it is not text"


def run(
    suite: Suite,
    folder: Path,
    *,
    data: Path | None,
    seeds: int,
    jobs: int,
    minutes: float,
    report: Callable[[str], None],
    compiled: bool = False,
) -> tuple[ResultsFile, list[str]]:
    """Train the missing cells of the suite, `jobs` at a time, starting none after `minutes`. Running trainings finish,
    also after a first Ctrl-C. Returns the results, and the cells that could not be trained. A cell that diverges is
    a result, not a failure.
    """
    ends_at = time.monotonic() + 60 * minutes
    if compiled:
        _check_compiler()
    task = max(suite.cells, key=lambda cell: cell.task.sequence_length).make_task(data)
    task.optimizers(task.model(0))  # fails once here, instead of in every cell
    data_set = task.data
    if not data_set.holds_out:
        raise SettingError(f"{data_set.source} is too small for a held-out part; give --data more text")
    results, failed = ResultsFile(folder, suite, data_set.sha256), list[str]()
    running: dict[Future[dict[str, Any]], tuple[Cell, int]] = {}

    def collect(done: Future[dict[str, Any]]) -> None:
        cell, seed = running.pop(done)
        is_search = suite.tunes and seed == TUNING_SEED
        what = f"{cell.name}, learning rate {cell.task.inner_lr:g}" if is_search else f"{cell.name}, seed {seed}"
        try:
            row = done.result()
        except BrokenProcessPool as error:
            if interrupted.is_set():  # Ctrl-C ends processes that are still loading
                raise KeyboardInterrupt from error
            raise DilocoError(f"a process that trained {cell.name} was killed; is memory short?") from error
        except DilocoError as error:  # other cells may still succeed
            report(f"{what}: {error}")
            failed.append(what)
            return
        results.add(row)
        loss = "diverged" if row.get("diverged") else f"loss {row['val_a' if is_search else 'val_b']:.4f}"
        report(f"{what}: {loss} ({results.remaining(seeds)})")

    spawn = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(jobs, mp_context=spawn, initializer=_init_worker, initargs=(os.getpid(),))
    with results.exclusive(), pool, _first_interrupt() as interrupted:
        started, is_reported = set[tuple[str, int]](), False
        try:
            while True:
                pending = (each for each in results.missing(seeds) if (each[0].identity, each[1]) not in started)
                while len(running) < jobs and time.monotonic() < ends_at and not interrupted.is_set():
                    if (training := next(pending, None)) is None:
                        break
                    started.add((training[0].identity, training[1]))
                    running[pool.submit(train_one, *training, data, compiled=compiled)] = training
                if interrupted.is_set() and not is_reported:
                    report("running cells will finish and be kept; Ctrl-C again drops them")
                    is_reported = True
                if not running:
                    break
                for done in wait(running, timeout=_POLL_SECONDS, return_when=FIRST_COMPLETED).done:
                    collect(done)
        except BaseException:
            _terminate(pool)  # a second Ctrl-C, or results that cannot be stored
            raise
        if interrupted.is_set():
            raise KeyboardInterrupt
    return results, failed


def _check_compiler() -> None:
    """Raise SettingError unless `torch.compile` finds a C++ compiler. PyTorch has no public function for this."""
    from torch._inductor.cpp_builder import get_cpp_compiler  # noqa: PLC0415 slow to import

    try:
        get_cpp_compiler()
    except RuntimeError as error:
        raise SettingError("--compile needs a C++ compiler; install g++, set CXX, or omit --compile") from error


@contextmanager
def _first_interrupt() -> Iterator[threading.Event]:
    """An event that the first Ctrl-C sets; the second raises KeyboardInterrupt. An exception at the first one could hit
    the executor while it queues a cell, which it then would wait for without end.
    """
    event = threading.Event()

    def on_interrupt(_number: int, _frame: FrameType | None) -> None:
        if event.is_set():
            raise KeyboardInterrupt
        event.set()

    before = signal.signal(signal.SIGINT, on_interrupt)
    try:
        yield event
    finally:
        signal.signal(signal.SIGINT, before)


def _terminate(pool: ProcessPoolExecutor) -> None:
    for process in pool._processes.values():  # noqa: SLF001 no public method terminates them
        process.terminate()


def _init_worker(parent: int) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    die_with(parent)
    torch.set_num_threads(1)
    protect()
    configure("compare", level="warning")


def train_one(cell: Cell, seed: int, data: Path | None, *, compiled: bool) -> Row:
    cpu = time.process_time()
    row: Row = {"cell": cell.identity, "name": cell.name, "seed": seed, "inner_lr": cell.task.inner_lr}
    try:
        result = vars(train(cell, seed, data, compiled=compiled)).copy()
        row |= result.pop("metrics") | result
    except Diverged:
        row["diverged"] = True
    network = {"network": NETWORK_REVISION} if cell.method == "decoupled" else {}
    return row | network | {"core_seconds": round(time.process_time() - cpu, 1)}


def write(results: ResultsFile, folder: Path) -> list[Path]:
    """Write SUITE.csv, SUITE.md and, if there is anything to plot, SUITE.png. Returns their paths."""
    name = results.suite.name
    table, page, picture = (folder / f"{name}.{kind}" for kind in ("csv", "md", "png"))
    cells = {cell.name: cell for cell in results.suite.cells}
    records = [{**_cell_columns(cells[row["name"]]), **row} for row in results.rows]
    columns = list(dict.fromkeys(key for row in records for key in row))
    try:
        with replacing(table) as aside, aside.open("w", newline="") as file:
            rows = csv.DictWriter(file, columns)
            rows.writeheader()
            rows.writerows(sorted(records, key=lambda r: (r["name"], r["seed"])))
        write_text(page, markdown(results.suite, results.rows))
        if (figure := plots.figure_of(results.suite, results.rows)) is None:
            picture.unlink(missing_ok=True)  # from earlier results
            return [table, page]
        with replacing(picture) as aside:
            plots.save(figure, aside)
    except OSError as error:
        raise DilocoError(f"{folder} cannot be written: {_reason(error)}") from error
    return [table, page, picture]


def _cell_columns(cell: Cell) -> dict[str, Any]:
    settings = cell.run_settings(0)
    return {
        "name": cell.name,
        "method": cell.method,
        "M": cell.learners,
        "T": cell.steps,
        "H": SYNC_EVERY_NAMES.get(settings.sync_every, settings.sync_every),
        "inner_optimizer": cell.task.inner_optimizer,
        "outer_lr": settings.outer_lr,
        "outer_momentum": settings.outer_momentum,
    }
