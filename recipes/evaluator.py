"""Evaluator process: follows the public model as an observer and evaluates it on held-out data.

It uses one thread, and the CPU time that the learners leave idle. It writes two files into the run's folder: text.json
(the data's metadata and the baseline losses) and evaluations.jsonl (one line per evaluation).
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import fields
from pathlib import Path

import msgspec
import torch
from safetensors.torch import load_file
from torch import nn

from ..common.config import LearnerConfig, RunSettings, check_bounds
from ..common.errors import SettingError
from ..common.files import write_json
from ..common.log import get_logger
from ..common.process import outcome
from ..common.process.signals import stop_exit_code
from ..common.run import stored
from ..common.run.evaluation import EvaluationRow
from ..common.run.folder import REPORTED_PART, STATE, TENSORS, TUNING_PART, Part, RunFolder
from ..common.run.tensorboard import EventWriter, is_installed
from ..common.tensors.device import select_device
from ..common.tensors.fragmentation import balanced_plan
from ..learner.arguments import deployed_as
from ..learner.model.local_model import LocalModel
from ..learner.net.discovery import discover
from ..learner.observer import Observer
from ..syncer.storage.catalog import VersionZeroState
from .catalogue import task_of
from .process_startup import StopFlag
from .task import DataSet, Size, Task, check_exists

log = get_logger("evaluator")

PARTS = (TUNING_PART, REPORTED_PART)
"""The held-out splits on which the final model is evaluated."""
POLL_SECONDS = 0.2
"""Interval between checks for the end of the run."""


def main(
    config: LearnerConfig,
    data: Path | None,
    eval_every_seconds: float,
    device: str = "",
    on_finished: Callable[[int], None] = lambda _: None,
) -> int:
    """Evaluate the run at `config.broker` until it finishes or a stop signal arrives, and return the exit code.

    `on_finished` is called with the model's size in bytes after the last evaluation of a finished run. Raises a
    DilocoError if there is no run, the run trains on a different dataset, or the dataset cannot be read.
    """
    check_bounds("eval_every", eval_every_seconds, above=0)
    check_exists(data)
    StopFlag()
    torch.set_num_threads(1)
    try:
        heartbeat = discover(config.broker, config.run, config.join_timeout_seconds, config.key, config.name)
        task = task_of(heartbeat, data)
        settings = RunSettings.from_map(heartbeat.settings)
        if heartbeat.data_hash and heartbeat.data_hash != task.data.sha256:
            raise SettingError(
                f"run {heartbeat.run} trains on a different dataset than {task.data.source}; pass the run's --data"
            )
        model = task.model(settings.seed).to(select_device(device or "auto", "--eval-device"))
        evaluator = Evaluator(config.directory or Path(), task, model, settings.seed, start_step=settings.start_step)
        evaluator.write_data_facts()
        with deployed_as(config):
            observer = Observer(config.broker, model, run=heartbeat.run, name=config.name, key=config.key)
        with observer:
            outcome.record_join()
            follow(observer, evaluator, eval_every_seconds)
        on_finished(sum(each.nbytes for each in model.parameters()))
    except OSError as error:
        raise SettingError(f"cannot write evaluations: {error}; check --dir and the disk") from error
    except KeyboardInterrupt:
        log.info("evaluator_left", cpu_seconds=round(time.process_time(), 2))
        return stop_exit_code()
    log.info("evaluator_finished", cpu_seconds=round(time.process_time(), 2))
    return 0


def follow(observer: Observer, evaluator: Evaluator, every_seconds: float) -> None:
    """Evaluate the initial model in full, then the newest model periodically, and the final model in full.

    If merging has begun, the initial model is read from the run's folder; on a different machine it is skipped.
    """
    if not evaluator.has_version_zero:
        is_at_version_zero = not any(observer.load())
        if is_at_version_zero or evaluator.load_version_zero():
            evaluator.evaluate_in_full([REPORTED_PART], evaluator.start_step, [0] * len(observer.versions))
    while not observer.finished:
        due = time.monotonic() + every_seconds
        while not observer.finished and time.monotonic() < due:
            observer.check()
            time.sleep(POLL_SECONDS)
        if not observer.finished and any(versions := observer.load()):  # a run may wait hours for its learners
            evaluator.evaluate(REPORTED_PART, "small", observer.loaded_step, versions)
    evaluator.evaluate_in_full(PARTS, observer.progress.step, observer.load())


class Evaluator:
    """Evaluates a model and appends the results to the run's folder, after those of any earlier evaluator."""

    def __init__(
        self,
        folder: Path,
        task: Task,
        model: nn.Module,
        seed: int,
        clock: Callable[[], float] = time.monotonic,
        *,
        start_step: int = 0,
    ) -> None:
        self._folder = folder
        self._task = task
        self._model = model
        self._seed = seed
        self.start_step = start_step
        self._path = folder / "evaluations.jsonl"
        with suppress(FileNotFoundError):  # a killed evaluator may have left a partial line
            os.truncate(self._path, self._path.read_bytes().rfind(b"\n") + 1)
        earlier = RunFolder(folder).evaluations()
        self.has_version_zero = any(row["t"] == start_step and row["size"] == "full" for row in earlier)
        events = RunFolder(folder).tensorboard  # a syncer with --tensorboard has created it
        self._events = EventWriter(events) if events.is_dir() and is_installed() else None
        self._clock = clock
        self._start = clock() - max((row["seconds"] for row in earlier), default=0.0)

    def write_data_facts(self) -> None:
        data = {field.name: getattr(self._task.data, field.name) for field in fields(DataSet)}
        baselines = {part: self._task.baselines(part) for part in PARTS}
        write_json(self._folder / "text.json", data | {"baselines": baselines})
        log.info("text_ready", source=data["source"], size=data["tokens"], sha256=data["sha256"][:16])

    def load_version_zero(self) -> bool:
        """Load the run's initial weights from the syncer's checkpoint. Return False if it is not on this machine."""
        saved = RunFolder(self._folder).version_zero
        try:
            state = stored.decode(saved(STATE).read_bytes(), VersionZeroState)
            tensors = load_file(saved(TENSORS))
        except FileNotFoundError:
            return False
        plan = balanced_plan(state.layout, state.fragments)
        LocalModel(self._model, plan).load_public([tensors[f"public.{p}"] for p in range(plan.P)])
        return True

    def evaluate_in_full(self, parts: Sequence[Part], t: int, versions: Sequence[int]) -> None:
        """Evaluate the initial or final model, of global step `t`, in full on each of the held-out `parts`.

        It is also evaluated on the smaller sample of the periodic evaluations, so that the losses can be compared.
        """
        self.evaluate(REPORTED_PART, "small", t, versions)
        for part in parts:
            self.evaluate(part, "full", t)

    def evaluate(self, part: Part, size: Size, t: int, versions: Sequence[int] = ()) -> None:
        """Evaluate the model of global step `t` on the held-out `part`, and append the result.

        With the fragments' `versions`, the result competes for the best checkpoint.
        """
        before = time.process_time()
        loss = float(self._task.evaluate(self._model, part, size, self._seed))
        row = EvaluationRow(
            seconds=round(self._clock() - self._start, 3),
            t=t,
            part=part,
            size=size,
            val_loss=round(loss, 6),
            cpu_seconds=round(time.process_time() - before, 3),
        )
        with self._path.open("ab", buffering=0) as file:
            file.write(stored.encode(row.replace(versions=list(versions) or None)) + b"\n")
        if self._events is not None and part == REPORTED_PART:
            self._events.write(f"evaluator/{size}", t, {"loss/validation": loss})
        fields = msgspec.to_builtins(row)
        del fields["part"]  # the log uses this key for the component that writes
        log.info("evaluated", held_out=part, **fields)
