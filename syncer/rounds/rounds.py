"""The round state machine: when a fragment is called, which answers count, and when a round closes.

It implements the syncer's schedule, quorum and grace window (arXiv 2604.21428, algorithm 2 and section 3.2) without
sockets or clocks. The caller (the syncer's loop, a simulator or a test) passes the time in seconds and executes the
actions:

    join(...), alive(...), left(...), answer(...)   members join, report and leave; answers arrive
    tick(now)   -> [Called, ClosedRound, Unmet, Lost, Drained]
    merged(...) / failed(...)   the result of a ClosedRound, which may be computed asynchronously

The state depends only on these calls, so replaying a journal of them reproduces every decision.

A round opens, calls its distant and slow learners (lead_times.py), begins by calling the rest, closes, and is merged. A
fragment has one round at a time. At the end of the run, every fragment is called once more, without lead times. The
last deltas of a leaving learner are held for each fragment's next merge, and do not count toward the quorum.

Learners keep training through an outage of the syncer or its storage, and a merge overwrites the work of those that
miss it. After a restart, therefore, no round opens until the learners are back, and each fragment's first round has a
longer grace window.
"""

from __future__ import annotations

import copy
import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Any, Literal

from ...common.config import MAX_LAG, RunSettings
from ...common.errors import Diverged
from ...common.net.frames import most_calls
from ...common.net.messages import MAX_SECONDS, Call, LearnerHeartbeat, Who
from ...common.numerics import Ema
from .lead_times import RoundPlan, plan_last_round, plan_round
from .ledger import Ledger
from .length import PaceLimit, choose_pacer, is_out_of_data
from .membership import SILENCE_SECONDS, Member, Membership
from .types import Action, Called, ClosedRound, Contribution, Drained, Lost, OpenCall, Unmet

FIRST_STEP_PATIENCE_SECONDS = 60.0
"""How long a learner may go without a timed step after joining before this is reported."""
START_SECONDS = 10.0
"""Once one learner has timed a step, the first round waits at most this long for the others to do so."""
FAILED_MERGES = 8
"""Consecutive failed merges of one call after which the run counts as diverged."""
GRACE_SPREAD = 2.0
"""The grace window only considers learners whose step time is at most this multiple of the typical one."""
JITTER_STEPS = 0.25
"""With lead times, a round accepts deltas for at least this many steps after they are due."""
DRAIN_SECONDS, DRAIN_ATTEMPTS = 30.0, 4
"""A run's last calls are abandoned after this many seconds or typical attempts below the quorum, whichever is longer.
"""
CLOCK_SLEW = 2.0
"""Maximum factor by which the global step time may change per second."""
HORIZON_GROWTH = 0.05
"""Share of an interval by which a round may be postponed to make room for longer lead times."""
MAX_HELD, MIN_HELD, HELD_DECODED_BYTES = 16, 2, 4 * 10**9
"""Limits of the last deltas held per fragment. Only int4 deltas stay encoded; other codecs are held as f32, so a large
model gets as many as fit in these bytes.
"""
MANY_MEMBERS, SURVEY_SECONDS = 64, 0.2
"""With more members than this, the clock and the pacer are updated at this interval instead of at every report."""
RECONNECT_SECONDS = 8.0
"""How long a restarted syncer waits for the next of the learners that were live before."""
OUTAGE_SECONDS, OUTAGE_LATENCIES = 3.0, 3
"""A log write is a storage outage if it takes this many seconds, and this multiple of the usual latency."""
MAX_LOG_SHARE = 1 / 8
"""Largest share of a cycle for which extra open rounds hide the log's latency. Work on a fragment is overwritten while
its update is in flight, so slower storage lengthens the cycle instead."""
_BOOKED = ("ledger", "versions", "contributors", "_drained")
"""The containers that `Rounds._book` modifies."""

RoundState = Literal["running", "draining", "drained"]


def about_to_begin(member: Member, now: float) -> bool:
    """Whether a learner joined so recently that it may not have completed its first step."""
    return member.step_seconds == 0 and not member.is_idle and now - member.joined_at < FIRST_STEP_PATIENCE_SECONDS


class Rounds:
    """The state of all rounds of a run.

    Args:
        settings: The run's settings, which supply the paper's H, K, tau and gamma.
        parameters: Number of parameters in each of the P fragments.
        epoch: The syncer's epoch.
    """

    def __init__(self, settings: RunSettings, parameters: Sequence[int], epoch: int) -> None:
        P = len(parameters)
        self._given_settings = settings
        self.settings = _with_interval(settings, settings.initial_sync_every)
        """With the current length and H."""
        self.sync_choice = ""
        """Describes an adaptive H to the user; '' until the syncer has chosen one."""
        self.next_interval: tuple[int, str] | None = None
        """The H that takes effect with the next cycle, and its description."""
        self.epoch = epoch
        self.schedule = Schedule(self.settings.sync_every, P, first_step=settings.start_step)
        self.tau = settings.resolved_overlap(P)
        self.members = Membership()
        self.ledger = Ledger(parameters)
        self.versions = [0] * P
        self.contributors: list[tuple[Who, ...]] = [()] * P
        self.calls: dict[int, OpenCall] = {}
        self.held: list[dict[str, Contribution]] = [{} for _ in range(P)]
        """Last deltas by fragment and name. One per name, so that a learner cannot fill this by rejoining."""
        self.state: RoundState = "running"
        self.slot = 0
        """The next slot to open."""
        self.t = settings.start_step
        # the paper does not state its EMA factor
        self.xi_quorum, self.xi_sync, self.xi_answer = (Ema(share=0.25) for _ in range(3))
        """EMAs in seconds: from a call to its quorum, the duration of a merge, and from an attempt to its quorum."""
        self.xi_log = Ema(share=0.25)
        """Seconds from the end of a merge until it is durable."""
        self._log_latencies: deque[float] = deque(maxlen=32)
        """Recent log latencies, not capped by MAX_LOG_SHARE."""
        self.sizes = list(parameters)
        self._slot_at: float | None = None
        """When the newest round begins."""
        self._plan = RoundPlan()
        """Plan of the newest round."""
        self._horizon = 0.0
        """How long before its beginning the newest round opened."""
        self._step_seconds = self._clock_set_at = 0.0
        self._first_timed_at = math.inf
        self._clock_settles_at = math.inf
        """The clock may jump until this time, because the first reports have not been verified yet."""
        self._drain_at: float | None = None
        self._drained: set[int] = set()
        self._ended_at = math.inf
        self.unmet: set[int] = set()
        """Fragments whose last round was abandoned below the quorum."""
        self._crowded = False
        """Whether some of the last calls are waiting because a heartbeat cannot list more."""
        self._retired: set[Who] = set()
        self._forgotten: set[str] = set()
        self.paused = False
        """Whether new slots are suspended because the syncer is stopping."""
        self.is_overdue = False
        """Whether a stopping syncer has waited long enough for answers."""
        self.starters, self.passes_per_step = 0, 0.0
        """Learners at the start of a run that counts its pacer's steps (length.py); 0 = global steps are timed."""
        self.pacer: Member | None = None
        self.pace_limit: PaceLimit | None = None
        self.ended_early = ""
        self.returning: set[str] = set()
        """Learners that were live under the previous syncer and have not reported to this one yet."""
        self._return_by = 0.0
        self._after_outage: set[int] = set()
        """Fragments that have not been called since an outage."""
        self._patient_until = -math.inf
        """Until this time, rounds after an outage also wait for stalled and optional learners."""
        self._merged_slot = -1

    # --- length ------------------------------------------------------------------------------------------------------
    def set_length(self, steps: int, starters: int, passes_per_step: float, *, limits_pace: bool = False) -> None:
        self.settings = replace(self.settings, steps=steps)
        self.pace_limit = PaceLimit() if limits_pace else None
        self.starters, self.passes_per_step = starters, passes_per_step
        if not self.slot:
            self.reschedule(replace(self._given_settings, steps=steps).initial_sync_every, 0, self.t, "")

    def set_interval(self, sync_every: int, sync_choice: str) -> None:
        """Change H at the next cycle boundary, so that all fragments of a cycle have the same interval."""
        self.next_interval = sync_every, sync_choice
        if not self.slot:
            self._apply_interval(0, self.t)

    def _apply_interval(self, first_slot: int, first_step: int) -> None:
        if self.next_interval is not None:
            (sync_every, sync_choice), self.next_interval = self.next_interval, None
            self.reschedule(sync_every, first_slot, first_step, sync_choice)

    def reschedule(self, sync_every: int, first_slot: int, first_step: int, sync_choice: str) -> None:
        """Change H now. Slot `first_slot` begins at global step `first_step`."""
        self.settings, self.sync_choice = _with_interval(self.settings, sync_every), sync_choice
        self.schedule = Schedule(sync_every, self.schedule.P, first_slot, first_step)

    def end(self, now: float, early_because: str = "") -> None:
        """Start the last rounds, unless they have already started."""
        if self.state == "running":
            self.t = self.step(now) if early_because else self.settings.steps
            self.ended_early = early_because if self.t < self.settings.steps else ""
            self.state, self._drain_at, self._ended_at = "draining", now, now

    def _count(self, member: Member | None, local_steps: int) -> None:
        """Advance the global step if this is the pacer. Only its heartbeat is exact enough to end the run."""
        if self.state == "running" and member is self.pacer and member is not None and member.heartbeat is not None:
            ahead = local_steps - member.heartbeat.local_steps
            step = min(member.heartbeat.t + ahead, self.settings.steps - bool(ahead))
            if self.pace_limit is None or self.pace_limit.allows(member, step):
                self.t = max(self.t, step)

    def _choose_pacer(self, now: float) -> None:
        pacer = self.pacer
        if self.returning and pacer is not None and pacer is self.members.get(pacer.who) and pacer.state != "left":
            return  # it has counted the steps of the outage
        if self.starters:
            self.pacer = choose_pacer(self.members, self.pacer, self.settings.quorum, now)

    # --- members -----------------------------------------------------------------------------------------------------
    def join(self, name: str, incarnation: int, now: float) -> Member:
        """Add a learner or return the existing member, and retire all other incarnations of its name."""
        if self.members.get((name, incarnation)) is None:
            self.returning.discard(name)
        elif name in self.returning and self.members.by_name[name].is_restored:
            self._return_by = now + RECONNECT_SECONDS
        member = self.members.join(name, incarnation, now)
        self._retired.discard(member.who)
        self._retired |= {other for other in self.ledger.open_incarnations(name) if other != member.who}
        if self._is_survey_due(now):
            self._choose_pacer(now)
        return member

    def heartbeat(self, heartbeat: LearnerHeartbeat, now: float) -> Member | None:
        """Record a report and return its sender, or None if the sender is not a member."""
        member = self.members.heartbeat(heartbeat, now)
        if member is not None:
            if member.name in self.returning:
                self.returning.remove(member.name)
                self._after_outage = set(range(self.schedule.P))
            self.ledger.report(member.who, heartbeat.tokens)
            if self.pace_limit is not None:
                self.pace_limit.check(self.members, member, self.t, self.returning)
            self._count(member, heartbeat.local_steps)
            member.heard_step = self.t
            if self._is_survey_due(now):
                self._set_clock(now)
                self._choose_pacer(now)
        return member

    def _is_survey_due(self, now: float) -> bool:
        """Whether to look at all members now. Doing so for every message would take quadratic time."""
        return len(self.members.by_name) <= MANY_MEMBERS or now - self._clock_set_at >= SURVEY_SECONDS

    def missing_at_end(self) -> list[Member]:
        """Return the learners that fell silent shortly before the last rounds, or during them. They may return."""
        silent = (m for m in self.members.by_name.values() if m.state == "lost" and not (m.is_restored or m.leaving))
        return [member for member in silent if member.heard_at > self._ended_at - DRAIN_SECONDS]

    def left(self, who: Who, local_steps: int, tokens: int) -> None:
        """Record that a learner left, with its final counters."""
        self.ledger.report(who, tokens)
        self.members.leave(who, local_steps, tokens)
        self._retired.add(who)
        self.returning.discard(who[0])

    def reconnected(self) -> None:
        """The broker is back. Learners reconnect up to seconds apart, so each fragment's next round waits for them."""
        self._after_outage = set(range(self.schedule.P))
        for call in self.calls.values():
            call.follows_outage = True

    def forget_oldest(self) -> list[Member]:
        """Remove and return the oldest former members beyond the limit, keeping only their share of the totals."""
        gone = [] if self.returning else self.members.forget_oldest()
        self._retired |= {member.who for member in gone}
        self._forgotten |= {member.name for member in gone}
        return gone

    # --- answers -----------------------------------------------------------------------------------------------------
    def refusal(self, answer: Contribution) -> str:
        """Return the keyword for why `answer` would be rejected, or '' if it would be accepted. No side effects."""
        call, member = self.calls.get(answer.fragment), self.members.get(answer.who)
        if member is None or member.state == "left":
            return "stranger"
        if answer.is_last:
            return self._refusal_to_hold(answer)
        if call is None or call.slot != answer.slot or call.merge is not None:
            return "late"
        if answer.attempt != call.attempt:
            return "attempt"
        known = call.answers.get(answer.who)  # a credible answer replaces a forged one, which could otherwise block it
        if known is not None and (self.counts(known) or not self.counts(answer)):
            return "duplicate"
        if not call.version - MAX_LAG <= answer.base_version <= call.version:
            return "stale"
        if answer.tokens <= 0 or answer.steps <= 0:
            return "empty"
        if not self.ledger.accepts(answer.who, answer.fragment, answer.tokens_from):
            return "overlap"
        return ""

    def _refusal_to_hold(self, delta: Contribution) -> str:
        held = self.held[delta.fragment]
        if delta.tokens <= 0 or delta.steps <= 0:
            return "empty"
        if not self.counts(delta):
            return "early"  # it may have overtaken the report of its work
        limit = MAX_HELD
        if self.settings.codec_up != "int4":
            limit = min(MAX_HELD, max(MIN_HELD, HELD_DECODED_BYTES // (4 * sum(self.sizes))))
        has_room = delta.who[0] not in held and len(held) < max(limit, self.settings.quorum) and not self.is_overdue
        return "" if has_room and self._is_mergeable(delta) else "unwanted"

    def has_work_of(self, delta: Contribution) -> bool:
        """Whether the work in a last delta is already held or merged, so that refusing the delta loses nothing."""
        p, held = delta.fragment, self.held[delta.fragment].get(delta.who[0])
        is_in_newer_version = self.versions[p] > delta.base_version and delta.who in self.contributors[p]
        is_merged = is_in_newer_version or not self.ledger.accepts(delta.who, p, delta.tokens_from)
        return is_merged or (held is not None and held.who == delta.who)

    def _is_mergeable(self, delta: Contribution) -> bool:
        """Whether a last delta can be part of its fragment's next merge.

        It may lag by one version that its sender had no part in. Unlike the ledger, this rule also stops a duplicate
        that arrives after the sender's account was closed.
        """
        p = delta.fragment
        lag = self.versions[p] - delta.base_version
        is_new = lag == 0 or (lag == 1 and delta.who not in self.contributors[p])
        return is_new and p not in self._drained and self.ledger.accepts(delta.who, p, delta.tokens_from)

    def answer(self, answer: Contribution) -> str:
        """Add a complete answer to its round, and return '' or the keyword for its rejection.

        An accepted answer counts unless it claims more work than its learner's reports allow. An answer that counts
        also serves as a report of that work.
        """
        reason = self.refusal(answer)
        if not reason:
            if answer.is_last:
                self.held[answer.fragment][answer.who[0]] = answer
            else:
                self.calls[answer.fragment].answers[answer.who] = answer
            if self.counts(answer):
                self.ledger.report(answer.who, answer.tokens_to)
                self.members.counters.reached(answer.who, answer.steps_to)
                self._count(self.members.get(answer.who), answer.steps_to)
        return reason

    def counts(self, answer: Contribution) -> bool:
        """Whether the work that `answer` claims is plausible given the learner's last report."""
        member = self.members.get(answer.who)
        credible = 0 if member is None else member.credible_tokens
        return answer.tokens_to <= max(credible, self.ledger.reported(answer.who))

    # --- time --------------------------------------------------------------------------------------------------------
    def tick(self, now: float) -> list[Action]:
        """Advance to `now` and return the actions that are due, in execution order."""
        actions: list[Action] = [Lost(member) for member in self.members.silent(now)]
        if self.returning and now >= self._return_by:
            actions += [Lost(self.members.by_name[name]) for name in sorted(self.returning)]
            self.returning.clear()
        if self.pacer is not None and self.pacer.state in ("left", "lost"):
            self._choose_pacer(now)
        if self.starters and self.t >= self.settings.steps:
            self.end(now)
        elif is_out_of_data(self.members, self.settings.quorum, now, is_restarted=self.epoch > 1):
            self.end(now, "all learners ran out of data")
        for call in sorted(self.calls.values(), key=lambda c: c.slot):
            if call.merge is None:
                actions += self._settle(call, now)
        if self.state == "running":
            actions += self._open_due(now)
        if self.state == "draining" and not (self.paused or self.returning):
            actions += self._drain(now)
        if self.paused:
            actions += self._call_held(now)
        self._close_books()
        return actions

    @property
    def step_seconds(self) -> float:
        """Duration of a global step in seconds; 0 while no learner is training."""
        return self._step_seconds if self.may_answer() else 0.0

    def _set_clock(self, now: float) -> None:
        target, current = self.members.typical_step_seconds(), self._step_seconds
        if target:
            self._first_timed_at = min(self._first_timed_at, now)
        if target and now >= self._clock_settles_at:
            factor = CLOCK_SLEW ** min(now - self._clock_set_at, SILENCE_SECONDS)
            target = min(max(target, current / factor), current * factor)
        self._step_seconds, self._clock_set_at = target or current, now

    def next_deadline(self, now: float) -> float:
        """Return when the next `tick` is due if no message arrives; at most 1 s after `now`."""
        usual = self.attempt_seconds()
        calls = [call for call in self.calls.values() if call.merge is None]
        times = [c.retry_at(usual) if c.closes_at is None else c.closes_at for c in calls]
        times += [at for call in calls for at in call.deferred.values()]
        times.append(now + 1.0)
        opens_at = self._opens_at(now)
        if opens_at is not None:
            times.append(opens_at)
        return max(now, min(times))

    def step(self, now: float) -> int:
        """Return the global step t at `now`. It follows the typical learner between slots and never decreases."""
        if self.state == "running" and not self.starters and self.slot and self._slot_at is not None:
            base, interval = self.schedule.step_of(self.slot - 1), self._interval()
            ahead = (now - self._slot_at) / interval * self.schedule.steps_between
            limit = min(self.schedule.step_of(self.slot), self.settings.steps) - 1
            self.t = max(self.t, int(min(base + ahead, max(base, limit))))
        return self.t

    def may_answer(self) -> int:
        """Return the number of learners that can answer. Nothing is merged while this is below the quorum K."""
        return len(self.members.awaited())

    def hopeless(self) -> bool:
        """Whether the present learners cannot complete any open call, so that a stop need not wait for one."""
        return self.may_answer() < self.settings.quorum and all(call.closes_at is None for call in self.calls.values())

    # --- results of merges -------------------------------------------------------------------------------------------
    def merge_of(self, slot: int) -> ClosedRound:
        """Return the merge in flight for this slot's call. Raises LookupError if there is none."""
        return {call.slot: call.merge for call in self.calls.values() if call.merge is not None}[slot]

    @property
    def log_seconds(self) -> float:
        """The usual latency of a log write."""
        return median_low(self._log_latencies or [0.0])

    @property
    def outage_seconds(self) -> float:
        """The duration from which a log write counts as a storage outage."""
        return max(OUTAGE_SECONDS, OUTAGE_LATENCIES * self.log_seconds)

    def merged(self, slot: int, seconds: float, log_seconds: float = 0.0) -> None:
        """Record that this slot's merge is durable: enter its intervals in the ledger and close the call.

        Args:
            slot: The call's slot.
            seconds: Time taken to compute the merge, which feeds xi_sync in equation 3.
            log_seconds: Time from the end of the merge until it was durable.
        """
        merge = self.merge_of(slot)
        call = merge.call
        self._book(merge)
        latency = min(log_seconds, MAX_LOG_SHARE * self.schedule.P * self._interval())
        if self.settings.max_lead:
            self.xi_log.take(latency)
        else:  # the overlap is fixed, so the latency shortens the grace window
            seconds += latency
        self.xi_sync.take(seconds)
        if log_seconds >= self.outage_seconds:
            self._after_outage = set(range(self.schedule.P))
        if log_seconds >= OUTAGE_SECONDS:  # even if that is usual, it must not use up the time for the last rounds
            self._drain_at = None
        self._log_latencies.append(log_seconds)
        del self.calls[call.fragment]
        call.merge = None  # break the reference cycle, which would keep the deltas alive
        self.held[call.fragment] = {name: a for name, a in self.held[call.fragment].items() if self._is_mergeable(a)}

    def _book(self, merge: ClosedRound) -> None:
        call, contributors = merge.call, tuple(a.who for a in merge.answers)
        for a in merge.answers:
            self.ledger.merge(a.who, a.fragment, a.tokens_from, a.tokens_to)
        self.ledger.overwrite(call.fragment, contributors if self.settings.rebases(0) else ())
        self.versions[call.fragment], self.contributors[call.fragment] = call.version + 1, contributors
        self._merged_slot = max(self._merged_slot, call.slot)
        if call.drains:
            self._drained.add(call.fragment)

    def failed(self, slot: int, now: float) -> Called:
        """Repeat a call whose merge failed. Raises Diverged after FAILED_MERGES consecutive failures."""
        call = self.merge_of(slot).call
        call.failures += 1
        self.held[call.fragment].clear()  # one of them may be the cause
        if call.failures >= FAILED_MERGES:
            raise Diverged(
                f"run {self.settings.run} has diverged: merging fragment {call.fragment} produced non-finite "
                f"values {FAILED_MERGES} times in a row; the last good state is saved; start a new run (--init "
                "continues from its model) with a lower --outer-lr or --outer-momentum"
            )
        return self._attempt_again(call, now, call.patience)

    def wire_calls(self) -> tuple[Call, ...]:
        """Return the calls that accept answers, as messages ordered by slot."""
        calls = sorted(self.calls.values(), key=lambda c: c.slot)
        return tuple(self.wire_call(call) for call in calls if call.merge is None)

    def wire_call(self, call: OpenCall) -> Call:
        return Call(
            run=self.settings.run,
            epoch=self.epoch,
            slot=call.slot,
            t=call.t,
            fragment=call.fragment,
            version=call.version,
            attempt=call.attempt,
            contributors=self.contributors[call.fragment],
            received=tuple(sorted({name for name, _ in call.answers})),
            transit_seconds=min(MAX_SECONDS, call.plan.transit + call.plan.horizon),
            deferred=tuple(sorted({name for name, _ in call.deferred.keys() - call.answers.keys()})),
        )

    # --- decisions ---------------------------------------------------------------------------------------------------
    def _settle(self, call: OpenCall, now: float) -> Iterator[Action]:
        awaited = self.members.awaited()
        called = {m.who for m in awaited} - call.plan.skipped
        if len(called | call.answers.keys()) < self.settings.quorum:  # learners that the plan relied on are gone
            call.plan, call.deferred = RoundPlan(), dict.fromkeys(call.deferred, now)
        if call.release(now):
            yield Called(call)
        counted = [a for _, a in sorted(call.answers.items()) if self.counts(a)]
        done = {m.who for m in awaited if m.is_done_with(call.fragment)}  # their answers would be empty
        answered = {a.who for a in counted} | done
        has_held = bool(self.held[call.fragment])
        if counted and len({name for name, _ in answered}) >= self.settings.quorum:
            plan = call.plan
            required = (called - plan.optional) | self._with_outage_work(call, now)
            if call.drains and self.starters:  # the others have stopped training, so waiting costs them no work
                required |= self._missing_with_work(call)
            complete = required <= answered or (self.is_overdue and has_held)
            if call.quorum_at is None and (complete or not answered <= plan.leads.keys()):
                self._quorum_met(call, now)
            elif call.closes_at is None:
                # Deltas that were called early must not start the grace window before the others are due.
                if self.xi_quorum.value is None:  # or the window would stay at its limit if they never answer
                    self.xi_quorum.take(0.0)
                call.closes_at = max(now, call.begins_at + plan.response) + self._grace_seconds(call)
            if complete or (call.closes_at is not None and now >= call.closes_at):
                unreported = tuple(a for w, a in sorted(call.answers.items()) if a not in counted)
                counted += [a for a in self.held[call.fragment].values() if a.who not in answered]
                call.merge = ClosedRound(call, tuple(sorted(counted, key=lambda a: a.who)), unreported)
                yield call.merge
        elif self.paused and has_held and (self.is_overdue or called <= answered):
            yield from self._close_below_quorum(call, counted, done)  # the held deltas would not survive the stop
        elif self.state == "draining" and not self.paused and self._gives_up(call, answered, done, now):
            yield from self._close_below_quorum(call, counted, done)
        elif now >= call.retry_at(self.attempt_seconds()):
            enough = self.may_answer() >= self.settings.quorum
            yield self._attempt_again(call, now, 2 * call.patience if enough else 1.0)

    def _with_outage_work(self, call: OpenCall, now: float) -> set[Who]:
        """The called learners that would lose an outage's work if this round closed without them."""
        if not call.follows_outage or now >= self._patient_until:
            return set()
        called = {m.who for m in self.members.live() if m.step_seconds and not m.leaving} - call.plan.skipped
        return {who for who in called if self.ledger.pending(who, call.fragment) > 0}

    def _missing_with_work(self, call: OpenCall) -> set[Who]:
        return {member.who for member in self.missing_at_end() if not member.is_done_with(call.fragment)}

    def _close_below_quorum(self, call: OpenCall, counted: list[Contribution], done: set[Who]) -> Iterator[Action]:
        """No more answers will come, so last deltas count toward the quorum. `done` had nothing left to send."""
        held = self.held[call.fragment]
        deltas = {a.who: a for a in (*held.values(), *counted)}
        is_met = len({name for name, _ in (*deltas, *done)}) >= self.settings.quorum
        if deltas and is_met:
            call.merge = ClosedRound(call, tuple(deltas[who] for who in sorted(deltas)), ())
            yield call.merge
            return
        del self.calls[call.fragment]
        held.clear()
        if not self.paused:  # otherwise the next syncer repeats the round
            self._drained.add(call.fragment)
            self.unmet |= set() if is_met else {call.fragment}
        if not is_met:
            yield Unmet(call)

    def _quorum_met(self, call: OpenCall, now: float) -> None:
        call.quorum_at = now
        self.xi_answer.take(max(0.0, now - call.attempt_at))
        expected_from = call.begins_at + call.plan.transit
        limit = self.settings.grace_seconds
        if call.attempt == 1 and not call.drains:
            self.xi_quorum.take(max(0.0, now - expected_from))
        grace = limit if call.drains else self._grace_seconds(call)
        call.closes_at = min(max(now, expected_from) + grace, max(now, call.begins_at) + limit)
        if limit and call.plan.response:  # long steps or slow merges leave a window that ends before deltas are due
            due_at = call.begins_at + call.plan.response + min(limit, JITTER_STEPS * self._step_seconds)
            call.closes_at = max(call.closes_at, due_at)

    def _grace_seconds(self, call: OpenCall) -> float:
        if call.follows_outage:
            return min(self.settings.grace_seconds, max(OUTAGE_SECONDS, self.schedule.H * self._step_seconds))
        return grace_seconds(
            tau=self.tau,
            step=self.members.slowest_step_seconds(within=GRACE_SPREAD),
            quorum=self.xi_quorum.value,
            sync=self.xi_sync.value,
            gamma=self.settings.gamma,
            limit=self.settings.grace_seconds,
        )

    def _attempt_again(self, call: OpenCall, now: float, patience: float) -> Called:
        """Drop the answers, which are too old, and request new captures."""
        call.attempt += 1
        call.attempt_at, call.patience = now, patience
        call.answers, call.deferred, call.plan = {}, {}, RoundPlan()
        call.quorum_at = call.closes_at = call.merge = None
        return Called(call)

    def attempt_seconds(self) -> float:
        """Return the timeout of one attempt, in seconds.

        It is H / P typical steps, but long enough for every awaited learner to reach a step boundary, and at least
        twice the usual response time. Otherwise, on a slow link, every answer would arrive after the next attempt
        began.
        """
        typical = self.step_seconds
        slowest = max((m.credible_step_seconds for m in self.members.awaited()), default=0.0)
        usual = 2 * (self.xi_answer.value or 0.0)
        return max(self.schedule.steps_between * typical, 2 * slowest, usual, 0.05) if typical else 1.0

    def _interval(self) -> float:
        """Seconds between the beginnings of two rounds: H / P global steps."""
        return self.schedule.steps_between * self._step_seconds

    def _opens_at(self, now: float) -> float | None:
        """Return when the next slot opens, or None while it is waiting for something other than time."""
        if self.state != "running" or self.paused or self.returning or self.may_answer() < self.settings.quorum:
            return None
        horizon, interval = self._plan.horizon, self._interval()
        if not interval:  # no report has set the clock yet
            return None
        transit = max(self._plan.transit, self._plan.response - self._step_seconds)  # tau allows for one typical step
        tau = math.ceil(self.tau / min(1.0, self.schedule.steps_between))  # if P > H, rounds share a step
        overlap = tau + round((horizon + transit + (self.xi_log.value or 0.0)) / interval)
        room = max(self.tau, most_calls(self.schedule.P, len(self.members.by_name)))
        if len(self.calls) >= min(overlap, room) or self.schedule.fragment_of(self.slot) in self.calls:
            return None
        if self._slot_at is None:
            is_early = now - self._first_timed_at < START_SECONDS
            return None if is_early and any(about_to_begin(member, now) for member in self.members.live()) else now
        is_end = not self.starters and self.schedule.step_of(self.slot) >= self.settings.steps
        return self._slot_at + interval - (0.0 if is_end else horizon)

    def _open_due(self, now: float) -> Iterator[Action]:
        opens_at = self._opens_at(now)
        if opens_at is None or now < opens_at:
            return
        t = self.t if self.starters else self.schedule.step_of(self.slot)
        fragment = self.schedule.fragment_of(self.slot)
        if t >= self.settings.steps:
            self.end(now)
            return
        # A round that opens late keeps the lead times that are in effect, but hardly waits for longer ones.
        begins_at = now + min(self._plan.horizon, self._horizon + HORIZON_GROWTH * self._interval())
        if self._slot_at is not None and self._plan.horizon:
            begins_at = max(begins_at, self._slot_at + self._interval())
        members = self.members.awaited()
        if len(working := [m for m in members if not m.is_done_with(fragment)]) >= self.settings.quorum:
            members = working
        plan = plan_round(
            self.settings, self.sizes, members, slot=self.slot, step=self._step_seconds, begins_at=begins_at
        )
        self._clock_settles_at = min(self._clock_settles_at, now + SILENCE_SECONDS)
        self._slot_at, self._horizon, self._plan = begins_at, begins_at - now, plan
        call = self._open(fragment, t, plan, begins_at, now)
        if fragment == self.schedule.P - 1:
            self._apply_interval(call.slot, t)
        self.step(now)
        yield Called(call)

    def _open(self, fragment: int, t: int, plan: RoundPlan, begins_at: float, now: float) -> OpenCall:
        drains = self.state == "draining"
        call = OpenCall(
            self.slot, t, fragment, self.versions[fragment], begins_at, plan, attempt_at=begins_at, drains=drains
        )
        if len(self._after_outage) == self.schedule.P:
            self._patient_until = now + self.settings.grace_seconds
        call.follows_outage = fragment in self._after_outage
        self._after_outage.discard(fragment)
        self.calls[fragment] = call
        self.slot += 1
        for member in self.members.live():
            if member.who in plan.skipped:
                call.deferred[member.who] = math.inf
            else:
                call.deferred[member.who] = at = max(now, begins_at - plan.leads.get(member.who, 0.0))
                member.link.record_call(call.slot, at, self.sizes[fragment])
        call.release(now)
        return call

    def _drain(self, now: float) -> Iterator[Action]:
        waiting = [p for p in range(self.schedule.P) if p not in self._drained and p not in self.calls]
        most = max(self.tau, most_calls(self.schedule.P, len(self.members.by_name)))  # what one heartbeat can list
        room = max(0, most - len(self.calls))
        if self._drain_at is None or (waiting and room and self._crowded):
            self._drain_at = now  # calls that waited for room get as much time as the first ones
        self._crowded = len(waiting) > room
        for p in waiting[:room]:
            plan = plan_last_round(
                self.settings, self.sizes[p], self.members.awaited(), step=self._step_seconds, now=now
            )
            yield Called(self._open(p, self.t, plan, now, now))
        if len(self._drained) == self.schedule.P:
            self.state = "drained"
            yield Drained()

    def _call_held(self, now: float) -> Iterator[Action]:
        """Before a stop, give one more round to each fragment that has last deltas, since they are not saved."""
        room = max(self.tau, most_calls(self.schedule.P, len(self.members.by_name))) - len(self.calls)
        for p in [p for p, held in enumerate(self.held) if held and p not in self.calls][: max(0, room)]:
            members = self.members.awaited()
            plan = plan_last_round(self.settings, self.sizes[p], members, step=self._step_seconds, now=now)
            is_timed = self.state == "running" and not self.starters
            t = min(self.schedule.step_of(self.slot), self.settings.steps - 1) if is_timed else self.t
            call = self._open(p, t, plan, now, now)
            self.schedule = replace(self.schedule, first_slot=self.slot, first_step=t)  # this slot takes no steps
            yield Called(call)
            yield from self._settle(call, now)

    def _gives_up(self, call: OpenCall, answered: set[Who], done: set[Who], now: float) -> bool:
        """Whether to stop waiting for the quorum of a last round: nobody else can answer, or the time is up."""
        patience = max(DRAIN_SECONDS, DRAIN_ATTEMPTS * self.attempt_seconds(), 2 * call.plan.response)
        late = self._drain_at is not None and now - self._drain_at >= patience
        # A counted run can reach its end without any merge. Giving up would discard work that can still be delivered.
        is_owed = len(done) < self.settings.quorum <= sum(member.is_idle for member in self.members.awaited())
        if late and not is_owed:
            return True
        outstanding = ({member.who for member in self.members.live()} | self._missing_with_work(call)) - answered
        can_merge = len(answered) + len(self.held[call.fragment]) >= self.settings.quorum
        # Deltas that are too few for the quorum are kept until the deadline, in case another learner joins.
        has_no_deltas = answered == done
        return not outstanding and (can_merge or has_no_deltas)

    def _close_books(self) -> None:
        held = {who for call in self.calls.values() for who in call.answers}
        if self._retired:
            held |= {delta.who for deltas in self.held for delta in deltas.values()}
        for who in sorted(self._retired - held):
            self.ledger.close(who)
            self._retired.discard(who)
        for name in sorted(self._forgotten):
            if name in self.members.by_name:
                self._forgotten.discard(name)
            elif not any(self.ledger.open_incarnations(name)):
                self._forgotten.discard(name)
                self.ledger.forget(name)
                self.members.counters.forget(name)

    # --- recovery ----------------------------------------------------------------------------------------------------
    def to_json(self, merges: Sequence[ClosedRound] = ()) -> dict[str, Any]:
        """Return the state from which another syncer continues, as it will be once `merges` are booked.

        Open calls and held deltas are not kept. An open slot is called again unless a later one has been merged.
        """
        if merges:
            after = copy.copy(self)
            vars(after).update({name: getattr(self, name).copy() for name in _BOOKED})
            for merge in merges:
                after._book(merge)  # noqa: SLF001
            return after.to_json()
        interval = [self.schedule.H, self.schedule.first_slot, self.schedule.first_step, self.sync_choice]
        return {
            "slot": min([self.slot, *(c.slot for c in self.calls.values() if c.slot > self._merged_slot)]),
            "t": self.t,
            "length": [self.settings.steps, self.starters, self.passes_per_step, self.ended_early],
            "interval": interval,
            "limits_pace": self.pace_limit is not None,
            "drained": None if self.state == "running" else sorted(self._drained),
            "unmet": sorted(self.unmet),
            "versions": list(self.versions),
            "contributors": list(self.contributors),
            "ledger": self.ledger.to_json(),
            "retired": sorted(self._retired),
            "lives": self.members.counters.to_json(),
            "members": self.members.to_json(),
            "live": sorted(self.returning | {m.name for m in self.members.live() if not m.leaving}),
            "pacer": self.pacer and self.pacer.name,
            "timing": [self._plan.horizon, self._horizon],
        }

    def load_json(self, rows: dict[str, Any], now: float = 0.0) -> None:
        self.slot, self.t = rows["slot"], min(rows["t"], self.settings.steps)
        steps, self.starters, self.passes_per_step, ended_early = rows["length"]
        self.pace_limit = PaceLimit() if rows["limits_pace"] else None
        self.reschedule(*rows["interval"])
        if rows["drained"] is not None and steps >= self.settings.steps:  # only a higher --steps continues the run
            self.state, self.ended_early, self._drained = "draining", ended_early, set(rows["drained"])
            self._ended_at, self.unmet = now, set(rows["unmet"])
        elif rows["drained"] is not None:  # the last rounds used up slots, but no steps
            self.schedule = replace(self.schedule, first_slot=self.slot, first_step=self.t)
        self.versions = list(rows["versions"])
        self.contributors = [tuple((name, number) for name, number in each) for each in rows["contributors"]]
        self.ledger.load_json(rows["ledger"])
        self._retired = {(name, number) for name, number in rows["retired"]}
        self.members.counters.load_json(rows["lives"])
        self.members.load_json(rows["members"], now)
        self.returning, self._return_by = set(rows["live"]), now + RECONNECT_SECONDS
        self.pacer = self.members.by_name.get(rows["pacer"])
        self._plan.horizon, self._horizon = rows["timing"]


def _with_interval(settings: RunSettings, sync_every: int) -> RunSettings:
    """Return the settings with a fixed H. It may be less than P, which an explicit --fragments would reject."""
    return replace(settings, sync_every=sync_every, fragments=0)


@dataclass(frozen=True)
class Schedule:
    """Slot k begins at global step floor(k H / P) and merges fragment k mod P (arXiv 2604.21428, algorithm 2).

    After H has changed, or a finished run was extended, steps and slots count from that point. An adaptive H may be
    less than P.
    """

    H: int
    P: int
    first_slot: int = 0
    first_step: int = 0

    def step_of(self, slot: int) -> int:
        return self.first_step + max(0, slot - self.first_slot) * self.H // self.P

    def fragment_of(self, slot: int) -> int:
        return slot % self.P

    @property
    def steps_between(self) -> float:
        """H / P: typical inner steps from one slot to the next."""
        return self.H / self.P


def grace_seconds(
    *, tau: int, step: float, quorum: float | None, sync: float | None, gamma: float, limit: float
) -> float:
    """Return how many seconds a round waits for more answers after its quorum (arXiv 2604.21428, equation 3).

    Args:
        tau: Overlap, in steps.
        step: xi_step, the step time in seconds; 0 if unknown.
        quorum: xi_quorum, the seconds needed to reach the quorum; None if unknown.
        sync: xi_sync, the seconds needed to synchronize a fragment; None if unknown.
        gamma: Fraction of the slack to use.
        limit: Maximum result, in seconds.

    Returns:
        gamma * (tau * xi_step - xi_quorum - xi_sync), clamped to [0, limit]; `limit` while any term is unknown.
    """
    if quorum is None or sync is None or step <= 0:
        return limit
    return min(max(gamma * (tau * step - quorum - sync), 0.0), limit)
