"""Assigns the rows of a run's epochs to its learners, and counts those that have been trained on. No I/O.

Each position (common/epochs.py) is unassigned, assigned to one learner, or done. An assignment holds about a minute of
its learner's work, and is refilled when half of that is left. Near the end, it holds the learner's share of the
remaining rows instead, so that all learners finish together.

Example: 900 rows remain, all assigned to a. Then b joins, which is twice as fast. Its share is 600 rows, and since none
are unassigned, it takes them from the end of a's assignment. If b leaves, its unfinished rows are assigned to a again.

With extra passes, the sequence of positions continues beyond the script's epochs, and its end moves as learners come
and go. If three learners as fast as a joined instead of b, the 900 rows would first be extended to 1,429.

Both sides repeat their whole state in each heartbeat. A lost message, or a restart from a log entry that is a few
seconds old, therefore needs no handling of its own.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Any

from ...common.config import MAX_DATASET_SIZE, Compensation
from ...common.epochs import (
    ASSIGNED_RANGES,
    SHORT_JOB_STEPS,
    AssignedRows,
    Job,
    JobState,
    Range,
    joined,
    round_up,
    size_of,
    split,
    without,
)
from .length import ABSENT_LEARNER_SECONDS
from .membership import PRIVATE_SITE, SHARED_SITE, Member, Membership, prefer

ASSIGNMENT_SECONDS = 60.0
ASSIGNMENT_STEPS = 128
"""A learner is assigned dataset rows for ASSIGNMENT_SECONDS or ASSIGNMENT_STEPS typical steps, whichever is longer:
enough for a syncer restart and for prefetching.
"""
EXPIRY_SECONDS = 10.0
EXPIRY_STEPS = 32
"""A learner's assigned dataset rows may go to others once it has made no progress for EXPIRY_SECONDS or EXPIRY_STEPS
typical steps, whichever is longer.
"""
UNTIMED_STEP_SECONDS = 1.0
"""The step time assumed until a learner has timed a step, while all are loading data or compiling."""
EPOCH_FACTOR_TOLERANCE = 0.01
"""Runs with several learners make extra passes over the data. These are replanned only if the remaining work would
change by more than this fraction, since measured speeds fluctuate.
"""


@dataclass
class _Holder:
    """The dataset rows that are assigned to one learner process, and its progress on them."""

    incarnation: int
    counted_steps: float = 0
    ranges: list[Range] = field(default_factory=list)
    advanced_at: float = 0.0
    """When the learner last completed a step on its assigned rows, or was ready for one but had no rows."""
    speedup: float = 0.0
    """The rows per second of all learners, divided by this learner's; 0 while it does not take part in the job."""
    batch: float = 1.0
    """The number of rows that the learner covers in one step."""
    share: float = 1.0
    """See `AssignedRows.share`."""


class SharedEpochs:
    """Assigns dataset rows to learners and tracks their progress, in a run whose length is given in epochs.

    Args:
        job: The size of the work.
        initial_learners: The number of learners at the start. A global step is as much work as one step of each.
        compensation: See `RunSettings.compensation`.
        site: The first learner's `Member.site`, which identifies the dataset if that learner gave a hash.

    Attributes:
        passes: Passes over the data by all learners, including steps on rows that were not assigned.
        refills: Increases when a learner gets more rows, which must be announced at once.
        fraction_per_second: The part of the job that the learners complete in a second, at their current speeds.
        unread_ratio: If the learners read a stream: its unread rows, divided by the read ones. Set by the caller.
    """

    def __init__(self, job: Job, initial_learners: int, compensation: Compensation, *, site: str) -> None:
        self.job = job
        self._initial_learners = initial_learners
        self.passes = 0.0
        self.refills = 0
        self.fraction_per_second = 0.0
        self.unread_ratio = math.inf
        self._compensation = compensation
        self._site = site
        # These count rows over all epochs: those trained on, those still to train on, and the end of the plan.
        self._done = 0
        self._remaining = job.total
        self._end = job.total
        self._epoch_factor = 1.0
        self._unassigned: list[Range] = [(0, job.total)]
        self._holders: dict[str, _Holder] = {}
        self._learners = 1.0

    def skip(self, fraction: Fraction) -> None:
        """Start after this fraction of the job, because the run continues from a checkpoint."""
        self._done = math.floor(fraction * self.job.total)
        self.passes = float(fraction) * self.job.epochs
        self._unassigned = [(self._done, self.job.total)]
        self._remaining = self.job.total - self._done

    @property
    def trained_epochs(self) -> float:
        """How many of the script's epochs are done, not counting the extra passes over the data that the run adds."""
        return self._progress * self.job.epochs / self.job.total

    @property
    def planned_passes(self) -> float:
        """The passes over the data that the whole run takes if its learners stay as they are."""
        return (self._done + self._remaining) * self.job.epochs / self.job.total

    def global_step(self, run_steps: int) -> int:
        """Return the global step, which reaches `run_steps` only with the last row."""
        return self.job.steps_in(self._progress) * run_steps // self.job.steps

    def state(self) -> JobState:
        learners = 1.0 if self._compensation == "off" or self.job.keeps_steps else self._learners
        return JobState(self._progress, size_of(self._unassigned), learners, self._epoch_factor)

    def assignments(self) -> tuple[AssignedRows, ...]:
        return tuple(
            AssignedRows(name, holder.incarnation, holder.speedup, tuple(holder.ranges[:ASSIGNED_RANGES]), holder.share)
            for name, holder in self._holders.items()
            if holder.speedup
        )

    def update(self, members: Membership, quorum: int, returning: Collection[str], now: float) -> None:
        """Count the rows in the learners' latest heartbeats, and then adjust the assignments.

        Args:
            members: The run's members.
            quorum: Below this many learners nothing is merged, so no rows are assigned.
            returning: The learners that have not reconnected to a restarted syncer yet. They keep their assignments.
            now: The time in seconds.
        """
        self._track(members, now)
        if returning:
            return
        self._count_reports(members, now)

        workers = self._workers(members, now) if len(members.staying()) >= quorum else []
        for name in self._holders.keys() - {member.name for member in workers}:
            self._release(self._holders[name], keep=0)
            self._holders[name].speedup = 0.0
        if not workers:
            return
        step_seconds = members.typical_step_seconds() or UNTIMED_STEP_SECONDS
        expired_before = now - max(EXPIRY_SECONDS, EXPIRY_STEPS * step_seconds)
        active = prefer(workers, lambda m: m.state == "live" and self._holders[m.name].advanced_at >= expired_before)
        speeds = self._speeds(workers, step_seconds)
        self._update_epoch_factor(active, speeds)
        self._measure(active, speeds)
        self._refill(self._targets(active, speeds, step_seconds))

    def _workers(self, members: Membership, now: float) -> list[Member]:
        """Return the learners that are assigned dataset rows."""
        eligible = [member for member in members.by_name.values() if self._takes_part(member)]
        if all(member.is_out_of_data or now - member.heard_at >= ABSENT_LEARNER_SECONDS for member in eligible):
            # Nobody will train on the job's rows anymore. Steps on other data count instead, so that the run ends.
            eligible = list(members.by_name.values())
        return [member for member in eligible if member.wants_rows]

    def _speeds(self, workers: list[Member], untimed_step_seconds: float) -> dict[str, float]:
        """Return each learner's rows per second."""
        speeds = {}
        for member in workers:
            step_seconds = member.credible_step_seconds if member.step_seconds else untimed_step_seconds
            speeds[member.name] = self._batch(member) / step_seconds
        return speeds

    def has_same_data(self, member: Member) -> bool:
        has_other_size = self.job.rows and member.dataset_size not in (0, self.job.rows)
        has_other_hash = self._site != SHARED_SITE and member.site not in (SHARED_SITE, self._site)
        return not (has_other_size or has_other_hash or member.site.startswith(PRIVATE_SITE))

    def _takes_part(self, member: Member) -> bool:
        return self.has_same_data(member) and not member.is_excluded

    def _batch(self, member: Member) -> float:
        """Return the rows in one of the learner's steps."""
        return self.job.batch(member.epochs_per_step) * self._batch_share(member)

    def _batch_share(self, member: Member) -> float:
        """Return the part of its script's batch that a learner takes or, before it has timed a step, probably will."""
        if self.job.accumulation_steps > 1 and member.step_seconds:
            return member.batch_share
        return 1 / min(self._initial_learners, self.job.accumulation_steps)

    @property
    def _progress(self) -> int:
        """The job's progress in rows, out of `job.total`. With extra passes over the data, each row counts for less."""
        return max(0, self.job.total - round_up(self._remaining / self._epoch_factor))

    # --- counting ----------------------------------------------------------------------------------------------------
    def _track(self, members: Membership, now: float) -> None:
        """Keep one record of assigned rows for each member, and add their new steps to the passes over the data."""
        for name, holder in list(self._holders.items()):
            if members.get((name, holder.incarnation)) is None:
                self._release(self._holders.pop(name), keep=0)
        for member in members.by_name.values():
            holder = self._holders.setdefault(member.name, _Holder(member.incarnation, advanced_at=now))
            new_steps = max(0, member.full_steps - holder.counted_steps)
            holder.counted_steps = max(holder.counted_steps, member.full_steps)
            holder.batch = self._batch(member)
            if not holder.ranges and (new_steps or member.is_idle):
                holder.advanced_at = now
            if self._takes_part(member):
                self.passes += new_steps * self.job.batch(member.epochs_per_step) * self.job.epochs / self.job.total

    def _count_reports(self, members: Membership, now: float) -> None:
        """Mark the dataset rows that the learners have trained on as done."""
        reporters = [member for member in members.by_name.values() if not member.is_excluded]
        trained = joined(sorted(each for member in reporters if member.heartbeat for each in member.heartbeat.trained))
        self._unassigned, total = _advance(self._unassigned, trained)
        for holder in self._holders.values():
            holder.ranges, count = _advance(holder.ranges, trained)
            total += count
            if 2 * count >= holder.batch:  # a row now and then must not keep a whole assignment from expiring
                holder.advanced_at = now
        self._done += total
        self._remaining -= total

    def _measure(self, active: list[Member], speeds: Mapping[str, float]) -> None:
        """Update the values from which the learners estimate the run's progress, and set their batch and rate."""
        timed = prefer(active, lambda member: member.step_seconds > 0)
        total = math.fsum(speeds[member.name] for member in timed)
        expected_total = math.fsum(speeds[member.name] for member in active)
        is_starting = not self.passes and len(self._holders) < self._initial_learners  # they are welcomed one by one
        for name, speed in speeds.items():
            self._holders[name].speedup = min(max(1.0, total / speed), self.job.steps)
            self._holders[name].share = 1 / self._initial_learners if is_starting else min(1.0, speed / expected_total)
        # Unequal learners count as 1 / sum(weight ** 2) equal ones, and as one if they divide the batch by weight.
        weights = [speeds[member.name] / total for member in timed]
        batch_share = math.fsum(speeds[member.name] * self._batch_share(member) for member in timed) / total
        self._learners = max(1.0, batch_share / math.fsum(weight**2 for weight in weights))
        self.fraction_per_second = total / self._epoch_factor / self.job.total

    # --- extra passes ------------------------------------------------------------------------------------------------
    def _update_epoch_factor(self, active: list[Member], speeds: Mapping[str, float]) -> None:
        """Replan the extra passes over the data that learners of these speeds need. The run's progress is unchanged."""
        total = math.fsum(speeds[member.name] for member in active)
        step_divisor = total / max(speeds[member.name] / self._batch_share(member) for member in active)
        wanted = self.job.epoch_factor(step_divisor, self._compensation)
        if not self._remaining:
            return
        work = self._remaining / self._epoch_factor
        may_repeat = self.job.steps <= SHORT_JOB_STEPS or (self.job.has_epochs and self.job.epochs > 1)
        if math.isfinite(self.unread_ratio) and not may_repeat:  # extra work comes only from unread data
            wanted = min(wanted, max(1.0, self.unread_ratio * self._done / work))
        if not math.isclose(wanted, self._epoch_factor, rel_tol=EPOCH_FACTOR_TOLERANCE):
            self._move_end(round_up(work * wanted) - self._remaining)
            self._epoch_factor = max(1.0, self._remaining / work)

    def _move_end(self, change: int) -> None:
        """Lengthen or shorten the planned sequence of rows by `change`, but never below the script's epochs."""
        old, self._end = self._end, max(self.job.total, min(self._end + change, MAX_DATASET_SIZE))
        self._unassigned = joined([*self._unassigned, *joined([(old, self._end)])])
        self._drop(joined([(self._end, old)]))

    def _drop(self, removed: Sequence[Range]) -> None:
        """Take positions out of the plan."""
        self._unassigned = without(self._unassigned, removed)
        for holder in self._holders.values():
            holder.ranges = without(holder.ranges, removed)
        self._remaining = size_of(self._unassigned) + sum(size_of(holder.ranges) for holder in self._holders.values())

    # --- assigning ---------------------------------------------------------------------------------------------------
    def _targets(self, active: list[Member], speeds: Mapping[str, float], step_seconds: float) -> dict[str, int]:
        """Return how many rows each learner should hold, and shorten any assignment of over twice the full size."""
        seconds_left = self._remaining / math.fsum(speeds[member.name] for member in active)
        # A lone learner holds all rows, so that it takes exactly its script's steps through an outage of any length.
        assignment_seconds = (
            max(ASSIGNMENT_SECONDS, ASSIGNMENT_STEPS * step_seconds) if len(speeds) > 1 else seconds_left
        )
        for name, speed in speeds.items():
            if size_of(self._holders[name].ranges) > 2 * (full := math.ceil(speed * assignment_seconds)):
                self._release(self._holders[name], keep=full)  # or others would have to skip ahead to later epochs

        targets = dict.fromkeys(speeds, 0)
        for member in active:
            batch = self._batch(member)
            steps = math.ceil(speeds[member.name] * min(seconds_left, assignment_seconds) / batch - 1e-6)
            targets[member.name] = math.ceil(max(1, steps) * batch)
        return targets

    def _refill(self, targets: Mapping[str, int]) -> None:
        """Give more dataset rows to learners that are running low: unassigned ones first, then others' surplus."""
        is_last_assignment = sum(targets.values()) >= self._remaining
        for name, target in targets.items():
            holder = self._holders[name]
            missing = target - size_of(holder.ranges)
            if 2 * missing > target:
                self._reclaim(missing, targets)
            elif not is_last_assignment:
                continue
            added, self._unassigned = split(self._unassigned, missing)
            holder.ranges = joined([*holder.ranges, *added])
            self.refills += bool(added)

    def _reclaim(self, wanted: int, targets: Mapping[str, int]) -> None:
        """Take dataset rows back from the learners furthest above their targets, until `wanted` are unassigned."""
        sizes = {name: size_of(self._holders[name].ranges) for name in targets}
        for name in sorted(targets, key=lambda name: targets[name] - sizes[name]):
            missing = wanted - size_of(self._unassigned)
            if missing <= 0 or sizes[name] <= targets[name]:
                return
            self._release(self._holders[name], keep=max(targets[name], sizes[name] - missing))

    def _release(self, holder: _Holder, *, keep: int) -> None:
        holder.ranges, released = split(holder.ranges, keep)
        if released:
            self._unassigned = joined(sorted([*self._unassigned, *released]))

    # --- recovery ----------------------------------------------------------------------------------------------------
    def resize(self, factor: Fraction) -> None:
        """Lengthen or shorten the job, because the run was resumed with `factor` times as many global steps."""
        old = self.job
        total = math.ceil(old.total * factor)
        steps = math.ceil(old.steps * factor)
        start_fraction = min(1.0, old.start_fraction / factor)
        self.job = old._replace(
            epochs=old.epochs * total / old.total,
            total=total,
            steps=steps,
            start_fraction=start_fraction,
            start_delay=min(1.0, old.start_delay / factor),
        )
        change = round((total - old.total) * self._epoch_factor)
        remaining = self._remaining + change
        self._move_end(change)
        # Learners work on ranges far apart, so some of the trained rows may lie beyond a lowered end.
        held = [each for holder in self._holders.values() for each in holder.ranges]
        self._drop(split(sorted([*self._unassigned, *held]), remaining)[1])

    def to_json(self) -> dict[str, Any]:
        return {
            "job": list(self.job),
            "initial_learners": self._initial_learners,
            "site": self._site,
            "progress": [self._done, self.passes, self._learners],
            "rest": [self._remaining, self._end, self._epoch_factor],
            "unassigned": list(self._unassigned),
            "holders": [
                [name, h.incarnation, h.counted_steps, h.ranges, h.speedup, h.share]
                for name, h in self._holders.items()
            ],
        }

    @classmethod
    def from_json(cls, state: Mapping[str, Any], compensation: Compensation, now: float) -> SharedEpochs:
        epochs = cls(Job(*state["job"]), state["initial_learners"], compensation, site=state["site"])
        epochs._done, epochs.passes, epochs._learners = state["progress"]
        epochs._remaining, epochs._end, epochs._epoch_factor = state["rest"]
        epochs._unassigned = joined(state["unassigned"])
        for name, incarnation, steps, ranges, speedup, share in state["holders"]:
            epochs._holders[name] = _Holder(incarnation, steps, joined(ranges), now, speedup, share=share)
        return epochs


def _advance(ranges: Sequence[Range], trained: Sequence[Range]) -> tuple[list[Range], int]:
    """Remove the trained positions from the starts of `ranges`. Returns the rest, and the number removed.

    Learners work through each range from its start. Ignoring other positions means that a false report cannot split
    the ranges into ever more pieces. `trained` must be sorted and disjoint.
    """
    rest = []
    removed = 0
    for start, stop in ranges:
        index = bisect_right(trained, start, key=lambda each: each[0])
        trained_until = trained[index - 1][1] if index else 0
        count = max(0, min(trained_until, stop) - start)
        rest.append((start + count, stop))
        removed += count
    return joined(rest), removed
