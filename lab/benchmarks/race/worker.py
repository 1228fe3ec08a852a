"""What all methods have in common: the model, the data, the training step and the measurements."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ...experiments.jobs import JOBS, loss_of
from ...experiments.same_job import optimizer_for
from .events import MACHINES, Event, EventLog, Kind, first_times
from .trials import JOB_NAME, SITUATIONS, Trial

JOB = JOBS[JOB_NAME]
MICRO_BATCH_ROWS = JOB.batch_size // JOB.accumulation_steps
SNAPSHOTS = 20
NEAR_FRACTIONS = {"alone": 1.0, "torchft-balanced": 0.75}
"""The near machine's part of each batch, for the methods that do not halve it."""
MicroBatch = tuple[Tensor, ...]
"""Inputs, targets and row numbers."""


class Worker:
    """The training process of one machine, in the trial whose files are in `folder`."""

    def __init__(self, trial: Trial, machine: str, folder: Path) -> None:
        torch.manual_seed(trial.seed)
        rows = trial.steps * JOB.batch_size
        problem = JOB.problem(rows, None)
        columns = (torch.split(column, MICRO_BATCH_ROWS) for column in (*problem.train, torch.arange(rows)))
        self.trial = trial
        self.machine = machine
        self.folder = folder
        self.situation = SITUATIONS[trial.situation]
        self.model = problem.model
        self.optimizer = optimizer_for(JOB, self.model)
        self.micro_batches: list[MicroBatch] = list(zip(*columns, strict=True))
        self._log = EventLog(folder)
        self.is_restarted = machine == "far" and "killed" in first_times(self._log.read())
        self._has_rejoined = False
        self._steps = 0
        self._cpu_seconds = 0.0

    def scheduled_step(self, model: nn.Module, step: int) -> None:
        """Train on this machine's fixed part of the job's batch number `step`."""
        first = step * JOB.accumulation_steps
        batch = self.micro_batches[first : first + JOB.accumulation_steps]
        split = round(NEAR_FRACTIONS.get(self.trial.method, 0.5) * len(batch))
        own = batch[:split] if self.machine == "near" else batch[split:]
        self.step(model, own, JOB.rate(step / self.trial.steps))

    def step(self, model: nn.Module, micro_batches: Sequence[MicroBatch], lr: float) -> float:
        """Take an optimizer step with `self.model` or a wrapper of it, log its rows, and return its loss."""
        if self._steps % (self.trial.steps // SNAPSHOTS) == 0:
            self._snapshot()
        if self._steps == 0:
            self._record("started")
            self._cpu_seconds = time.thread_time()
        no_sync = model.no_sync if isinstance(model, DistributedDataParallel) else nullcontext
        total = 0.0
        for number, (inputs, targets, _) in enumerate(micro_batches, 1):
            is_last = number == len(micro_batches)
            with nullcontext() if is_last else no_sync():
                loss = loss_of(model, (inputs, targets)) / len(micro_batches)
                torch.autograd.backward(loss)
            total += loss.item()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0, foreach=True)
        self._slow_down()
        self.optimizer.param_groups[0]["lr"] = lr
        self.optimizer.step()
        self.optimizer.zero_grad()
        self._steps += 1
        self._record("step", rows=tuple(row for *_, numbers in micro_batches for row in numbers.tolist()))
        return total

    def wait_for_peer(self) -> None:
        """Return when both machines have called this method."""
        self._record("ready")
        while sum(event.kind == "ready" for event in self._log.read()) < len(MACHINES):
            time.sleep(0.01)

    def note_synchronization(self) -> None:
        """Report a completed synchronization. The first one after a restart shows that this machine has rejoined."""
        if self.is_restarted and not self._has_rejoined:
            self._has_rejoined = True
            self._record("rejoined")

    def finish(self) -> None:
        """Report that the model is final. On the near machine, this stops the clock."""
        if self.machine == "near":
            self._snapshot()
            self._record("finished")

    def _slow_down(self) -> None:
        """Stretch the CPU time since the last call, but not the time spent waiting for the network."""
        if self.machine == "far" and self.situation.slowdown > 1:
            time.sleep((self.situation.slowdown - 1) * (time.thread_time() - self._cpu_seconds))
            self._cpu_seconds = time.thread_time()

    def _snapshot(self) -> None:
        """Save the weights for after the run, because evaluating them takes as long as many steps."""
        if self.machine == "near":
            event = Event(kind="snapshot")
            torch.save(self.model.state_dict(), self.folder / event.snapshot_name)
            self._log.append(event)

    def _record(self, kind: Kind, rows: tuple[int, ...] = ()) -> None:
        self._log.append(Event(kind=kind, machine=self.machine, rows=rows))
