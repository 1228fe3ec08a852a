"""The open rounds: which deltas they accept, and when they close (arXiv 2604.21428, section 3.2).

A learner has *answered* once its delta has arrived, or if it is *done*: idle, with no unmerged work on the fragment. A
leaving learner sends its deltas without a request. They are *held* for the next merge, and do not count as answers.

A round that has a quorum of answers, and a delta among them, closes once it is *complete* or its grace window has
ended. It is complete when everyone that it waits for has answered. Both depend on the kind of round:

    kind of round                    waits for                                     grace window
    ordinary                         those that it asks, unless optional           equation 3 (grace.py), or until due
    first after an outage            also stalled and slow ones, for a while       about a sync interval
    its fragment's last (`drains`)   also lost ones that may return with work      --grace-seconds

A round without such a quorum starts a new *attempt* after a timeout: it drops its deltas, and requests them again. It
*gives up* only if the syncer is stopping, or if training has ended. Held deltas then count toward the quorum, and if
that still leaves no quorum or no delta, the round is abandoned without a merge. `settle` makes all of these decisions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from ...common.config import MAX_LAG, RETURN_SECONDS
from ...common.errors import Diverged
from ...common.net.frames import most_requests
from ...common.net.messages import Who
from .accounts import Accounts
from .clock import Clock
from .ending import Ending
from .grace import JITTER_SECONDS, OUTAGE_SECONDS, Latencies, grace_seconds, jitter_allowance
from .last_deltas import HeldLastDeltas
from .lead_times import RoundPlan
from .membership import Membership
from .outage import Outage
from .types import Abandoned, ClosedRound, Contribution, Decision, OpenRound, Requested

FAILED_MERGES = 8
"""The run counts as diverged once one round's merge has produced non-finite values this many times in a row."""
GRACE_SPREAD = 2.0
"""The grace window is sized for the slowest learner whose step time is at most this multiple of the typical one."""
MAX_LOG_SHARE = 1 / 8
"""Largest share of a cycle for which extra open rounds hide the log's latency. Work on a fragment grows stale while
its update is in flight, so slower storage lengthens the cycle instead."""


class _Tally(NamedTuple):
    """The state of one round's answers: which learners were asked, and which of them have answered."""

    asked: set[Who]
    deltas: list[Contribution]
    """The round's received deltas whose token counts are plausible, sorted by sender."""
    done: set[Who]
    answered: set[Who]


class OpenRounds:
    """Tracks each round from its delta request until its merge is durable, at most one per fragment.

    This class owns the open rounds, the held deltas and the latencies. It reads the other parts of `Rounds`, and
    changes none of them, except for each learner's record of requests.
    """

    def __init__(
        self,
        parameters: Sequence[int],
        members: Membership,
        clock: Clock,
        accounts: Accounts,
        *,
        ending: Ending,
        outage: Outage,
    ) -> None:
        self.by_fragment: dict[int, OpenRound] = {}
        self.last_deltas = HeldLastDeltas(clock.settings, parameters, accounts)
        self.latencies = Latencies()
        self._parameters = parameters
        self._quorum = clock.settings.quorum
        self._members = members
        self._clock = clock
        self._accounts = accounts
        self._ending = ending
        self._outage = outage
        self.tau = clock.settings.resolved_overlap(len(parameters))

    def accepting(self) -> list[OpenRound]:
        """Return the open rounds that still accept deltas, oldest first."""
        unclosed = [round_ for round_ in self.by_fragment.values() if round_.merge is None]
        return sorted(unclosed, key=lambda round_: round_.round_id)

    def senders(self) -> set[Who]:
        """Return the learners that have a delta waiting to be merged."""
        answering = {who for round_ in self.by_fragment.values() for who in round_.answers}
        return answering | {delta.who for delta in self.last_deltas}

    # --- opening -----------------------------------------------------------------------------------------------------
    @property
    def free_slots(self) -> int:
        """How many more rounds can open before the syncer's heartbeat, which lists them all, is full."""
        limit = max(self.tau, most_requests(len(self._parameters), len(self._members.by_name)))
        return max(0, limit - len(self.by_fragment))

    def has_room_for(self, fragment: int) -> bool:
        """Whether the schedule may open another round. If not, it waits, which slows the run down to its merges.

        The paper allows tau open rounds. A round that is open longer for a known reason gets room for that time too:
        with an interval of 1 s, a lead time of 1.2 s and an upload of 0.6 s allow two more rounds.
        """
        if fragment in self.by_fragment:
            return False  # its next round needs the version that the open one produces
        if not self.free_slots:
            return False
        clock = self._clock
        plan = self._clock.plan
        tau = math.ceil(self.tau / min(1.0, clock.schedule.steps_between))  # if P > H, several rounds share a step
        transit = max(plan.transit, plan.response - clock.step_seconds)  # tau already allows for one typical step
        expected_delay = plan.horizon + transit + self.latencies.hidden_log.value_or_zero
        # Waiting for an overdue delta must not hold up later rounds, since its learner may be gone.
        is_waiting = any(round_.closes_at is not None and round_.merge is None for round_ in self.by_fragment.values())
        is_measured = self.latencies.sync.value is not None  # until then, a round may wait for all of --grace-seconds
        if is_waiting and is_measured and clock.settings.max_lead:
            expected_delay += JITTER_SECONDS
        overlap = tau + round(expected_delay / clock.interval_seconds)
        return len(self.by_fragment) < overlap

    def add(self, round_: OpenRound, now: float) -> None:
        """Open a round, and decide when each live learner is asked for its delta."""
        self.by_fragment[round_.fragment] = round_
        for member in self._members.live():
            if member.who in round_.plan.skipped:
                round_.deferred[member.who] = math.inf
            else:
                requested_at = max(now, round_.begins_at - round_.plan.leads.get(member.who, 0.0))
                round_.deferred[member.who] = requested_at
                member.link.record_request(round_.round_id, requested_at, self._parameters[round_.fragment])
        round_.release(now)

    # --- answers -----------------------------------------------------------------------------------------------------
    def refusal(self, delta: Contribution) -> str:
        """Return the keyword for why `delta` would be rejected, or '' if it would be accepted. No side effects."""
        if self._members.current(delta.who) is None:
            return "stranger"
        return self._refusal_to_hold(delta) if delta.is_last else self._refusal_of_answer(delta)

    def _refusal_of_answer(self, answer: Contribution) -> str:
        round_ = self.by_fragment.get(answer.fragment)
        if round_ is None or round_.round_id != answer.round_id:
            return "late"  # its round is over
        if round_.merge is not None:
            return "late"  # its round has closed, and is being merged
        if answer.attempt != round_.attempt:
            return "attempt"
        if (known := round_.answers.get(answer.who)) is not None:
            # A forged answer must not block the real one.
            replaces_forgery = self.is_credible(answer) and not self.is_credible(known)
            if not replaces_forgery:
                return "duplicate"
        if not round_.version - MAX_LAG <= answer.base_version <= round_.version:
            return "stale"
        if answer.is_empty:
            return "empty"
        if not self._accounts.ledger.accepts(answer.who, answer.fragment, answer.tokens_from):
            return "overlap"
        return ""

    def _refusal_to_hold(self, delta: Contribution) -> str:
        if delta.is_empty:
            return "empty"
        if not self.is_credible(delta):
            return "early"  # it may have overtaken the heartbeat that reports its work
        if self._ending.is_overdue:
            return "unwanted"  # each held delta needs a merge, which would delay the stop further
        if not self.last_deltas.wants(delta):
            return "unwanted"
        return ""

    def accept(self, delta: Contribution) -> None:
        """Store a delta that has passed `refusal`: in its round or, from a leaving learner, for the next merge."""
        if delta.is_last:
            self.last_deltas.hold(delta)
        else:
            self.by_fragment[delta.fragment].answers[delta.who] = delta

    def is_credible(self, delta: Contribution) -> bool:
        """Whether the token count of `delta` is plausible. If not, it waits in its round for a newer heartbeat."""
        return self._accounts.is_credible(delta, self._members)

    # --- closing -----------------------------------------------------------------------------------------------------
    def settle(self, round_: OpenRound, now: float) -> Iterator[Decision]:
        """Request deltas from the learners whose turn has come, then close, retry or abandon the round if due."""
        asked = {member.who for member in self._members.awaited()} - round_.plan.skipped
        senders = {answer.who for answer in self._included(round_.answers.values())}
        if len(asked | senders) < self._quorum:
            # Learners that the plan relied on are gone, so ask everyone else now.
            round_.plan = RoundPlan()
            round_.deferred = dict.fromkeys(round_.deferred, now)
        if round_.release(now):
            yield Requested(round_)

        tally = self._tally(round_, asked)
        if tally.deltas and self._is_quorum(tally.answered):
            is_complete = self._is_complete(round_, tally, now)
            closes_at = self._grace_deadline(round_, tally, now, is_complete=is_complete)
            if is_complete or now >= closes_at:
                yield self._close(round_, tally)
            return

        # A round can lose its quorum, as when an idle learner leaves. Its deadline is then the retry again.
        round_.quorum_at = None
        round_.closes_at = None
        if self._gives_up(round_, tally, now):
            yield from self._close_below_quorum(round_, tally)
        elif now >= round_.retry_at(self.attempt_seconds()):
            # If enough learners are there, they must be slower than expected, so give them twice as long.
            has_enough_learners = len(self._members.awaited()) >= self._quorum
            yield round_.attempt_again(now, patience=2 * round_.patience if has_enough_learners else 1.0)

    def _tally(self, round_: OpenRound, asked: set[Who]) -> _Tally:
        deltas = self._included(answer for _, answer in sorted(round_.answers.items()) if self.is_credible(answer))
        done = {member.who for member in self._members.awaited() if member.is_done_with(round_.fragment)}
        return _Tally(asked=asked, deltas=deltas, done=done, answered={delta.who for delta in deltas} | done)

    def _included(self, deltas: Iterable[Contribution]) -> list[Contribution]:
        """Drop the deltas of excluded learners, whose work is then overwritten as if they had missed the round."""
        excluded = self._members.excluded()
        return [delta for delta in deltas if delta.who[0] not in excluded]

    def _held(self, round_: OpenRound) -> list[Contribution]:
        """Return the deltas of leaving learners that this round may merge."""
        return self._included(self.last_deltas.of(round_.fragment))

    def _is_quorum(self, learners: Iterable[Who]) -> bool:
        """Whether these learners form a quorum. Names are counted, so that a restarted learner counts only once."""
        return len({name for name, _ in learners}) >= self._quorum

    def _is_complete(self, round_: OpenRound, tally: _Tally, now: float) -> bool:
        """Whether the round has nobody left to wait for."""
        if self._ending.is_overdue and self.last_deltas.of(round_.fragment):
            return True  # the syncer is about to exit, which would lose the held deltas
        required = tally.asked - round_.plan.optional
        if round_.follows_outage and now < self._outage.patient_until:
            # These deltas cover the whole outage, so even stalled and optional learners are worth waiting for.
            required |= self._with_pending_work(round_)
        if round_.drains:
            # The others have stopped training, so waiting for a silent learner to return costs them no work.
            required |= self._missing_with_work(round_, now)
        return required <= tally.answered

    def _with_pending_work(self, round_: OpenRound) -> set[Who]:
        """Return the learners that this round asks, and whose unmerged work on the fragment it would overwrite."""
        asked = {member.who for member in self._members.staying() if member.step_seconds} - round_.plan.skipped
        return {who for who in asked if self._accounts.ledger.pending(who, round_.fragment) > 0}

    def _missing_with_work(self, round_: OpenRound, now: float) -> set[Who]:
        """Return the lost learners that may still return, and may have work on the fragment."""
        missing = self._ending.missing(self._members, now)
        return {member.who for member in missing if not member.is_done_with(round_.fragment)}

    def _grace_deadline(self, round_: OpenRound, tally: _Tally, now: float, *, is_complete: bool) -> float:
        """Set and return `closes_at` for a round with a quorum. Normally, the first call starts the grace window.

        While only learners that were asked early have answered, a provisional window applies. Example: a far learner is
        asked 1 s early and answers 0.1 s before the round even begins. A window of 0.3 s from then would close before
        the near learners answer, which takes up to one step of 0.5 s. So the provisional window starts when their
        deltas are due, and the real one replaces it when the first of them arrives.
        """
        has_only_early_answers = tally.answered <= round_.plan.leads.keys() and not is_complete
        if round_.quorum_at is None and not has_only_early_answers:
            round_.quorum_at = now
            round_.closes_at = self._start_grace_window(round_, now)
        elif round_.closes_at is None:  # start the provisional window
            if self.latencies.quorum.value is None:  # or the window would stay at its limit if the others never answer
                self.latencies.quorum.take(0.0)
            round_.closes_at = max(now, round_.due_at) + max(self._grace_seconds(round_), self._jitter_seconds())

        limit = self._clock.settings.grace_seconds
        awaits_return = round_.drains and limit > 0 and self._missing_with_work(round_, now) - tally.answered
        if awaits_return:
            # A learner that returns needs time to answer. If it stays silent, the round is complete before this.
            round_.closes_at = max(round_.closes_at, round_.begins_at + RETURN_SECONDS + limit)
        return round_.closes_at

    def _start_grace_window(self, round_: OpenRound, now: float) -> float:
        """Record how long a round took to reach its quorum, and return when its grace window ends.

        Example: a round begins at 10 s, and its deltas are due between 10.2 s and 10.6 s. The quorum is in at 10.3 s,
        and equation 3 allows 0.1 s. Closing at 10.4 s would discard most deltas, so the window ends 0.25 s
        after the last ones are due, at 10.85 s (see `jitter_allowance`).
        """
        first_due_at = round_.begins_at + round_.plan.transit
        self.latencies.answer.take(max(0.0, now - round_.attempt_at))
        is_typical = round_.attempt == 1 and not round_.drains
        if is_typical:
            self.latencies.quorum.take(max(0.0, now - first_due_at))

        limit = self._clock.settings.grace_seconds
        grace = limit if round_.drains else self._grace_seconds(round_)
        # The window starts once deltas can arrive, but the limit already counts once the round has begun.
        latest = max(now, round_.begins_at) + limit
        closes_at = min(max(now, first_due_at) + grace, latest)
        # After training, an idle learner answers at once, so the round must still wait for those in their last step.
        merges_at_quorum = not limit and self._ending.state == "running"
        is_published_method = not self._clock.settings.max_lead  # which has only equation 3
        if merges_at_quorum or is_published_method:
            return closes_at
        # Also wait until all deltas are overdue. If the quorum was late, a stalled hub may have delayed the rest too.
        return max(closes_at, max(now, round_.due_at) + self._jitter_seconds())

    def _jitter_seconds(self) -> float:
        """Return how long a round waits for a delta that is overdue."""
        return min(self._clock.settings.grace_seconds, jitter_allowance(self._clock.step_seconds))

    def _grace_seconds(self, round_: OpenRound) -> float:
        """Return the length of the grace window after an outage, or else by equation 3; at most --grace-seconds."""
        settings = self._clock.settings
        if round_.follows_outage:
            return min(settings.grace_seconds, max(OUTAGE_SECONDS, self._clock.cycle_seconds))
        return grace_seconds(
            tau=self.tau,
            step=self._members.slowest_step_seconds(within=GRACE_SPREAD),
            quorum=self.latencies.quorum.value,
            sync=self.latencies.sync.value,
            gamma=settings.gamma,
            limit=settings.grace_seconds,
        )

    def _close(self, round_: OpenRound, tally: _Tally) -> ClosedRound:
        held = [delta for delta in self._held(round_) if delta.who not in tally.answered]
        unreported = [answer for _, answer in sorted(round_.answers.items()) if not self.is_credible(answer)]
        return round_.close([*tally.deltas, *held], unreported)

    # --- below the quorum --------------------------------------------------------------------------------------------
    def attempt_seconds(self) -> float:
        """Return how long a round waits for a quorum of deltas before it requests them again (one attempt).

        That is one interval, but long enough for every learner to reach a step boundary, and at least twice the usual
        time to a quorum. Otherwise, on a slow link, every answer would arrive after the next attempt began.

        Example: with an interval of 1 s, steps of at most 0.8 s and 0.5 s to a quorum, an attempt lasts 1.6 s.
        """
        awaited = self._members.awaited()
        if not (awaited and self._clock.step_seconds):
            return 1.0  # there is no step time to go by
        slowest = max(member.credible_step_seconds for member in awaited)
        return max(self._clock.interval_seconds, 2 * slowest, 2 * self.latencies.answer.value_or_zero, JITTER_SECONDS)

    def _gives_up(self, round_: OpenRound, tally: _Tally, now: float) -> bool:
        """Whether a round should stop waiting for its quorum."""
        if self._ending.is_stopping:
            if not self.last_deltas.of(round_.fragment):
                return False  # the next syncer repeats the round, and only held deltas would not reach it
            return self._ending.is_overdue or tally.asked <= tally.answered
        if self._ending.state == "draining":  # training has ended; this includes rounds that opened before
            return self._is_out_of_time(round_, tally, now) or self._is_waiting_useless(round_, tally, now)
        return False  # in the middle of a run, a round waits for as long as it takes

    def _is_out_of_time(self, round_: OpenRound, tally: _Tally, now: float) -> bool:
        """Whether the deadline for the run's last rounds has passed, and applies to this round."""
        # It does not apply while a quorum of idle learners is there, and too few are done. For example, they may have
        # taken all their steps in a second, while their uploads take a minute. The run would end without any merge.
        idle_learners = sum(member.is_idle for member in self._members.awaited())
        is_work_owed = len(tally.done) < self._quorum <= idle_learners
        return self._ending.is_out_of_time(self.attempt_seconds(), round_.plan.response, now) and not is_work_owed

    def _is_waiting_useless(self, round_: OpenRound, tally: _Tally, now: float) -> bool:
        """Whether everyone that could answer has done so, and waiting for a new learner would save no delta."""
        present = {member.who for member in self._members.live() if not member.is_excluded}
        may_answer = present | self._missing_with_work(round_, now)
        if may_answer - tally.answered:
            return False
        if tally.answered == tally.done:
            return True  # nobody has any work to send
        # Deltas that are too few even with the held ones are kept until the deadline, in case another learner joins.
        return self._is_quorum(tally.answered | {delta.who for delta in self._held(round_)})

    def _close_below_quorum(self, round_: OpenRound, tally: _Tally) -> Iterator[Decision]:
        """End a round that lacks a quorum: merge it if deltas of leaving learners make up the rest, or abandon it."""
        deltas = {delta.who: delta for delta in (*self._held(round_), *tally.deltas)}
        has_quorum = self._is_quorum((*deltas, *tally.done))
        if has_quorum and deltas:
            yield round_.close(deltas.values())
            return
        del self.by_fragment[round_.fragment]
        self.last_deltas.discard(round_.fragment)
        yield Abandoned(round_, is_unmet=not has_quorum)

    def is_hopeless(self) -> bool:
        """Whether the present learners cannot complete any open round, so that a stop need not wait for one."""
        if any(round_.closes_at is not None for round_ in self.by_fragment.values()):
            return False  # that round already has its quorum
        return len(self._members.awaited()) < self._quorum

    def deadlines(self) -> Iterator[float]:
        """Yield the times at which an open round must be closed or retried, or must request a further delta."""
        attempt_seconds = self.attempt_seconds()
        for round_ in self.accepting():
            yield round_.retry_at(attempt_seconds) if round_.closes_at is None else round_.closes_at
            yield from round_.deferred.values()

    # --- results of merges -------------------------------------------------------------------------------------------
    def merge_of(self, round_id: int) -> ClosedRound:
        """Return the merge in flight for round `round_id`. Raises LookupError if there is none."""
        merges = {round_.round_id: round_.merge for round_ in self.by_fragment.values() if round_.merge is not None}
        return merges[round_id]

    def merged(self, round_: OpenRound, merge_seconds: float, log_seconds: float) -> None:
        """Remove a round whose merge has been booked, and record how long it took."""
        hidden = min(log_seconds, MAX_LOG_SHARE * self._clock.schedule.P * self._clock.interval_seconds)
        if self._clock.settings.max_lead:
            self.latencies.hidden_log.take(hidden)
            self.latencies.sync.take(merge_seconds)
        else:  # the overlap is fixed, as in the paper, so the log's latency shortens the grace window
            self.latencies.sync.take(merge_seconds + hidden)
        self.latencies.log_writes.append(log_seconds)
        del self.by_fragment[round_.fragment]
        round_.merge = None  # break the reference cycle, which would keep the deltas in memory
        self.last_deltas.prune(round_.fragment)

    def failed(self, round_: OpenRound, now: float) -> Requested:
        """Request new deltas for a round whose merge failed. Raises Diverged after FAILED_MERGES failures in a row."""
        round_.failures += 1
        self.last_deltas.discard(round_.fragment)  # one of them may be the cause
        if round_.failures >= FAILED_MERGES:
            raise Diverged(
                f"run {self._clock.settings.run} has diverged: merging fragment {round_.fragment} produced non-finite "
                f"values {FAILED_MERGES} times in a row; the last good state is saved; start a new run (--init "
                "continues from its model) with a lower --outer-lr or --outer-momentum"
            )
        return round_.attempt_again(now, round_.patience)
