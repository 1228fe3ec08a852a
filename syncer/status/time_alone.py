"""Estimates how long the fastest machine would have needed for the run's work without the others. No I/O.

Example: the run has completed 2 of the script's epochs, in whatever number of passes. Learner a takes 100 steps of
3 s per epoch. Learner b has twice the batch size, and takes 50 steps of 4 s. So b is the fastest, and would have needed
400 s. If its first step took 30 s more because it compiled the model, that is added once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from ...common.hardware import Hardware
from ...common.net.messages import Who
from ...common.schema import Record
from ..rounds.membership import SHARED_SITE, STEP_SECONDS_FLOOR
from ..rounds.rounds import Rounds

KEPT = 16
"""Only this many of the fastest processes are remembered, because every log entry includes them."""


class _Speed(Record, frozen=True, kw_only=True):
    """The measured training speed of one learner process, and its hardware."""

    who: Who
    steps: int
    step_seconds: float
    first_step_seconds: float
    batch: float
    """The work of one step: in epochs if the run shares them, and otherwise in tokens."""
    sharers: int
    """The largest number of learners that have used this learner's hardware at once, including itself."""
    hardware: Hardware

    @property
    def potential(self) -> float:
        """The estimated work per second of this learner if it did not share its hardware."""
        return self.sharers * self.batch / self.step_seconds


@dataclass
class TimeAlone:
    """Estimates the time that the fastest learner would need alone, from the speeds of current and former learners."""

    speeds: list[_Speed] = field(default_factory=list)
    has_several_datasets: bool = False

    def update(self, rounds: Rounds) -> None:
        """Update each learner's measured speed from its latest heartbeat."""
        shared = rounds.shared
        members = rounds.members.by_name.values()
        speeds = {speed.who: speed for speed in self.speeds}
        self.has_several_datasets |= len({member.site for member in members} - {SHARED_SITE}) > 1
        for member in members:
            report = member.heartbeat
            if report is None or not (report.mean_step_seconds and report.local_steps):
                continue
            if shared is None:
                batch = report.tokens / report.local_steps
            elif rounds.division.has_job_data(member):
                batch = shared.job.step_work(member.epochs_per_step) * shared.job.epochs / shared.job.total
            else:
                continue
            speeds[member.who] = _Speed(
                who=member.who,
                steps=report.local_steps,
                step_seconds=max(report.mean_step_seconds, STEP_SECONDS_FLOOR),
                first_step_seconds=report.first_step_seconds,
                batch=batch,
                sharers=speeds[member.who].sharers if member.who in speeds else 1,
                hardware=member.process.hardware,
            )
        self.speeds = sorted(speeds.values(), key=lambda speed: -speed.potential)[:KEPT]
        in_use = {member.who: member.process.hardware for member in rounds.members.live()}
        for index, speed in enumerate(self.speeds):
            if speed.who in in_use:
                sharers = sum(map(speed.hardware.overlaps, in_use.values()))
                self.speeds[index] = speed.replace(sharers=max(speed.sharers, sharers))

    def metrics(self, rounds: Rounds) -> dict[str, Any]:
        """Return the `alone_*` fields of `RunMetrics`, or none of them if there is no fair comparison."""
        by_hardware = defaultdict[Hardware, list[_Speed]](list)
        for speed in self.speeds:
            by_hardware[speed.hardware].append(speed)
        fastest = max(map(_pooled, by_hardware.values()), key=lambda speed: speed.potential, default=None)
        if fastest is None or not fastest.batch:
            return {}
        if fastest.sharers > 1:
            return {}  # its speed alone was never measured
        others = [hardware for hardware in by_hardware if not hardware.overlaps(fastest.hardware)]
        if not others:
            return {}  # it was alone
        if rounds.shared is not None:
            inherited = rounds.shared.job.epochs * rounds.settings.start_step / rounds.settings.steps  # from --init
            epochs = rounds.shared.trained_epochs - inherited
            steps = epochs / fastest.batch
            work = {"alone_epochs": round(epochs, 6)} if rounds.shared.job.has_epochs else {}
        elif self.has_several_datasets:
            return {}  # no machine could have done this job
        else:
            steps = rounds.clock.t - rounds.settings.start_step
            work = {"alone_tokens": round(steps * fastest.batch)}
        if steps < 1:
            return {}
        return work | {
            "alone_steps": round(steps),
            "alone_seconds": round(fastest.first_step_seconds + (steps - 1) * fastest.step_seconds, 3),
            "alone_learner": fastest.who[0],
            "alone_is_machine": all(hardware.machine != fastest.hardware.machine for hardware in others),
        }


def _pooled(speeds: Sequence[_Speed]) -> _Speed:
    """Average the processes that have run on the same hardware, such as a learner and its restarts."""
    steps = sum(speed.steps for speed in speeds)
    return max(speeds, key=lambda speed: speed.steps).replace(
        step_seconds=sum(speed.steps * speed.step_seconds for speed in speeds) / steps,
        batch=sum(speed.steps * speed.batch for speed in speeds) / steps,
        sharers=max(speed.sharers for speed in speeds),
    )
