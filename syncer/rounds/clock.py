"""The run's clock: the global step, and when each round of the schedule begins.

Example: with H = 24, P = 12 and inner steps of 0.5 s, round k merges fragment k mod 12 and begins two steps, or
one second, after the previous round. If a distant learner needs a lead time of 0.75 s, each round *opens* that long
before it *begins*. A round that is held up postpones all later ones: the clock never catches up.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from ...common.config import RunSettings
from ...common.schema import Record
from .lead_times import RoundPlan
from .membership import SILENCE_SECONDS, Member, Membership
from .pacing import Pacing

START_SECONDS = 10.0
"""Once one learner has timed a step, the first round waits at most this long for the others to do so."""
FIRST_STEP_PATIENCE_SECONDS = 60.0
"""How long a learner may go without a timed step after joining before this is reported."""
CLOCK_SLEW = 2.0
"""Maximum factor by which the global step time may change per second."""
HORIZON_GROWTH = 0.05
"""A round may be postponed by this share of the time between rounds, so that slow learners can be asked for their
deltas further in advance.
"""


@dataclass(frozen=True)
class Schedule:
    """The round-robin schedule that merges each of P fragments once per sync interval of H global steps.

    Rounds are H / P steps apart, and round k merges fragment k mod P (arXiv 2604.21428, algorithm 2).

    An adaptive H may be less than P.
    """

    H: int
    P: int

    def fragment_of(self, round_id: int) -> int:
        return round_id % self.P

    @property
    def steps_between(self) -> float:
        """Global steps from one round to the next: the sync interval H divided by the number of fragments P."""
        return self.H / self.P


def about_to_begin(member: Member, now: float) -> bool:
    """Whether a learner joined so recently that it may not have completed its first step."""
    return not member.has_begun and now - member.joined_at < FIRST_STEP_PATIENCE_SECONDS


class SavedClock(Record, frozen=True, kw_only=True):
    round_id: int
    step: int
    steps: int
    initial_steps: int
    sync_every: int
    start_step: int = 0
    sync_choice: str = ""
    horizon_seconds: float = 0.0
    opened_early_seconds: float = 0.0
    initial_learners: int = 0
    passes_per_step: float = 0.0
    pacer: str = ""


class Clock:
    """Tracks the run's global step and its duration, and decides when each round opens and begins.

    Rounds follow time. The global step counts the pacer's steps (pacing.py), or the work of a shared job.

    Args:
        settings: The run's settings.
        fragments: The number of fragments, P.
    """

    def __init__(self, settings: RunSettings, fragments: int) -> None:
        self._given_settings = settings
        self.settings = _with_interval(settings, settings.initial_sync_every)
        """The run's settings, with the current length and sync interval."""
        self.schedule = Schedule(self.settings.sync_every, fragments)
        self.sync_choice = ""
        """The message that explains the adaptive sync interval to the user; '' until the syncer has chosen one."""
        self.next_interval: tuple[int, str] | None = None
        """The pending sync interval H for the next cycle and its explanation, or None if no change is planned."""
        self.round_id = 0
        """The number of the next round to open. Rounds take the fragments in turn."""
        self.t = settings.start_step
        """The global step. It never decreases."""
        self.initial_steps = settings.steps
        """The run's length when it started, before any extension."""
        self.pacing = Pacing()
        self.step_seconds = 0.0
        """The duration of a global step. It is 0 until a learner has timed a step, and is kept if all leave."""
        self.measured_at = 0.0
        """When `step_seconds` was last updated."""
        self._first_timed_at = math.inf
        self._settles_at = math.inf
        """Until this time, `step_seconds` may jump, because the first heartbeats cannot be verified yet."""
        self.plan = RoundPlan()
        """The planned timing of the newest round, which is the best guess for the next one."""
        self._begins_at: float | None = None
        """When the newest round begins, that is, asks the fastest learners for deltas; None before the first round."""
        self._opened_early_by = 0.0
        """How many seconds before its beginning the newest round opened, to give slow learners a head start."""

    # --- the schedule ------------------------------------------------------------------------------------------------
    def set_length(self, steps: int, start_fraction: float = 0.0) -> None:
        """Set the run's length and first step. Before the first round, this also decides the sync interval."""
        self.settings = replace(self.settings, steps=steps).starting_at(start_fraction)
        self.initial_steps = steps
        self.t = max(self.t, self.settings.start_step)
        if self.round_id == 0:
            given = replace(self._given_settings, steps=steps, start_step=self.settings.start_step)
            self._reschedule(given.initial_sync_every, "")

    def set_interval(self, sync_every: int, sync_choice: str) -> None:
        """Change the sync interval when the next cycle through the fragments starts, so that all get the same one."""
        self.next_interval = sync_every, sync_choice
        if self.round_id == 0:
            self._apply_interval()

    def _apply_interval(self) -> None:
        if self.next_interval is not None:
            self._reschedule(*self.next_interval)
            self.next_interval = None

    def _reschedule(self, sync_every: int, sync_choice: str) -> None:
        self.settings = _with_interval(self.settings, sync_every)
        self.sync_choice = sync_choice
        self.schedule = Schedule(sync_every, self.schedule.P)

    @property
    def interval_seconds(self) -> float:
        """Seconds between the beginnings of two rounds: the sync interval divided by the number of fragments."""
        return self.schedule.steps_between * self.step_seconds

    @property
    def cycle_seconds(self) -> float:
        """Seconds between two rounds of the same fragment: the duration of one sync interval."""
        return self.schedule.H * self.step_seconds

    # --- the global step ---------------------------------------------------------------------------------------------
    def measure(self, members: Membership, now: float) -> None:
        """Move `step_seconds` toward the step time of the typical learner.

        The rate of change is limited, so that one wrong heartbeat has little effect. Example: if the typical step time
        jumps from 0.5 s to 4 s, `step_seconds` is 1 s a second later, and takes two more seconds to reach 4 s.
        """
        target = members.typical_step_seconds()
        if target:
            self._first_timed_at = min(self._first_timed_at, now)
            if now >= self._settles_at:
                factor = CLOCK_SLEW ** min(now - self.measured_at, SILENCE_SECONDS)
                target = min(max(target, self.step_seconds / factor), self.step_seconds * factor)
            self.step_seconds = target
        self.measured_at = now

    def count(self, member: Member, local_steps: int) -> None:
        """Advance the global step from the `local_steps` that `member` reports, if its steps set the run's pace."""
        self.t = max(self.t, self.pacing.step_reached(member, local_steps, self.settings.steps))

    # --- rounds ------------------------------------------------------------------------------------------------------
    def opens_at(self, members: Membership, now: float) -> float:
        """Return when the next round is due to open; infinity until learners have begun, and just before the end."""
        if self._begins_at is None:
            return math.inf if self._awaits_first_steps(members, now) else now
        seconds_left = (self.settings.steps - self.t) * self.step_seconds
        # Only a new round revises the horizon, which may date from far slower steps. It must not hold up all rounds.
        if min(self.plan.horizon, self.cycle_seconds) > seconds_left:
            return math.inf  # the round would begin after the last step, and only hold up its fragment's last round
        return self._begins_at + self.interval_seconds - self.plan.horizon

    def _awaits_first_steps(self, members: Membership, now: float) -> bool:
        """Whether to delay the first round, because it would miss learners that have not timed a step yet."""
        if now - self._first_timed_at >= START_SECONDS:
            return False
        return any(about_to_begin(member, now) for member in members.live())

    def begins_at(self, now: float) -> float:
        """Return when a round that opens now begins, that is, asks the learners without a head start for deltas.

        The gap between opening and beginning is the room for lead times. It grows only gradually, because otherwise one
        slow learner could delay the schedule by its whole lead time at once. Example: rounds are 1 s apart, and the
        last one opened 0.2 s early. A new learner needs 3 s. A round that opens late now begins 0.25 s later, not 3 s.
        """
        longest_lead = self._opened_early_by + HORIZON_GROWTH * self.interval_seconds
        begins_at = now + min(self.plan.horizon, longest_lead)
        if self._begins_at is not None and self.plan.horizon:
            # A round that opens early must not begin before its scheduled time.
            return max(begins_at, self._begins_at + self.interval_seconds)
        return begins_at

    def take_round_id(self) -> int:
        """Return the number of the next round, and advance the counter."""
        self.round_id += 1
        return self.round_id - 1

    def round_opened(self, plan: RoundPlan, begins_at: float, now: float) -> None:
        """Record a newly opened round's timing. After the last fragment, apply any pending change of sync interval."""
        self._settles_at = min(self._settles_at, now + SILENCE_SECONDS)
        self.plan = plan
        self._begins_at = begins_at
        self._opened_early_by = begins_at - now
        if self.schedule.fragment_of(self.round_id) == 0:
            self._apply_interval()

    # --- recovery ----------------------------------------------------------------------------------------------------
    def to_record(self, round_id: int) -> SavedClock:
        """Return the clock's state, from which another syncer continues with round `round_id`."""
        return SavedClock(
            round_id=round_id,
            step=self.t,
            steps=self.settings.steps,
            initial_steps=self.initial_steps,
            sync_every=self.schedule.H,
            start_step=self.settings.start_step,
            sync_choice=self.sync_choice,
            horizon_seconds=self.plan.horizon,
            opened_early_seconds=self._opened_early_by,
            initial_learners=self.pacing.initial_learners,
            passes_per_step=self.pacing.passes_per_step,
            pacer=self.pacing.pacer.name if self.pacing.pacer else "",
        )

    def restore(self, saved: SavedClock, members: Membership) -> None:
        """Restore everything except the length, which --steps may have changed."""
        self.round_id = saved.round_id
        self.t = min(saved.step, self.settings.steps)
        self.initial_steps = saved.initial_steps
        self.settings = replace(self.settings, start_step=min(saved.start_step, self.settings.steps - 1))
        self._reschedule(saved.sync_every, saved.sync_choice)
        self.plan.horizon = saved.horizon_seconds
        self._opened_early_by = saved.opened_early_seconds
        self.pacing.start_counting(saved.initial_learners, saved.passes_per_step)
        self.pacing.pacer = members.by_name.get(saved.pacer)


def _with_interval(settings: RunSettings, sync_every: int) -> RunSettings:
    """Return the settings with a fixed sync interval. Unlike a user's, it may be less than the number of fragments."""
    return replace(settings, sync_every=sync_every, fragments=0)
