"""Tells the supervisor who has joined and whether the run has finished, from the processes' JSON logs."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Any

from ..common.files import LineTail
from ..common.run.folder import RunFolder

_DIFFERENCES = ("data_differs", "rows_differ", "rates_differ", "version_differs")
_NOTES = ("awaiting_learners", "whole_batches", "data_plan", "checkpoint_resumed", "dataset_size_differs")
_WARNINGS = (*_DIFFERENCES, "data_repeated", "rows_repeated", "no_older_checkpoints")


class RunEvents:
    """Tracks joins, departures and the end of the run, from new lines in the syncer's and the evaluator's logs.

    The status in Redis lags too much for this: a learner can join, finish and exit between two readings.

    Args:
        folder: The run's folder.
        learners: Names of the learners that `diloco up` starts.
        may_rename: Whether these learners may join under other names, as scripts without keys can.
    """

    def __init__(self, folder: RunFolder, learners: Collection[str], *, may_rename: bool) -> None:
        self.joined: set[str] = set()
        """Names of the supervised processes that have joined the run. The supervisor removes each when it exits."""
        self.external_learners: set[str] = set()
        """Live learners that were started elsewhere."""
        self.has_final_model = False
        self.is_syncer_busy = False
        """Whether the syncer is storing or recovering the model, so that no learner can join yet."""
        self._learners = learners
        self._may_rename = may_rename
        self._syncer = LineTail(folder.log("syncer"))
        self._evaluator = LineTail(folder.log("evaluator"))
        for tail in (self._syncer, self._evaluator):
            tail.read()  # skip the events from before a resume

    def update(self) -> list[str]:
        """Read the new events, and return notes for the user."""
        if any(event.get("event") == "joined" for event in _read(self._evaluator)):
            self.joined.add("evaluator")
        notes = []
        for event in _read(self._syncer):
            name = event.get("learner", "")
            match event.get("event"):
                case "finished" | "already_finished":
                    self.has_final_model = True
                case "joined" | "joined_after_end" | "returned":
                    self._add(name)
                case "arrived":  # its script has called join(), and --wait-for holds it there
                    self._add(name)
                    notes.append(str(event.get("message")))
                case "left_before_start":
                    self.external_learners.discard(name)
                    notes.append(str(event.get("message")))
                case kind if kind in _WARNINGS:
                    notes.append(f"warning: {event.get('message')}")
                case "syncer_busy" | "syncer_stalled":
                    notes.append(str(event.get("message")))
                    self.is_syncer_busy = True
                case "syncer_started" | "seeded":
                    self.is_syncer_busy = False
                case "left" | "lost":
                    self.external_learners.discard(name)
                case "run_length":  # the plan, and then how the batch is divided
                    notes += [f"note: {part}" for part in str(event.get("message")).split("; ", 1)]
                case kind if kind in _NOTES:
                    notes.append(f"note: {event.get('message')}")
        return notes

    def _add(self, name: str) -> None:
        if name in self._learners:
            self.joined.add(name)
            return
        self.external_learners.add(name)
        if self._may_rename:  # it could be any of the supervised scripts, under a different name
            self.joined.update(self._learners)


def _read(tail: LineTail) -> Iterator[dict[str, Any]]:
    for line in tail.read():
        with suppress(ValueError):  # truncated by a full disk
            if isinstance(event := json.loads(line), dict):
                yield event
