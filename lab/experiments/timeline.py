"""Virtual time of the baselines: when each step of data-parallel, DiLoCo or a lone learner ends.

The baselines run on the same learners, links and failures as a decoupled run. Where the model is uncertain, it favors
them: a ring all-reduce reaches the full bandwidth, pays the latency only twice, and new learners join at no cost.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import islice, takewhile
from typing import NamedTuple

from decoupled_diloco.common.errors import SettingError

from ..simulator.bandwidth import BACKWARD_SHARE, bits_of
from ..simulator.learner_lifetimes import members_of
from ..simulator.settings import MOST_SECONDS, ClusterPlan, FailureModel


class Step(NamedTuple):
    """One optimizer step of all learners."""

    end: float
    """Virtual time at which the step ends, in seconds, including the communication that follows it."""
    shares: tuple[float, ...]
    """For each learner that is present, the share of its batch that it trains on."""
    bytes_sent: float = 0.0
    """Payload that all learners together send after this step."""


@dataclass(frozen=True)
class Timeline:
    """Steps of the baselines on one cluster."""

    plan: ClusterPlan
    failures: FailureModel
    seed: int
    parameters: int
    steps: int
    equal_time: bool = False
    """Take as many steps as fit into `steps` step times, instead of `steps` steps."""

    def lone(self) -> list[Step]:
        """Return the steps of the first learner, which is the fastest."""
        return self._limited(self._lockstep(self._durations(self.plan)[:1], all_reduces=False))

    def data_parallel(self) -> list[Step]:
        """Return the steps of elastic data-parallel training with bf16 gradients.

        Every step waits for the slowest learner, and the backward pass hides part of the all-reduce. All chips form one
        group, which pauses whenever it loses or regains a slice (arXiv 2604.21428, section 3.3).
        """
        if not self.plan.chips:
            return self._limited(self._lockstep(self._durations(self.plan), all_reduces=True))
        # Equal seeds give each learner its own copy of the whole cluster's failures.
        whole = replace(self.plan, learners=1)
        copies = [self._durations(whole)[0] for _ in range(self.plan.learners)]
        return self._limited(self._lockstep(copies, all_reduces=True))

    def diloco(self, sync_every: int, codec: str) -> list[Step]:
        """Return the steps of DiLoCo: learners run independently for `sync_every` steps, then wait and all-reduce."""
        seconds, sent = self._all_reduce(self.plan.learners, bits_of(codec))

        def steps() -> Iterator[Step]:
            learners, clocks = self._durations(self.plan), [0.0] * self.plan.learners
            for number, drawn in enumerate(zip(*learners, strict=True), 1):
                clocks = [clock + duration for clock, (duration, _) in zip(clocks, drawn, strict=True)]
                # The end includes a merge, since the run ends with one whichever step is its last.
                end, merges = max(clocks) + seconds, number % sync_every == 0
                yield Step(end, tuple(share for _, share in drawn), sent * merges)
                clocks = [end] * len(clocks) if merges else clocks

        *before, last = self._limited(steps())
        return [*before, last._replace(bytes_sent=sent)]

    def _lockstep(self, learners: list[Iterator[tuple[float, float]]], *, all_reduces: bool) -> Iterator[Step]:
        now, hidden = 0.0, BACKWARD_SHARE * self._step_seconds
        while True:
            present = learners if now >= self.plan.late_seconds else learners[: self.plan.learners]
            durations, shares = zip(*map(next, present), strict=True)
            seconds, sent = self._all_reduce(len(present), 16) if all_reduces else (0.0, 0.0)
            now += max(durations) + max(0.0, seconds - hidden)
            yield Step(now, shares, sent)

    def _all_reduce(self, learners: int, bits: int) -> tuple[float, float]:
        """Return the seconds of a ring all-reduce, and the bytes that all learners together send."""
        each = self.parameters * bits * 2 * (learners - 1) / learners
        transfer = each / (self.plan.megabit * 1e6) if self.plan.megabit else 0.0
        return transfer + 2 * self.plan.latency_seconds, learners * each / 8

    def _durations(self, plan: ClusterPlan) -> list[Iterator[tuple[float, float]]]:
        """Return, for each learner, the seconds (with the pause before it) and the batch share of each step."""

        def of(number: int) -> Iterator[tuple[float, float]]:
            member = members_of(plan, self.failures, self.seed, MOST_SECONDS)[number]
            ((stretches, _),) = member.incarnations
            before = member.joins_at
            for stretch in stretches:
                yield stretch.end - before, stretch.share
                before = stretch.end

        return [of(number) for number in range(plan.learners + plan.late)]

    @property
    def _step_seconds(self) -> float:
        return self.plan.step(self.failures.step_seconds)

    def _limited(self, steps: Iterator[Step]) -> list[Step]:
        if not self.equal_time:
            return list(islice(steps, self.steps))
        if taken := list(takewhile(lambda step: step.end <= self.steps * self._step_seconds, steps)):
            return taken
        raise SettingError(f"not even one step fits into the time of {self.steps} steps; use a faster link")
