"""The run's status as TensorBoard scalars by global step: in `run`, and in one subfolder per learner."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from statistics import fmean

from ...common.run.metrics import LoggedValue, Status, newest_logged
from ...common.run.tensorboard import EventWriter

MAX_LEARNERS = 64
"""Only this many learners get a subfolder. The values that the others log are written to `learners/_others`."""
_OTHERS = "learners/_others"
MIN_SAMPLE_SECONDS = 0.9
RESOLUTION = 1000
"""Status samples are max(MIN_SAMPLE_SECONDS, run time / RESOLUTION) apart, so a week has about 7,500."""
_RUN = ("learners_live", "merges", "tokens_reported", "tokens_merged", "tokens_lost", "bytes_up", "bytes_down")
_LEARNER = ("merged_share", "weight_share", "step_seconds", "rtt_ms", "uplink_mbit")


class TensorBoardExport:
    def __init__(self, folder: Path) -> None:
        self._writer = EventWriter(folder)
        self._names: set[str] = set()
        self._is_complete = False
        self._step = 0
        self._due_at = -math.inf
        self._interval = 0.0
        self._logged: dict[tuple[str, str], LoggedValue] = {}
        """The newest unwritten value of each (subfolder, name)."""
        self._logged_at: dict[tuple[str, str], float] = {}
        self._writer.write("run", 0, {})  # the evaluator writes events only if the folder exists

    def write_status(self, status: Status) -> None:
        now = status.at
        run = status.run
        step = run.step or 0
        is_over = run.state in ("finished", "stopped")
        self._interval = 0.0 if is_over else (run.seconds or 0) / RESOLUTION
        self._drop_unlisted(status)
        self._flush_logged(list(self._logged))
        if self._is_complete or not (is_over or (step > self._step and now >= self._due_at)):
            return
        self._is_complete = is_over
        self._step = step
        self._due_at = now + max(MIN_SAMPLE_SECONDS, self._interval)
        live = [learner for learner in status.learners if learner.state == "live"]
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
        subfolder = f"learners/{learner}" if self._has_subfolder(learner) else _OTHERS
        self._logged |= {(subfolder, name): each for name, each in values.items()}
        if subfolder != _OTHERS:  # the next status decides which of those are written
            self._flush_logged((subfolder, name) for name in values)

    def _drop_unlisted(self, status: Status) -> None:
        """Drop pending `_others` values whose names the status does not list, so that their number stays bounded."""
        listed = newest_logged(status.learners)
        now = time.monotonic()
        for subfolder, name in list(self._logged):
            if subfolder == _OTHERS and name not in listed:
                del self._logged[subfolder, name]
        self._logged_at = {key: at for key, at in self._logged_at.items() if now - at < self._interval}

    def _flush_logged(self, keys: Iterable[tuple[str, str]]) -> None:
        """Write each metric at most once per interval, so that logging cannot fill the write-ahead log's disk."""
        now = time.monotonic()
        events = defaultdict[tuple[str, int], dict[str, float | None]](dict)
        for subfolder, name in keys:
            if now - self._logged_at.get((subfolder, name), -math.inf) >= self._interval:
                self._logged_at[subfolder, name] = now
                logged = self._logged.pop((subfolder, name))
                events[subfolder, logged.step][f"logged/{name}"] = logged.value
        for subfolder, step in sorted(events):
            self._writer.write(subfolder, step, events[subfolder, step])

    def _has_subfolder(self, learner: str) -> bool:
        if len(self._names) < MAX_LEARNERS:
            self._names.add(learner)
        return learner in self._names
