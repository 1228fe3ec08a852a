"""Shows a run's status as text: redrawn in place on a terminal, and as plain lines elsewhere."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from ..common.config import NAME_PATTERN
from ..common.printable import printable
from ..common.process.stdio import echo, stdout_failure
from ..common.run.folder import RUNS, RunFolder
from ..common.units import bit_rate, rounded_time, size
from .alerts import OVER
from .console_without_markup import PlainConsole, styled
from .learner_rows import shown_learners
from .read_status import RunSource, RunStatus, find_source
from .worth import describe_worth

LINE_SECONDS = 10.0
"""Interval between progress lines when the output is not a terminal."""
READ_SECONDS = 1.0
NOT_IN_LINE = ("quorum", "rejected", "lost", "lasting")
"""Kinds of alerts that the one-line status omits, to stay short."""
LOGGED_IN_PROGRESS = 3
"""Number of logged metrics that the progress display shows."""
SHARES = {
    "goodput": "of the learners' time was spent training",
    "stall_share": "of the learners' time was spent on synchronization",
    "merge_participation": "of the live learners per merge, on average",
    "uptime": "of the time, merges were on schedule",
}
COLUMNS = ("steps", "per step", "loss", "merged", "weight", "RTT", "uplink", "up", "down")
STATES = {"live": "green", "stalled": "yellow", "lost": "red", "left": "dim", "gone": "dim"}


class LiveDisplay:
    """Shows a run's progress on a terminal, redrawn in place, and prints notes above it."""

    def __init__(self, console: Console) -> None:
        self._live = Live(styled("starting"), console=console, auto_refresh=False)
        self._live.start()

    def update(self, status: RunStatus) -> None:
        self._live.update(progress_panel(status), refresh=True)

    def note(self, message: str) -> None:
        self._live.console.print(styled(message, "yellow" if message.startswith("warning") else ""), soft_wrap=True)

    def close(self) -> None:
        self._live.stop()


class PlainDisplay:
    """Prints a status line every ten seconds, and when the run changes state, is (un)blocked or gets a final loss."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._shown_at = -LINE_SECONDS
        self._state: tuple[object, ...] = ()
        self._line = ""

    def update(self, status: RunStatus) -> None:
        now = time.monotonic()
        final_loss = status.val_loss if status.metrics.state in OVER else None
        state = status.metrics.state, bool(status.blocked), final_loss
        has_changed = state != self._state and line(status) != self._line
        if now - self._shown_at >= LINE_SECONDS or has_changed:
            self._shown_at = now
            self._state = state
            self._line = line(status)
            self.note(self._line)

    def note(self, message: str) -> None:
        self._console.print(message, soft_wrap=True)

    def close(self) -> None:
        """Do nothing: unlike a live display, plain output needs no cleanup."""


Display = LiveDisplay | PlainDisplay


def open_display(console: Console) -> Display:
    return LiveDisplay(console) if console.is_terminal else PlainDisplay(console)


def follow(run: str, redis: str | None) -> None:
    """Show a run's live status until it ends, the user presses Ctrl-C, or standard output is closed.

    `run` is a name or a folder. If a named run does not exist yet, wait for it to start.
    """
    with suppress(KeyboardInterrupt):
        if redis is None and NAME_PATTERN.fullmatch(run):
            _wait_for_start(run)
        show_until_over(find_source(run, redis, may_wait=True))


def _wait_for_start(run: str) -> None:
    """Wait for a run that has no folder yet. `diloco up` creates it after its checks."""
    folder = RunFolder(RUNS / run)
    if folder.holds_run or RunFolder(Path(run)).holds_run:
        return
    echo(f"diloco: there is no run {run!r} in {RUNS}/ yet; waiting for it to start (press Ctrl-C to quit)", err=True)
    while not (folder.is_up() or folder.is_served()):  # until then, a new folder looks like that of a stopped run
        time.sleep(READ_SECONDS)


def show_until_over(source: RunSource) -> None:
    with closing(open_display(PlainConsole())) as display:
        while stdout_failure() is None:  # it has a reader
            display.update(status := source.read())
            if status.metrics.state in OVER and not _is_supervised(source):
                return
            time.sleep(READ_SECONDS)


def _is_supervised(source: RunSource) -> bool:
    """Whether the run's `diloco up` is still running, and so may restart the syncer or evaluate the final model."""
    return source.folder is not None and source.folder.is_up()


def _position(status: RunStatus) -> str:
    metrics = status.metrics
    passes = f" ({metrics.passes_total:.3g} passes in total)" if metrics.passes_total else ""
    if metrics.passes is not None and metrics.passes_total:
        done = min(metrics.passes, metrics.passes_total)  # some of the last batches are trained twice
        passes = f" (pass {done:.2f} of {metrics.passes_total:.2f})"
    elif metrics.max_time_seconds and metrics.passes_done is not None:  # it may never reach the total
        passes = f" (pass {metrics.passes_done:.2f})"
    return f"step {_number(metrics.step, '')}/{metrics.steps_total}{passes}"


def _starting(status: RunStatus) -> str:
    """Return the status line for a run that has no progress to show, because it is starting or cannot be read."""
    run = status.metrics.run
    trouble = status.trouble
    if trouble:
        return f"{run} has no current status ({trouble})"
    versions = "".join(f" ({alert.message})" for alert in status.alerts if alert.kind == "version")
    return f"{run} is {printable(status.metrics.start_wait or 'starting')}{versions}"


def line(status: RunStatus) -> str:
    """Format the run's status as one line of plain text."""
    metrics = status.metrics
    if metrics.start_wait or not metrics.steps_total:
        return _starting(status)
    parts = [f"{metrics.run} {metrics.state} {_position(status)}"]
    if status.training_loss is not None:
        parts.append(f"training loss {status.training_loss:.4g}")
    elif status.val_loss is not None:
        parts.append(f"loss {status.val_loss:.3f}{_unit(status)}")
    parts += [f"{name} {value}" for name, value, _ in _logged(status)[:LOGGED_IN_PROGRESS]]
    if status.tokens_per_second:
        parts.append(f"{status.tokens_per_second:,.0f} tokens/s")
    if metrics.state not in OVER:
        parts.append(f"{sum(row.state in ('live', 'stalled') for row in status.learners)} live")
    if lost := sum(row.state == "lost" for row in status.learners):
        parts.append(f"{lost} lost")
    if metrics.state not in OVER and status.seconds_left is not None:
        parts.append(f"{stopwatch_time(status.seconds_left)} left")
    return ", ".join(parts) + "".join(f" ({each.message})" for each in status.alerts if each.kind not in NOT_IN_LINE)


def progress_panel(status: RunStatus) -> RenderableType:
    """Render the run as a progress bar, its main metrics and alerts, and a table of its learners."""
    metrics = status.metrics
    if metrics.start_wait or not metrics.steps_total:
        return styled(_starting(status))
    time_share = (metrics.time_used_seconds or 0) / (metrics.max_time_seconds or math.inf)
    completed = max(metrics.step or 0, time_share * metrics.steps_total)
    # In a narrow terminal, the bar shrinks, and the text stays on one line.
    bar = Table.grid(*(Column(no_wrap=index != 1) for index in range(5)), padding=(0, 1))
    bar.add_row(
        styled(metrics.run, "bold"),
        ProgressBar(total=metrics.steps_total, completed=completed, width=20),
        _position(status),
        styled(metrics.state, "cyan"),
        "" if metrics.state in OVER else f"{stopwatch_time(status.seconds_left)} left",
    )
    figures = []
    if status.training_loss is not None:
        figures.append(Text.assemble("training loss ", (f"{status.training_loss:.4g}", "bold green")))
    elif status.val_loss is not None:
        figures.append(Text.assemble("validation loss ", (f"{status.val_loss:.3f}", "bold green"), _unit(status)))
    counts = {"tokens/s": status.tokens_per_second, "merges": metrics.merges, "faults": status.faults}
    figures += [Text.assemble(f"{name} ", (f"{count:,.0f}", "bold")) for name, count in counts.items() if count]
    row = styled("   ").join(figures)
    warnings = [styled(alert.message, "yellow") for alert in status.alerts]
    logged = [Text.assemble(name, " ", (value, "bold")) for name, value, _ in _logged(status)[:LOGGED_IN_PROGRESS]]
    rows = [row, styled("   ").join(logged)] if logged else [row]
    return Group(bar, *rows, *warnings, *([_Learners(status)] if status.learners else []))


def _logged(status: RunStatus) -> list[tuple[str, str, int]]:
    """Return the name, value and step of each logged metric, losses first."""
    ordered = sorted(status.logged.items(), key=lambda item: ("loss" not in item[0].lower(), item[0]))
    return [
        (printable(name), "NaN" if last.value is None else f"{last.value:.4g}", last.step) for name, last in ordered
    ]


def logged_rows(status: RunStatus) -> Iterator[tuple[str, str]]:
    """Yield the label and text of each metric that was passed to session.log()."""
    return ((name, f"{value} (step {step})") for name, value, step in _logged(status))


def efficiency_rows(status: RunStatus) -> Iterator[tuple[str, str]]:
    """Yield the label and text of each known metric of tokens, time and traffic."""
    results = status.results()
    if trained := results["tokens_reported"]:
        shares = (f"{(results[f'tokens_{part}'] or 0) / trained:.1%} {part}" for part in ("merged", "pending", "lost"))
        yield "tokens", f"{trained:,} ({', '.join(shares)})"
        distinct = results["distinct_rows"]
        passes = results.get("passes") or 0
        planned = f" ({1 / passes:.0%} is right for {passes:.3g} passes)" if passes > 1.05 else ""
        yield "distinct rows", "unknown" if distinct is None else f"at most {distinct:.0%}{planned}"
    if main_loss := status.main_loss:
        yield "lost work", main_loss
    for name, meaning in SHARES.items():
        if results[name] is not None and results["merges"]:
            yield name.replace("_", " "), f"{results[name]:.1%} {meaning}"
    if results["bytes_up"] or results["bytes_down"]:
        yield (
            "traffic",
            f"{size(results['bytes_up'])} up, {size(results['bytes_down'])} down, with joins and heartbeats",
        )
        if results["bytes_f32_allreduce"]:
            yield "", f"data-parallel training would need {size(results['bytes_f32_allreduce'])}"
    if results["seconds"] is not None:
        yield "time", stopwatch_time(results["seconds"])


def _unit(status: RunStatus) -> str:
    if (step := status.outdated_val_step) is not None:  # 80 columns have no room for both
        return f" at step {step}"
    return "" if status.val_loss is None else " nats/byte"


def table(status: RunStatus) -> RenderableType:
    """Render the run's progress and all of its metrics, for `diloco status`."""
    metrics = Table.grid(Column(), Column(overflow="fold"), padding=(0, 2))
    for label, text in (*logged_rows(status), *efficiency_rows(status)):
        metrics.add_row(styled(label, "dim"), styled(text))
    if worth := describe_worth(status.metrics):
        metrics.add_row("", styled(worth))
    if status.metrics.model_hash:
        metrics.add_row(styled("model hash", "dim"), styled(status.metrics.model_hash))
    if status.sync_choice:
        metrics.add_row(styled("sync interval", "dim"), status.sync_choice)
    if status.leader:
        metrics.add_row(styled("leader", "dim"), status.leader)
    if status.saving and not status.metrics.save_error:
        metrics.add_row(styled("saved", "dim"), status.saving)
    pids = styled(", ".join(f"{name} {pid}" for name, pid in status.processes.items()), "dim")
    return Group(progress_panel(status), metrics, *([Text.assemble("processes: ", pids)] if status.processes else []))


@dataclass(frozen=True)
class _Learners:
    """The table of learners. On a narrow terminal it drops columns, because truncated names would look alike."""

    status: RunStatus

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        unlimited = options.update_width(options.max_width + 1)
        tables = [_learners(self.status, COLUMNS[: COLUMNS.index(last) + 1]) for last in ("down", "uplink", "RTT")]
        fitting = (each for each in tables if console.measure(each, options=unlimited).maximum <= options.max_width)
        yield next(fitting, tables[-1])


def _learners(status: RunStatus, columns: Sequence[str]) -> Table:
    numbers = [Column(name, justify="right") for name in columns]
    rows = Table(
        Column("learner", overflow="fold"), "state", *numbers, box=None, padding=(0, 1, 0, 0), header_style="dim"
    )
    for row in shown_learners(status):
        state = row.state or ""
        step = row.step_seconds
        loss = row.loss
        cells = (
            _number(row.local_steps or 0, ","),
            rounded_time(step or None),
            _number(loss, ".3f" if abs(loss or 0) < 1e6 else ".3g"),
            _number(row.merged_share, ".0%"),
            _number(row.weight_share, ".0%"),
            rounded_time(row.rtt_ms and row.rtt_ms / 1000),
            bit_rate(row.uplink_mbit),
            size(row.bytes_up),
            size(row.bytes_down),
        )
        rows.add_row(row.name, styled(state, STATES.get(state, "")), *cells[: len(columns)])
    if "down" in columns and len(status.learners) > 1:
        totals = {"up": size(status.metrics.bytes_up), "down": size(status.metrics.bytes_down)}
        rows.add_row("all", "", *(totals.get(name, "") for name in columns), style="dim")
    return rows


def _number(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)


def stopwatch_time(seconds: float | None) -> str:
    """Format a length of time as [H:]MM:SS. Unlike `rounded_time`, it keeps the seconds, as a countdown needs.

    >>> stopwatch_time(75)
    '1:15'
    """
    if seconds is None or not math.isfinite(seconds):
        return "-:--"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"
