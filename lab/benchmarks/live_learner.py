"""Learner process of the live benchmarks: a model of square linear layers, and a loop for each benchmark."""

from __future__ import annotations

import json
import math
import sys
import threading
import time
from pathlib import Path
from statistics import fmean

import torch
from decoupled_diloco.common.process.signals import die_with
from decoupled_diloco.common.tensors.fragments import ALIGN
from decoupled_diloco.learner.session import Session, join
from torch import nn

from .processes import Reporter
from .settings import WIDTH, LiveBench
from .timing import thread_cpu_seconds

BATCH = 64
SYNC_PAUSE_SECONDS = 0.002
"""Pause between calls of session.step() for a learner that does not train."""
DEVICE_STEP_SECONDS = 0.05
"""Step time of the running learners in the join benchmark. They sleep, as if training on their own devices."""
WARM_UP_SECONDS = 3.0
LEAST_STEPS = 5
PATIENCE_SECONDS = 60.0
"""Longest wait for the first synchronization."""
JOINS = 3


class Window:
    """A measurement window: a minimum duration and, in a run, at least one full synchronization."""

    def __init__(self, seconds: float, session: Session | None = None) -> None:
        self._session, self._first = session, sum(session.adapter.versions) if session else 0
        self._began = time.perf_counter()
        self._end = self._began + seconds

    def is_open(self) -> bool:
        now = time.perf_counter()
        return now < self._end or (
            self._session is not None and self.syncs() < 1 and now < self._end + PATIENCE_SECONDS
        )

    def seconds(self) -> float:
        return time.perf_counter() - self._began

    def syncs(self) -> float:
        """Return the number of full synchronizations so far."""
        return (
            (sum(self._session.adapter.versions) - self._first) / len(self._session.adapter.versions)
            if self._session
            else 0.0
        )


class TimedSession:
    """Times session.step() against plain copies of the model's fragments out and in.

    Copies are timed in every third step and session.step() in the others. Both run right after training, where cold
    caches make them twice as slow. Alternating steps would not work: the syncer requests a fragment every fourth step,
    so all captures might fall into untimed steps.
    """

    def __init__(self, session: Session, model: nn.Module, fragments: int) -> None:
        self._session, parameters = session, list(model.parameters())
        self._fragments = [parameters[i::fragments] for i in range(fragments)]
        self._rooms = [[torch.zeros_like(each) for each in fragment] for fragment in self._fragments]
        self._copies: list[float] = []
        self._steps: list[float] = []
        self._number = 0

    def step(self) -> float:
        """Call session.step() and return its duration in seconds."""
        self._number += 1
        if is_copied := self._number % 3 == 0:
            self._copy()
        began = time.perf_counter()
        self._session.step(tokens=BATCH)
        seconds = time.perf_counter() - began
        if not is_copied:
            self._steps.append(seconds)
        return seconds

    @torch.no_grad()
    def _copy(self) -> None:
        index, is_in = divmod(len(self._copies) % (2 * len(self._fragments)), 2)
        model, room = self._fragments[index], self._rooms[index]
        began = time.perf_counter()
        torch._foreach_copy_(*((model, room) if is_in else (room, model)))
        self._copies.append(time.perf_counter() - began)

    def mean_step(self) -> float:
        return fmean(self._steps)

    def mean_copy(self) -> float:
        """Return the seconds needed to copy the whole model out and in."""
        return 2 * len(self._fragments) * fmean(self._copies)


class LiveLearner:
    """One learner, from its model to its last report."""

    def __init__(self, reporter: Reporter, plan: LiveBench, address: str, name: str) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        self.reporter, self.plan, self.address, self.name = reporter, plan, address, name
        self.model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(plan.million)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-5)
        self.batch = torch.randn(BATCH, WIDTH)
        self.extra_seconds = plan.slow_ms / 1000 if name == f"learner-{plan.learners - 1}" else 0.0

    def join(self, name: str = "") -> Session:
        return join(self.model, self.optimizer, address=self.address, name=name or self.name)

    # --- loops -------------------------------------------------------------------------------------------------------
    def sync(self) -> None:
        """Call step() continuously, so that merges follow one another as fast as the pipeline allows."""
        with self.join() as session:

            def keep_stepping(seconds: float) -> None:
                """Every merge needs this learner, so a pause would stall those whose window is still open."""
                self._step_with_pauses(session, SYNC_PAUSE_SECONDS, Window(seconds))

            link = next(thread for thread in threading.enumerate() if thread.name.startswith("diloco-link"))
            self.reporter.meet("joined")
            self._step_with_pauses(session, SYNC_PAUSE_SECONDS, Window(WARM_UP_SECONDS, session))
            self.reporter.meet("warm", keep_stepping)
            cpu, window = thread_cpu_seconds(link), Window(self.plan.seconds, session)
            inside = self._step_with_pauses(session, SYNC_PAUSE_SECONDS, window)
            self.reporter.report(
                "done",
                seconds=window.seconds(),
                inside=inside,
                link=thread_cpu_seconds(link) - cpu,
                syncs=window.syncs(),
            )
            self.reporter.meet("left", keep_stepping)

    def stall(self) -> None:
        """Train alone, then in the run, then alone again."""
        self._train(Window(0.0))
        self.reporter.meet("built")
        before = self._train(Window(self.plan.seconds / 4))
        self.reporter.meet("alone")
        with self.join() as session:
            self.reporter.meet("joined")
            self._train(Window(0.0, session), TimedSession(session, self.model, self.plan.fragments))
            window, timed = (
                Window(self.plan.seconds / 2, session),
                TimedSession(session, self.model, self.plan.fragments),
            )
            together = self._train(window, timed)
            syncs = window.syncs()
            self.reporter.meet("together")
        self.reporter.meet("left")
        alone = before + self._train(Window(self.plan.seconds / 4))
        self.reporter.report(
            "done",
            alone=fmean(alone),
            together=fmean(together),
            inside=timed.mean_step(),
            copy=timed.mean_copy(),
            syncs_per_step=syncs / len(together),
        )

    def run(self) -> None:
        """Take regular steps until the benchmark ends."""
        with self.join() as session:
            self._step_with_pauses(session, DEVICE_STEP_SECONDS, Window(WARM_UP_SECONDS, session))
            self.reporter.report("running")
            self._step_with_pauses(session, DEVICE_STEP_SECONDS, Window(math.inf))

    def late(self) -> None:
        """Join a run in progress several times, each time under a new name."""
        seconds = []
        for turn in range(JOINS):
            began = time.perf_counter()
            with self.join(f"{self.name}-{turn}"):
                seconds.append(time.perf_counter() - began)
        self.reporter.report("done", join_seconds=seconds)

    # --- steps -------------------------------------------------------------------------------------------------------
    def _step_with_pauses(self, session: Session, pause_seconds: float, window: Window) -> float:
        """Change a few columns of every matrix, and call step(). Returns the seconds spent in step().

        That is cheap here, but the syncer has as much to do as after real training: no block of the codec is zero, and
        each delta has a stiff direction, so it is flattened.
        """
        columns = [weight.detach()[:, ::ALIGN] for weight in self.model.parameters()]
        inside = 0.0
        while window.is_open():
            time.sleep(pause_seconds)
            torch._foreach_add_(columns, 1e-6)
            self.optimizer.step()
            began = time.perf_counter()
            session.step(tokens=BATCH)
            inside += time.perf_counter() - began
        return inside

    def _train(self, window: Window, session: TimedSession | None = None) -> list[float]:
        """Train for at least a few steps, and return the duration of each."""
        times: list[float] = []
        while window.is_open() or len(times) < LEAST_STEPS:
            began = time.perf_counter()
            time.sleep(self.extra_seconds)
            output = self.model(self.batch)
            (output * output).mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad(set_to_none=True)
            times.append(time.perf_counter() - began)
            if session is not None:
                times[-1] += session.step()
        return times


if __name__ == "__main__":
    parent, folder, own_name, broker, loop, options = sys.argv[1:]
    die_with(int(parent))
    learner = LiveLearner(Reporter(Path(folder), own_name), LiveBench.of(json.loads(options)), broker, own_name)
    getattr(learner, loop)()
    time.sleep(math.inf)  # the benchmark kills this process
