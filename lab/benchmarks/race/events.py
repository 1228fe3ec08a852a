"""The log that all processes of a trial append to, and from which its result is computed."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import msgspec
from decoupled_diloco.common.files import LineTail

from .trials import TUNING_SEED, Result, Trial

Kind = Literal["launched", "ready", "started", "step", "snapshot", "killed", "rejoined", "finished", "exited"]
MACHINES = ("near", "far")


@dataclass(frozen=True, kw_only=True)
class Event:
    kind: Kind
    machine: str = "near"
    seconds: float = field(default_factory=time.monotonic)
    """The machines share a kernel, and so this clock."""
    rows: tuple[int, ...] = ()
    """The numbers of the rows that a step trained on."""

    @property
    def snapshot_name(self) -> str:
        return f"snapshot-{self.seconds}.pt"


class EventLog:
    """Appends and reads the events of the trial in `folder`."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "events.jsonl"
        self._tail = LineTail(self._path)
        self._events: list[Event] = []

    def append(self, event: Event) -> None:
        # A single unbuffered write survives a kill, and does not interleave with those of other processes.
        with self._path.open("ab", buffering=0) as file:
            file.write(msgspec.json.encode(event) + b"\n")

    def read(self) -> list[Event]:
        """Return all events so far."""
        self._events += [msgspec.json.decode(line, type=Event) for line in self._tail.read()]
        return self._events


def first_times(events: Sequence[Event]) -> dict[Kind, float]:
    """Return when each kind of event first occurred."""
    return {event.kind: event.seconds for event in reversed(events)}


def result_of(
    trial: Trial, events: Sequence[Event], limit_seconds: float, evaluate: Callable[[Event], float]
) -> Result:
    """Summarize a trial that has ended.

    Args:
        trial: The trial.
        events: Its log.
        limit_seconds: The training time at which it was cut, unless it finished.
        evaluate: Returns the held-out loss for a snapshot's event.
    """
    times = first_times(events)
    start = times["started"]
    is_cut = "finished" not in times
    end = times.get("finished", start + limit_seconds)
    elapsed = {kind: round(seconds - start, 2) for kind, seconds in times.items() if seconds <= end}
    # DDP's final model includes the far machine's last gradients, even if it logs that step after the clock stops.
    all_steps_count = trial.method == "ddp" and not is_cut
    steps = [event for event in events if event.kind == "step" and (all_steps_count or event.seconds <= end)]
    snapshots = [event for event in events if event.kind == "snapshot" and event.seconds <= end]
    if trial.seed == TUNING_SEED:
        snapshots = snapshots[-1:]  # these curves are never drawn
    return Result(
        trial=trial,
        is_cut=is_cut,
        training_seconds=elapsed.get("finished", limit_seconds),
        command_seconds=round(times.get("exited", end) - times["launched"], 2),
        rows=dict(Counter(step.machine for step in steps for _ in step.rows)),
        distinct_rows=len({row for step in steps for row in step.rows}),
        kill_seconds=elapsed.get("killed"),
        rejoin_seconds=elapsed.get("rejoined"),
        curve=[(round(max(0.0, event.seconds - start), 2), evaluate(event)) for event in snapshots],
    )
