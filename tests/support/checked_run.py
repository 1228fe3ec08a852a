"""Runs of fault schedules in virtual time, with production code on both sides, and the rules that must hold."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise
from operator import le
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import torch
from decoupled_diloco.common.config import LearnerConfig, SyncerConfig, TaskSettings
from decoupled_diloco.common.errors import MergeFailed
from decoupled_diloco.common.net import frames
from decoupled_diloco.common.net.messages import Message, Plane, SyncerHeartbeat, Update, Who
from decoupled_diloco.common.net.transfer import MAX_BACKOFF, RETRY_SECONDS
from decoupled_diloco.common.tensors.digests import digest, model_hash
from decoupled_diloco.learner.net.link import SessionLink
from decoupled_diloco.learner.protocol.core import LearnerCore, LearnerPhase
from decoupled_diloco.recipes.task import Batch, DataSet, Task
from decoupled_diloco.syncer.model.global_model import MergeResult
from decoupled_diloco.syncer.protocol.end_of_run import LINGER_SECONDS
from decoupled_diloco.syncer.rounds.recording import open_tape
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import ClosedRound
from diloco_lab.simulator.learner_lifetimes import VirtualMember
from diloco_lab.simulator.learners import Population, Trainee, incarnation_of
from diloco_lab.simulator.network import VirtualCore, VirtualLink, VirtualNetwork, VirtualStorage
from diloco_lab.simulator.replay import ReplayedRounds
from diloco_lab.simulator.tape_reader import read_tape
from diloco_lab.simulator.virtual_run import VirtualRun, counting_run, training_run
from fault_schedules import Schedule, TroubledPath
from torch import Tensor, nn

TOKENS = 10
"""Of one inner step."""
CHUNK_BYTES = 64
"""So that small fragments have several chunks, too."""
SPOILT_STEP = 4

Intervals = Mapping[tuple[Who, int], Sequence[tuple[int, int]]]
"""(incarnation, fragment) -> tokens [from, to) of each merged delta, in order."""


class FewNumbers(Task):
    """Four small tensors that follow random numbers. Every fourth learner gets one batch that is not finite."""

    data = DataSet(source="random numbers", tokens=2**20, sha256="0" * 64)

    def model(self, seed: int) -> nn.Module:
        random = torch.Generator().manual_seed(seed)
        return nn.ParameterList([torch.randn(length, generator=random) for length in (40, 150, 3, 1)])

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def batches(self, seed: int, name: str, incarnation: int) -> Iterator[Batch]:
        random = torch.Generator().manual_seed(seed + len(name) + incarnation)
        for number in range(2**53):
            spoilt = number == SPOILT_STEP and incarnation % 4 == 0
            yield (torch.full((TOKENS,), math.nan) if spoilt else torch.randn(TOKENS, generator=random),)

    def held_out(self, *_: Any) -> Batch:
        raise NotImplementedError

    def loss(self, *_: Any) -> Tensor:
        raise NotImplementedError

    def inner_step(
        self, model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], batch: Batch, **_: Any
    ) -> float:
        for parameter in model.parameters():
            parameter.grad = parameter.detach() - batch[0][0]
        optimizers[0].step()
        return 0.0


class DecodingCore(VirtualCore):
    """A learner's core that decodes each update itself, as a real one does."""

    new_model = LearnerCore.new_model


class Learner:
    """A learner that may leave at a step boundary."""

    def __init__(self, trainee: Trainee, link: SessionLink, leaves_at: float, goodbye: str) -> None:
        self._trainee, self._link, self._leaves_at, self._goodbye = trainee, link, leaves_at, goodbye
        self.begin_step, self.close = trainee.begin_step, trainee.close

    def end_step(self) -> bool:
        return self._boundary(self._trainee.end_step)

    def idle(self, seconds: float) -> bool:
        return self._boundary(partial(self._trainee.idle, seconds))

    def _boundary(self, handle: Callable[[], bool]) -> bool:
        if self._goodbye == "left" and self._link.now() >= self._leaves_at:
            self._link.mailbox.preempt(self._link.now())
        goes_on = handle()
        if goes_on and self._link.now() >= self._leaves_at:
            self._link.mailbox.leave(self._goodbye)
            return False
        return goes_on


class CheckedNetwork(VirtualNetwork):
    """A virtual network that checks the rules at each moment at which something happens."""

    def __init__(self, schedule: Schedule, run: VirtualRun) -> None:
        self.links: dict[VirtualLink, float] = {}
        """All learners so far, and when they began to join."""
        self._ends_by, self._checked_at = schedule.ends_by, -1.0
        self._versions: dict[object, Sequence[int]] = {}
        self._digests: dict[tuple[int, int], str] = {}
        self._vectors: dict[int, Tensor] = {}
        config = SyncerConfig(settings=schedule.settings, task=None, broker="tcp://virtual:1", directory=Path())
        self._troubled = TroubledPath.of(schedule)
        self._published: dict[object, object] = {}
        self._published_step = self._busy_ticks = 0
        self._rounds: dict[tuple[int, int], ClosedRound] = {}
        """(fragment, base version) -> the round that was computed last. Any earlier one was lost with its syncer."""
        storage = VirtualStorage(schedule.storage_seconds) if schedule.kills else None
        super().__init__(
            config, run.rounds, run.store, self._troubled, core=run.core, size_of=run.size_of, storage=storage
        )
        for at, seconds in schedule.kills:
            self.at(at, partial(self.kill_syncer, seconds))
        for at, seconds in schedule.storage_outages:
            self.at(at, partial(setattr, storage, "away_until", at + seconds))

    def _tick(self) -> None:
        super()._tick()
        # Virtual time stands still while the syncer is busy, so without this rule the test would hang.
        self._busy_ticks = 0 if self.syncer.idle_seconds(self.now, self.now) else self._busy_ticks + 1
        assert self._busy_ticks < 1000, f"the syncer does not busy-wait: at {self.now:.1f} s"

    def _merged(self, closed: ClosedRound, result: MergeResult | MergeFailed) -> None:
        self._rounds[closed.round.fragment, closed.round.version] = closed
        super()._merged(closed, result)

    def merged_intervals(self) -> Intervals:
        merged = defaultdict[tuple[Who, int], list[tuple[int, int]]](list)
        for fragment, version in enumerate(self.store.model.versions):
            for delta in (delta for base in range(version) for delta in self._rounds[fragment, base].answers):
                merged[delta.who, fragment].append((delta.tokens_from, delta.tokens_to))
        return merged

    def _broadcast(self, message: Message, plane: Plane) -> None:
        if isinstance(message, Update):
            key = message.fragment, message.version, message.chunk
            content = message.digest, message.contributors, message.t, bytes(message.payload)
            assert self._published.setdefault(key, content) == content, f"a version has one content: {key}"
            self._published_step = max(self._published_step, message.t)
            self._check_model("syncer", self.store.model.versions, self.store.model.public)
        elif isinstance(message, SyncerHeartbeat):
            assert message.t >= self._published_step, "no published step is rolled back"
            if message.model_hash or "final" in self._published:
                assert self._published.setdefault("final", message.model_hash) == message.model_hash, "the end is final"
        super()._broadcast(message, plane)

    def to_syncer(self, link: VirtualLink, message: Message) -> float:
        return super().to_syncer(link, self._troubled.forge(message, link.name, self.now))

    def at(self, when: float, action: Callable[[], object]) -> None:
        def checked() -> None:
            action()
            if self.now > self._checked_at:
                self._checked_at = self.now
                self.check()

        super().at(when, checked)

    def connect(self, link: VirtualLink) -> None:
        for earlier in self.links:
            if earlier.name == link.name and earlier.mailbox.unmerged is None:
                earlier.abandon()  # only an upload of last deltas overlaps with the successor
        self.links[link] = self.now
        super().connect(link)

    def check(self) -> None:
        """AssertionError with the rule that is broken now."""
        model, rounds = self.store.model, self.rounds
        P = model.plan.P
        is_late = self.now > self._ends_by and not self.syncer.end_of_run.model_hash
        assert not is_late, (
            f"a run ends once the network is calm: not after {self._ends_by:.0f} s, at step {rounds.clock.t}"
        )
        self._check_model("syncer", model.versions, model.public)
        if rounds.is_running and not rounds.settings.max_lead:
            assert len(rounds.open.by_fragment) <= rounds.open.tau, "the published schedule has at most tau open rounds"
        assert rounds.ending.state != "drained" or not rounds.open.last_deltas, "no last delta is held after the end"
        for link in self.links:
            core, public = link.core, link.mailbox.public
            self._check_model(link.me.who, [each.version for each in public], [each.vector for each in public])
            kept = len(core.outbox.requests), core.outbox.unconfirmed
            assert max(kept) <= P, f"a learner keeps one request and one delta of a fragment: {kept} of {link.name}"

    def _check_model(self, holder: object, versions: Sequence[int], vectors: Sequence[Tensor]) -> None:
        before = self._versions.get(holder, versions)
        self._versions[holder] = tuple(versions)
        assert all(map(le, before, versions)), f"versions only grow: {before}, then {versions} of {holder}"
        for fragment, (version, vector) in enumerate(zip(versions, vectors, strict=True)):
            if id(vector) not in self._vectors:
                self._vectors[id(vector)] = vector  # kept, so that no other one gets its id
                bits, what = digest(vector), f"version {version} of fragment {fragment} of {holder}"
                assert torch.isfinite(vector).all(), f"nothing that is not finite enters the model: {what}"
                known = self._digests.setdefault((fragment, version), bits)
                assert known == bits, f"all who hold a version hold the same bits: {what}"


def check_run(schedule: Schedule, *, trains: bool) -> Intervals:
    """Run a schedule, with a small model or without any, assert the rules, and return what was merged."""
    with TemporaryDirectory() as folder, patch.object(frames, "CHUNK_BYTES", CHUNK_BYTES):
        settings, tape = schedule.settings, Path(folder)
        if trains:
            run = training_run(settings, FewNumbers(TaskSettings(task="numbers", sequence_length=1)), tape=tape)
            run.core = DecodingCore
        else:
            run = counting_run(settings, 1000, TOKENS, tape=tape)
        network, leaves = CheckedNetwork(schedule, run), dict[Who, tuple[float, str]]()
        Population(
            network,
            [_member(schedule, name, leaves) for name in schedule.lives],
            lambda link, joined: Learner(run.trainee_of(link, joined), link, *leaves.get(link.me.who, (math.inf, ""))),
            lambda name: LearnerConfig(broker="tcp://virtual:1", name=name, run=settings.run),
        )
        sizes = run.rounds.sizes
        network.tape_of = lambda term: open_tape(tape, settings, sizes, term=term)
        network.run()
        network.check()
        _check_learners(schedule, network)
        merged, rounds = network.merged_intervals(), network.rounds
        _check_tape(tape, rounds)
        _check_ledger(rounds, network, merged)
        assert network.syncer.status.sums.merges == sum(network.store.model.versions), "every merge is counted once"
        return merged


def _member(schedule: Schedule, name: str, leaves: dict[Who, tuple[float, str]]) -> VirtualMember:
    """The member `name`. Adds to `leaves` when its incarnations leave, and why."""
    incarnations, begins, lives = [], 0.0, schedule.lives[name]
    for number, life in enumerate(lives, 1):
        begins += life.absent_seconds
        steps, ends_at = life.steps(begins, schedule.step_seconds[name]), begins + life.seconds
        begins = ends_at
        if life.goodbye:
            leaves[name, incarnation_of(schedule.settings.seed, name, number)] = ends_at, life.goodbye
            returns_at = ends_at + lives[number].absent_seconds if number < len(lives) else math.inf
            # It is killed if it has not left by then.
            ends_at = ends_at + life.notice_seconds if life.goodbye == "left" else math.nextafter(returns_at, 0)
        incarnations.append((steps, ends_at))
    return VirtualMember(name, incarnations)


def _check_learners(schedule: Schedule, network: CheckedNetwork) -> None:
    final_hash = network.store.model.model_hash()
    is_calm = network.now > schedule.calm_at + MAX_BACKOFF * RETRY_SECONDS + LINGER_SECONDS
    for link, began_at in network.links.items():
        finished, status = link.core.phase is LearnerPhase.FINISHED, link.mailbox.status
        held_hash = model_hash(public.vector for public in link.mailbox.final or ())
        assert not finished or held_hash == final_hash, f"{link.name} holds the final model"
        is_served = link.ended_at < math.inf or began_at > network.now - LINGER_SECONDS
        assert finished or is_served or not is_calm, f"all who are present get the final model: {link.name}"
        assert status is None or status.times.session_seconds == 0, f"an inner loop never waits: {link.name}"


def _check_tape(tape: Path, rounds: Rounds) -> None:
    replayed = ReplayedRounds(read_tape(tape).syncer)
    for number, row in enumerate(replayed.file.rows, 2):
        replayed.take(number, row)
    assert replayed.rounds.to_record() == rounds.to_record(), "decisions replay from the tape"


def _check_ledger(rounds: Rounds, network: CheckedNetwork, merged: Intervals) -> None:
    for (who, fragment), intervals in merged.items():
        once = all(earlier[1] <= later[0] for earlier, later in pairwise(intervals))
        assert once, f"no progress is merged twice: {intervals} of fragment {fragment} of {who}"
    ledger, sizes = rounds.accounts.ledger, rounds.sizes
    for counters in ledger.to_record().open:
        who = counters.who
        for fragment in range(len(sizes)):
            intervals = merged.get((who, fragment), ())
            expected = sum(end - begin for begin, end in intervals), max((end for _, end in intervals), default=0)
            found = counters.merged[fragment], counters.merged_to[fragment]
            assert found == expected, f"the ledger is exact: {found} of fragment {fragment} of {who}, not {expected}"
    ledger.close_all()
    for name in ledger.names():
        incarnations = [link for link in network.links if link.name == name]
        worked = sum(link.mailbox.status.counts.tokens for link in incarnations if link.mailbox.status)
        weighted = [
            sum(
                sizes[p] * sum(end - begin for begin, end in merged.get((link.me.who, p), ()))
                for p in range(len(sizes))
            )
            for link in incarnations
        ]
        account = ledger.account(name)
        assert account.merged == sum(tokens // sum(sizes) for tokens in weighted), f"the ledger is exact: {name}"
        assert account.pending == 0, f"nothing is pending after the end: {name}"
        assert account.merged + account.lost == account.reported <= worked, f"the ledger is exact: {account}, {worked}"
