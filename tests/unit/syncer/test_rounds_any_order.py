"""Rounds under arbitrary interleavings."""

from __future__ import annotations

from dataclasses import replace

from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import Who
from decoupled_diloco.syncer.rounds.membership import SILENCE_SECONDS
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import ClosedRound, Contribution, Lost
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from records import reread
from rounds_driver import SIZES, TOKENS, P, RoundsDriver, Worker
from searching import examples


class AnyOrder(RuleBasedStateMachine):
    """Answers, losses, repeats, joins, deaths, restarts of the syncer and time, in any order."""

    @initialize(
        quorum=st.integers(1, 3),
        max_lead=st.sampled_from([0.0, 0.5]),
        tau=st.integers(1, 3),
        grace=st.sampled_from([0.0, 1.0, 50.0]),
        steps=st.integers(1, 40),
    )
    def begin(self, quorum: int, tau: int, grace: float, steps: int, max_lead: float) -> None:
        made = RunSettings(
            steps=steps, sync_every=P, fragments=P, overlap=tau, quorum=quorum, grace_seconds=grace, max_lead=max_lead
        )
        self.h = RoundsDriver(Rounds(made, SIZES, term=1))
        self.incarnations = 0
        self.recorded: list[Contribution] = []
        self.merged: dict[tuple[Who, int], list[tuple[int, int]]] = {}
        self.highest = [0] * P
        self.seen_merges = 0
        for name in "abc":
            self.join(name, 0.5)
            self.h.step(self.h.workers[name], 2)

    @rule(turns=st.integers(1, 6), adopts=st.booleans())
    def life_goes_on(self, turns: int, adopts: bool) -> None:
        """Everybody steps, answers and (mostly) adopts, as on an ordinary day."""
        for _ in range(turns):
            for worker in list(self.h.workers.values()):
                self.h.step(worker)
                for p in list(self.h.rounds.open.by_fragment):
                    self.h.answer(worker, p)
            self._carry_out(0.5)
            if adopts:
                self.h.adopt_all()

    def _carry_out(self, seconds: float) -> None:
        was_drained = self.h.rounds.ending.state == "drained"
        actions = self.h.tick(seconds)
        assert not (was_drained and [a for a in actions if not isinstance(a, Lost)])
        for merge in self.h.merges[self.seen_merges :]:
            self._check(merge)
        self.seen_merges = len(self.h.merges)

    def _check(self, merge: ClosedRound) -> None:
        whos = [a.who for a in merge.answers]
        assert whos == sorted(whos)
        assert len({w[0] for w in whos}) >= self.h.rounds.settings.quorum
        for a in merge.answers:
            assert a.round_id == merge.round.round_id
            assert a.attempt == merge.round.attempt
            spans = self.merged.setdefault((a.who, a.fragment), [])
            assert all(a.tokens_from >= end or a.tokens_to <= begin for begin, end in spans), "merged twice"
            spans.append((a.tokens_from, a.tokens_to))
            worker = self.h.workers.get(a.who[0])
            if worker is not None and worker.who == a.who:
                member = self.h.rounds.members.get(a.who)
                allowed = 0 if member is None else member.credible_tokens
                assert a.tokens_to <= max(worker.steps * TOKENS, allowed)

    @rule(name=st.sampled_from("abcd"), seconds=st.sampled_from([0.5, 1.0, 3.0]))
    def join(self, name: str, seconds: float) -> None:
        self.incarnations += 1
        if self.h.rounds.members.admit(name, self.incarnations, self.h.now) == "welcome":
            self.h.join(name, self.incarnations, seconds)

    @rule(pick=st.integers(0, 3), steps=st.integers(1, 3))
    def step(self, pick: int, steps: int) -> None:
        if worker := self._worker(pick):
            self.h.step(worker, steps)

    @rule(pick=st.integers(0, 3))
    def step_unreported(self, pick: int) -> None:
        if worker := self._worker(pick):
            worker.steps += 1

    @rule(pick=st.integers(0, 3))
    def everybody_answers_and_one_is_recorded(self, pick: int) -> None:
        for worker in self.h.workers.values():
            for p in list(self.h.rounds.open.by_fragment):
                round_ = self.h.rounds.open.by_fragment[p]
                answer = worker.answer(round_.round_id, round_.attempt, p)
                self.h.rounds.answer(answer)
                if len(self.recorded) < 50 and worker is self._worker(pick):
                    self.recorded.append(answer)

    @precondition(lambda self: self.recorded)
    @rule(pick=st.integers(0, 49))
    def repeat_an_old_answer(self, pick: int) -> None:
        self.h.rounds.answer(self.recorded[pick % len(self.recorded)])

    @precondition(lambda self: self.recorded)
    @rule(pick=st.integers(0, 49), shift=st.integers(-20, 20))
    def forge_the_newest_round_with_an_old_interval(self, pick: int, shift: int) -> None:
        old = self.recorded[pick % len(self.recorded)]
        round_ = self.h.rounds.open.by_fragment.get(old.fragment)
        if round_ is not None:
            begin = max(0, old.tokens_from + shift)
            forged = replace(
                old,
                round_id=round_.round_id,
                attempt=round_.attempt,
                base_version=round_.version,
                tokens_from=begin,
                tokens_to=max(begin, old.tokens_to + shift),
            )
            self.h.rounds.answer(forged)

    @rule(pick=st.integers(0, 3))
    def adopt(self, pick: int) -> None:
        if worker := self._worker(pick):
            for p in range(P):
                if worker.versions[p] != self.h.rounds.accounts.versions[p]:
                    worker.adopt(p, self.h.rounds.accounts.versions[p])

    @rule(pick=st.integers(0, 3))
    def die(self, pick: int) -> None:
        if worker := self._worker(pick):
            del self.h.workers[worker.name]

    @rule(pick=st.integers(0, 3))
    def say_goodbye(self, pick: int) -> None:
        if worker := self._worker(pick):
            self.h.hear(worker)
            self.h.rounds.left(worker.who, worker.steps, worker.steps * TOKENS)
            del self.h.workers[worker.name]

    @rule(seconds=st.sampled_from([0.0, 0.01, 0.5, 1.0, SILENCE_SECONDS]))
    def time_passes(self, seconds: float) -> None:
        self._carry_out(seconds)

    @rule()
    def the_syncer_is_killed_and_resumed(self) -> None:
        saved = reread(self.h.rounds.to_record())
        made = Rounds(self.h.rounds.settings, SIZES, self.h.rounds.term + 1)
        made.resume(saved, self.h.now)
        self.h.rounds = made
        for worker in self.h.workers.values():
            made.join(*worker.who, self.h.now)
            self.h.hear(worker)

    def _worker(self, pick: int) -> Worker | None:
        names = sorted(self.h.workers)
        return self.h.workers[names[pick % len(names)]] if names else None

    @invariant()
    def open_rounds_are_few_and_versions_never_go_back(self) -> None:
        if not hasattr(self, "h"):
            return
        rounds = self.h.rounds
        assert all(round_.fragment == p for p, round_ in rounds.open.by_fragment.items())
        regular = [c for c in rounds.open.by_fragment.values() if not c.drains]
        assert rounds.settings.max_lead or len(regular) <= rounds.open.tau
        assert all(new >= old for new, old in zip(rounds.accounts.versions, self.highest, strict=True))
        self.highest = list(rounds.accounts.versions)
        assert rounds.clock.t <= rounds.settings.steps
        assert rounds.next_deadline(self.h.now) >= self.h.now

    @invariant()
    def the_ledger_agrees_to_the_token(self) -> None:
        if not hasattr(self, "h"):
            return
        ledger = self.h.rounds.accounts.ledger
        for name in ledger.names():
            account = ledger.account(name)
            assert account.reported == account.merged + account.pending + account.lost
            assert min(account.reported, account.merged, account.pending, account.lost) >= 0
        booked = {each.who: each.merged for each in ledger.to_record().open}
        for (who, p), spans in self.merged.items():
            if who in booked:
                assert booked[who][p] == sum(end - begin for begin, end in spans)


AnyOrder.TestCase.settings = settings(
    max_examples=examples(100), stateful_step_count=40, suppress_health_check=[HealthCheck.too_slow]
)


TestAnyOrder = AnyOrder.TestCase
