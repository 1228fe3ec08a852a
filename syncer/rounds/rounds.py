"""The round state machine: the syncer's schedule, quorum and grace window (arXiv 2604.21428, algorithm 2).

It uses no sockets or clocks. The caller (the syncer's loop, a simulator or a test) passes the time in seconds, and
executes the decisions that `tick` returns. The state depends only on the `@recorded` calls, so a tape of them
reproduces every decision.

    members    who takes part, and how fast each one is                membership.py
    clock      the global step, and when the next round opens          clock.py
    division   who does how much of the job, and reads which rows      division.py
    open       the rounds that collect deltas, and when they close     open_rounds.py
    accounts   what has been merged                                    accounts.py
    ending     the last rounds of a run, or of a stopping syncer       ending.py
    outage     who is waited for after a restart or another outage     outage.py

A round opens, asks its distant and slow learners (lead_times.py), begins by asking the rest, closes, and is merged.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Sequence
from fractions import Fraction
from typing import Any

from ...common.config import RunSettings
from ...common.data.plan import SharedJob
from ...common.net.messages import DeltaRequest, LearnerHeartbeat, Who
from ...common.run.tape import TapeWriter
from ..data.progress import JobTracker
from .accounts import Accounts
from .clock import Clock
from .division import SavedDivision, WorkDivision
from .ending import Ending
from .former_members import expired
from .grace import OUTAGE_SECONDS
from .lead_times import RoundPlan, plan_last_round, plan_round
from .membership import SHARED_SITE, Member, Membership
from .open_rounds import OpenRounds
from .outage import Outage
from .pacing import is_out_of_data
from .recording import Recorder, recorded
from .saved import SavedRounds
from .types import Abandoned, ClosedRound, Contribution, Decision, Drained, Lost, OpenRound, Requested

MANY_MEMBERS = 64
SURVEY_SECONDS = 0.2
"""With more than MANY_MEMBERS learners, the run's step time and pace are recomputed only every SURVEY_SECONDS instead
of at every heartbeat, since that scans all learners.
"""


class Rounds:
    """Decides when to request deltas and which ones to merge, from the learners' messages and the time. No I/O.

    Args:
        settings: The run's settings, which supply the paper's H, K, tau and gamma.
        parameters: Number of parameters in each of the P fragments.
        term: The syncer's term.
        tape: Where the inputs and decisions are recorded, if anywhere.
    """

    def __init__(
        self, settings: RunSettings, parameters: Sequence[int], term: int, tape: TapeWriter | None = None
    ) -> None:
        self.term = term
        self.sizes = list(parameters)
        self.recorder = None if tape is None else Recorder(tape)
        self.members = Membership()
        self.clock = Clock(settings, len(parameters))
        self.division = WorkDivision()
        self.accounts = Accounts(parameters, rebases=settings.rebases)
        self.ending = Ending()
        self.outage = Outage(len(parameters), settings.grace_seconds)
        self.open = OpenRounds(
            self.sizes, self.members, self.clock, self.accounts, ending=self.ending, outage=self.outage
        )

    @property
    def settings(self) -> RunSettings:
        """The run's settings, with the current length and sync interval."""
        return self.clock.settings

    @property
    def shared(self) -> JobTracker | None:
        """The job's progress if the learners share it, or None if each takes all of the run's steps."""
        return self.division.progress

    @property
    def is_running(self) -> bool:
        """Whether the run has not reached its last rounds yet."""
        return self.ending.state == "running"

    @property
    def step_seconds(self) -> float:
        """Duration of a global step in seconds; 0 while no learner is training."""
        return self.clock.step_seconds if self.may_answer() else 0.0

    def may_answer(self) -> int:
        """Return the number of learners that can send deltas. Nothing is merged while this is below the quorum."""
        return len(self.members.awaited())

    @property
    def timed_state(self) -> object:
        """The state that a `tick` can change without returning a decision. Such a tick must still be recorded."""
        return self.ending.state

    def annotate_tape(self, what: str, **fields: Any) -> None:
        """Write a row that is not an input, such as a digest for a replay to verify. Does nothing without a tape."""
        if self.recorder is not None:
            self.recorder.file.write(what, **fields)

    def close_tape(self) -> None:
        if self.recorder is not None:
            self.recorder.file.close()

    # --- learners ----------------------------------------------------------------------------------------------------
    @recorded
    def join(
        self,
        name: str,
        incarnation: int,
        now: float,
        site: str = SHARED_SITE,
        dataset_size: int = 0,
        *,
        epochs_per_step: float = 0.0,
    ) -> Member:
        """Add a learner or return the existing member. Other incarnations of its name are retired."""
        known = self.members.get((name, incarnation))
        if known is not None and known.is_restored:
            self.outage.reconnected(name, now)
        member = self.members.join(name, incarnation, now)
        member.site = site
        member.dataset_size = dataset_size
        member.epochs_per_step = epochs_per_step
        self.accounts.admit(member.who)
        # A survey stays due until the next heartbeat, so every Hello of a burst would repeat it.
        can_wait = len(self.members.by_name) > MANY_MEMBERS and self.clock.pacing.pacer is not None
        if self._is_survey_due(now) and not can_wait:
            self._update_pacing(now)
        return member

    @recorded
    def stop_awaiting(self, name: str) -> None:
        """Stop waiting for a learner of the previous syncer, because a new process has taken its name."""
        self.outage.returning.discard(name)

    @recorded
    def heartbeat(self, heartbeat: LearnerHeartbeat, now: float) -> Member | None:
        """Record a heartbeat and return its sender, or None if the sender is not a member."""
        member = self.members.heartbeat(heartbeat, now)
        if member is None:
            return None
        if member.name in self.outage.returning:
            self.outage.returning.remove(member.name)
            self.outage.ended()
        self.accounts.ledger.report(member.who, heartbeat.tokens)
        if self.is_running:
            self.clock.count(member, heartbeat.local_steps)
        if self._is_survey_due(now):
            self.clock.measure(self.members, now)
            self._update_pacing(now)
        member.heard_step = self.clock.t
        return member

    @recorded
    def left(self, who: Who, local_steps: int, tokens: int) -> None:
        """Record that a learner left, with its final counters."""
        self.members.leave(who, local_steps, tokens)
        self.accounts.ledger.report(who, tokens)
        self.accounts.retire(who)
        self.outage.returning.discard(who[0])

    @recorded
    def forget_oldest(self, now: float) -> list[Member]:
        """Remove and return the former members that have expired, keeping only their part of the run's totals."""
        if self.outage.returning:
            return []
        is_training = self.is_running and not self.ending.is_stopping and bool(self.members.training())
        # A delta is weighted by its sender's dataset, and booked under its name.
        senders = {name for name, _ in self.open.senders()}
        gone = [member for member in expired(self.members, now, is_training=is_training) if member.name not in senders]
        for member in gone:
            self.members.forget(member.name)
            self.accounts.ledger.forget(member.name)
        return gone

    def _is_survey_due(self, now: float) -> bool:
        """Whether to recompute the run's step time and pace now. Doing so per message would take quadratic time."""
        return len(self.members.by_name) <= MANY_MEMBERS or now - self.clock.measured_at >= SURVEY_SECONDS

    def _update_pacing(self, now: float) -> None:
        """Update the assignments and, without a shared job, choose the learner whose steps count as global steps."""
        steps_left = self.settings.steps - self.clock.t
        self.division.update(self.members, self.settings.quorum, steps_left, self.outage.returning, now)
        if self.shared is None:
            self.clock.pacing.choose(self.members, self.settings.quorum, now, is_recovering=bool(self.outage.returning))
        elif self.is_running:
            self.clock.t = max(self.clock.t, self.shared.global_step(self.settings.steps))

    # --- deltas and merges -------------------------------------------------------------------------------------------
    @recorded
    def upload(self, who: Who, round_id: int, now: float, *, share: float, size: int, waited_seconds: float) -> None:
        """Time a learner's link: the first `share` of a delta (`size` bytes) has arrived, in time or not."""
        if (member := self.members.get(who)) is not None:
            member.link.record_upload(round_id, share, size, waited_seconds, now)

    @recorded
    def answer(self, delta: Contribution) -> str:
        """Add a complete delta to its round. Return '' if it is accepted, and otherwise the reason's keyword."""
        if reason := self.open.refusal(delta):
            return reason
        self.open.accept(delta)
        if self.open.is_credible(delta):
            # The delta's counters are newer than those of its sender's last heartbeat.
            self.accounts.ledger.report(delta.who, delta.tokens_to)
            self.members.counters.reached(delta.who, delta.steps_to)
            if self.is_running:
                self.clock.count(self.members.by_name[delta.who[0]], delta.steps_to)
        return ""

    @recorded
    def merged(self, round_id: int, seconds: float, log_seconds: float = 0.0) -> None:
        """Record that the merge of round `round_id` is durable, which advances its fragment's version.

        Args:
            round_id: The round's number.
            seconds: Time taken to compute the merge, which feeds xi_sync in equation 3.
            log_seconds: Time from the end of the merge until it was durable.
        """
        merge = self.open.merge_of(round_id)
        if log_seconds >= self.open.latencies.outage_seconds:
            self.outage.ended()
        # A slow write must not use up the time for the last rounds, even if the storage is always this slow.
        if log_seconds >= OUTAGE_SECONDS:
            self.ending.restart_wait()
        self.accounts.book(merge)
        self.open.merged(merge.round, seconds, log_seconds)

    @recorded
    def failed(self, round_id: int, now: float) -> Requested:
        """Request new deltas for a round whose merge was not finite. Raises Diverged if that keeps happening."""
        return self.open.failed(self.open.merge_of(round_id).round, now)

    # --- decisions of the syncer and the user ------------------------------------------------------------------------
    @recorded
    def set_length(
        self, steps: int, initial_learners: int, passes_per_step: float, start_fraction: float = 0.0
    ) -> None:
        """Start a run of `steps` global steps with this many learners, skipping `start_fraction` of them."""
        self.clock.pacing.start_counting(initial_learners, passes_per_step)
        self.clock.set_length(steps, start_fraction)

    @recorded
    def share_job(self, steps: int, initial_learners: int, job: SharedJob, *, site: str = SHARED_SITE) -> None:
        """Start a run of `steps` global steps whose learners share `job`."""
        self.clock.set_length(steps, job.start_fraction)
        start = Fraction(self.clock.t, steps)
        self.division.share_job(job, initial_learners, start, site)
        self.clock.pacing.start_counting(initial_learners, job.epochs / steps)

    @recorded
    def continue_streams(self, division: SavedDivision) -> None:
        """Start reading where the run that --init names had got to."""
        self.division.continue_streams(division)

    @recorded
    def set_interval(self, sync_every: int, sync_choice: str, unserved: Sequence[str] = ()) -> None:
        """Change the sync interval from the next cycle on. `sync_choice` describes the change to the user."""
        self.clock.set_interval(sync_every, sync_choice)
        self.division.unserved = set(unserved)

    @recorded
    def exclude(self, names: Sequence[str], now: float) -> None:
        """From now on, ignore the deltas, steps and rows of exactly these learners."""
        for member in self.members.by_name.values():
            member.is_excluded = member.name in names
        self._update_pacing(now)

    @recorded
    def end_early(self, reason: str, now: float) -> None:
        """End the run before its last step, by starting each fragment's last round. Does nothing if already ending."""
        self._end(now, reason)

    @recorded
    def extend(self) -> None:
        """Right after `resume`: continue a run that has ended early."""
        self.accounts.final.clear()
        self.ending.cancel()

    @recorded
    def stop(self, *, is_overdue: bool = False) -> None:
        """Open no new rounds, because the syncer is stopping. Once it `is_overdue`, rounds wait for nobody."""
        self.ending.stop(is_overdue=is_overdue)

    @recorded
    def reconnected(self) -> None:
        """Record that the broker is back. Learners reconnect seconds apart, so the next rounds wait for them."""
        self.outage.ended()
        for round_ in self.open.by_fragment.values():
            round_.follows_outage = True

    @recorded
    def finish(self) -> None:
        """Record that the final model exists, so that a resumed syncer does not repeat the last rounds."""
        self.ending.finish()

    @recorded
    def close_accounts(self) -> None:
        """Count all pending work as lost, because nothing more will be merged."""
        self.accounts.ledger.close_all()

    # --- time --------------------------------------------------------------------------------------------------------
    @recorded
    def tick(self, now: float) -> list[Decision]:
        """Advance to `now` and return the decisions that are due, in execution order."""
        decisions: list[Decision] = [Lost(member) for member in self.members.silent(now)]
        decisions += [Lost(self.members.by_name[name]) for name in self.outage.give_up(now)]
        if self.clock.pacing.has_lost_pacer:
            self._update_pacing(now)

        if self.clock.t >= self.settings.steps:
            self._end(now)
        elif is_out_of_data(self.members, self.settings.quorum, now, is_restarted=self.term > 1):
            self._end(now, "all scripts stopped early, or reached the end of their data")

        for round_ in self.open.accepting():
            decisions += self._settle(round_, now)
        if now >= self._opens_at(now):
            decisions += self._open_next_round(now)
        if self.ending.is_stopping:
            decisions += self._merge_last_deltas(now)
        elif self.ending.state == "draining":
            decisions += self._open_last_rounds(now)

        if self.accounts.has_retired:
            self.accounts.close_retired(self.open.senders())
        return decisions

    def next_deadline(self, now: float) -> float:
        """Return when the next `tick` is due if no message arrives; at most 1 s after `now`."""
        return max(now, min(now + 1.0, *self.open.deadlines(), self._opens_at(now)))

    def _settle(self, round_: OpenRound, now: float) -> Iterator[Decision]:
        for decision in self.open.settle(round_, now):
            # After a stop, the next syncer repeats an abandoned round. Otherwise it was the fragment's last.
            if isinstance(decision, Abandoned) and not self.ending.is_stopping:
                self.accounts.final.add(round_.fragment)
                if decision.is_unmet:
                    self.ending.unmet.add(round_.fragment)
            if round_.drains and isinstance(decision, Abandoned | ClosedRound):
                done = {member.who for member in self.members.awaited() if member.is_done_with(round_.fragment)}
                self.ending.done[round_.fragment] = done
            yield decision

    def _opens_at(self, now: float) -> float:
        """Return when the next round opens; infinity while it is waiting for something other than time."""
        if not self.is_running or self.ending.is_stopping:
            return math.inf  # the schedule is over
        if self.outage.returning:
            return math.inf  # a merge without these learners would overwrite their work of the whole outage
        if self.may_answer() < self.settings.quorum:
            return math.inf
        if not self.clock.step_seconds:
            return math.inf  # no learner has timed a step yet
        if not self.open.has_room_for(self.clock.schedule.fragment_of(self.clock.round_id)):
            return math.inf
        return self.clock.opens_at(self.members, now)

    def _open_next_round(self, now: float) -> Iterator[Decision]:
        clock = self.clock
        fragment = clock.schedule.fragment_of(clock.round_id)
        begins_at = clock.begins_at(now)
        # Idle learners done with this fragment send nothing, so the plan omits them unless the quorum needs them.
        awaited = self.members.awaited()
        working = [member for member in awaited if not member.is_done_with(fragment)]
        members = working if len(working) >= self.settings.quorum else awaited
        plan = plan_round(
            self.settings, self.sizes, members, round_id=clock.round_id, step=clock.step_seconds, begins_at=begins_at
        )
        round_ = self._open(fragment, plan, begins_at, now)
        clock.round_opened(plan, begins_at, now)
        yield Requested(round_)

    def _open(self, fragment: int, plan: RoundPlan, begins_at: float, now: float) -> OpenRound:
        round_ = OpenRound(
            round_id=self.clock.take_round_id(),
            t=self.clock.t,
            fragment=fragment,
            version=self.accounts.versions[fragment],
            plan=plan,
            begins_at=begins_at,
            attempt_at=begins_at,
            drains=self.ending.state == "draining",
            follows_outage=self.outage.take_first_round(fragment, now),
        )
        self.open.add(round_, now)
        return round_

    # --- the end -----------------------------------------------------------------------------------------------------
    def _end(self, now: float, early_because: str = "") -> None:
        """End training, and start each fragment's last round. The global step is final from now on."""
        if not self.is_running:
            return
        self.ending.begin(now, early_because if self.clock.t < self.settings.steps else "")

    def _open_last_rounds(self, now: float) -> Iterator[Decision]:
        """Open each fragment's last round, as many at a time as a heartbeat can list."""
        if self.outage.returning:
            return  # as in `_opens_at`, no round opens without them
        ending = self.ending
        room = self.open.free_slots
        unfinished = [p for p in range(len(self.sizes)) if p not in self.accounts.final]
        waiting = [p for p in unfinished if p not in self.open.by_fragment]
        ending.note_opening(len(waiting), room, now)
        for fragment in waiting[:room]:
            yield Requested(self._open_unscheduled(fragment, now))
        if not unfinished:
            ending.finish()
            yield Drained()

    def _merge_last_deltas(self, now: float) -> Iterator[Decision]:
        """Before a stop, open a round for each fragment with deltas of leaving learners, since these are not saved."""
        fragments = {delta.fragment for delta in self.open.last_deltas} - self.open.by_fragment.keys()
        for fragment in sorted(fragments)[: self.open.free_slots]:
            round_ = self._open_unscheduled(fragment, now)
            yield Requested(round_)
            yield from self._settle(round_, now)

    def _open_unscheduled(self, fragment: int, now: float) -> OpenRound:
        members = self.members.awaited()
        plan = plan_last_round(self.settings, self.sizes[fragment], members, step=self.clock.step_seconds, now=now)
        return self._open(fragment, plan, now, now)

    # --- messages ----------------------------------------------------------------------------------------------------
    def wire_requests(self) -> tuple[DeltaRequest, ...]:
        """Return the request of each round that still accepts deltas, oldest first."""
        return tuple(map(self.wire_request, self.open.accepting()))

    def wire_request(self, round_: OpenRound) -> DeltaRequest:
        return DeltaRequest(
            run=self.settings.run,
            term=self.term,
            round_id=round_.round_id,
            t=round_.t,
            fragment=round_.fragment,
            version=round_.version,
            attempt=round_.attempt,
            contributors=self.accounts.contributors[round_.fragment],
            deferred=tuple(sorted({name for name, _ in round_.deferred.keys() - round_.answers.keys()})),
            is_final=round_.drains,
        )

    # --- recovery ----------------------------------------------------------------------------------------------------
    def to_record(self, merges: Sequence[ClosedRound] = ()) -> SavedRounds:
        """Return the state from which another syncer continues, as it will be once `merges` are durable.

        Open rounds and held deltas are not kept. An open round is repeated unless a later one has been merged.
        The result refers to live state, so encode or copy it before the next input.
        """
        accounts = copy.deepcopy(self.accounts) if merges else self.accounts
        for merge in merges:
            accounts.book(merge)
        open_ids = [round_.round_id for round_ in self.open.by_fragment.values()]
        repeated = [round_id for round_id in open_ids if round_id > accounts.merged_round]
        live = {member.name for member in self.members.staying()}
        return SavedRounds(
            clock=self.clock.to_record(round_id=min(repeated, default=self.clock.round_id)),
            accounts=accounts.to_record(),
            members=self.members.to_records(),
            counters=self.members.counters,
            division=self.division.to_record(),
            live_learners=tuple(sorted(live | self.outage.returning)),
            ending=self.ending.to_record(),
        )

    @recorded
    def resume(self, saved: SavedRounds, now: float) -> None:
        """Continue from another syncer's `to_record`."""
        saved = copy.deepcopy(saved)  # parts of it become live state, but the tape needs the original
        self.members.restore(saved.members, now)
        self.members.counters = saved.counters
        self.clock.restore(saved.clock, self.members)
        self.accounts.restore(saved.accounts)
        self.division.restore(saved.division, now)
        self.outage.expect(saved.live_learners, now)
        if self.shared is not None and self.settings.steps != saved.clock.steps:
            self.shared.resize(Fraction(self.settings.steps, saved.clock.steps))
        if saved.ending is None:
            return
        if self.settings.steps > saved.clock.steps:  # a higher --steps continues a finished run
            self.accounts.final.clear()
        else:
            self.ending.restore(saved.ending, now)
