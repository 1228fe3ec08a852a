"""The run's status as TensorBoard scalars by global step: in `run`, and in one subfolder per learner."""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean

from ..common.run.metrics import LoggedValue, Status
from ..common.run.tensorboard import EventWriter

MAX_LEARNERS = 64
"""Only this many learners get a subfolder. The values that the others log are written to `learners/_others`."""
MIN_SAMPLE_SECONDS, RESOLUTION = 0.9, 1000
"""Samples are the run time divided by RESOLUTION apart, so a week takes about 7,500."""
_RUN = ("learners_live", "merges", "tokens_reported", "tokens_merged", "tokens_lost", "bytes_up", "bytes_down")
_LEARNER = ("merged_share", "step_seconds", "rtt_ms", "uplink_mbit")


class TensorBoardExport:
    def __init__(self, folder: Path) -> None:
        self._writer = EventWriter(folder)
        self._names: set[str] = set()
        self._is_complete = False
        self._step, self._due_at = 0, -math.inf
        self._writer.write("run", 0, {})  # the evaluator writes events only if the folder exists

    def write_status(self, status: Status) -> None:
        now, run, learners = status
        step, is_over = run.step or 0, run.state in ("finished", "stopped")
        if self._is_complete or not (is_over or (step > self._step and now >= self._due_at)):
            return
        self._is_complete = is_over
        self._step, self._due_at = step, now + max(MIN_SAMPLE_SECONDS, (run.seconds or 0) / RESOLUTION)
        live = [learner for learner in learners if learner.state == "live"]
        scalars = {f"run/{name}": value for name in _RUN if (value := getattr(run, name)) is not None}
        if losses := [learner.loss for learner in live if learner.loss is not None]:
            scalars["loss/train"] = fmean(losses)
        self._writer.write("run", step, scalars)
        for learner in live:
            if self._has_subfolder(learner.name):
                own = {f"learner/{name}": getattr(learner, name) for name in _LEARNER} | {"loss/train": learner.loss}
                known = {tag: value for tag, value in own.items() if value is not None}
                self._writer.write(f"learners/{learner.name}", step, known)

    def write_logged(self, learner: str, values: Mapping[str, LoggedValue]) -> None:
        subfolder = f"learners/{learner if self._has_subfolder(learner) else '_others'}"
        for step in sorted({each.step for each in values.values()}):
            scalars = {f"logged/{name}": each.value for name, each in values.items() if each.step == step}
            self._writer.write(subfolder, step, scalars)

    def _has_subfolder(self, learner: str) -> bool:
        if len(self._names) < MAX_LEARNERS:
            self._names.add(learner)
        return learner in self._names
