"""A syncer merges honest deltas and rejects altered ones. Real sessions on the virtual network."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import MAX_LAG, LearnerConfig, SyncerConfig
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import Delta, LearnerHeartbeat, Message, Notice, Update
from decoupled_diloco.syncer.rounds.membership import RESET_AFTER
from diloco_lab.simulator.learners import Population
from diloco_lab.simulator.network import NetworkPath, VirtualLink, VirtualNetwork
from learner_thread import STEP_SIZE, TOKENS, tiny_model, unchanged
from own_learners import OwnLearner, run_of
from torch import Tensor

SETTINGS: dict[str, Any] = {"steps": 24, "sync_every": 3, "fragments": 3, "overlap": 2, "quorum": 1}
NAN, INFINITY, MINUS_ONE = b"\xc0\x7f", b"\x80\x7f", b"\x80\xbf"
"""In bfloat16, the type of a quantized delta's scales."""


class SteadyLearner(OwnLearner):
    """Subtracts STEP_SIZE from every weight in each step."""

    def __init__(self) -> None:
        model = tiny_model()
        super().__init__(model, torch.optim.SGD(model.parameters(), lr=STEP_SIZE))

    def train(self) -> int:
        for parameter in self.model.parameters():
            parameter.grad = torch.ones_like(parameter)
        self.optimizer.step()
        return TOKENS


class TamperedRun(VirtualNetwork):
    """A complete run of the learners "a" and "b", in which `alter` is applied to the messages of "a".

    Each delta of "a" also arrives again after each of the `repeats`, in seconds.
    """

    def __init__(
        self, alter: Callable[[Message], Message] = unchanged, repeats: Iterable[float] = (), **settings: Any
    ) -> None:
        self.updates: dict[Update, Tensor] = {}
        """Each update, and the fragment's values after it."""
        self.resets: list[str] = []
        """The learners that were ordered to reset."""
        self.altered_rounds: set[int] = set()
        self.learners = {name: SteadyLearner() for name in "ab"}
        self._alter = alter
        tampered = self

        class Watched(NetworkPath):
            def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
                assert now < 1000, "the run ends"
                tampered.record(message)
                is_repeated = isinstance(message, Delta) and learner == "a"
                return (self.latency_seconds, *(repeats if is_repeated else ()))

        run = run_of(self.learners, tiny_model(), **(SETTINGS | settings))
        config = SyncerConfig(settings=run.store.model.settings, task=None, directory=Path())
        super().__init__(config, run.rounds, run.store, Watched())
        Population(self, run.members, run.trainee_of, lambda name: LearnerConfig(broker="tcp://virtual:1", name=name))
        self.run()

    def to_syncer(self, link: VirtualLink, message: Message) -> float:
        altered = self._alter(message) if link.name == "a" else message
        if isinstance(message, Delta) and altered is not message:
            self.altered_rounds.add(message.round_id)
        return super().to_syncer(link, altered)

    def record(self, message: Message) -> None:
        if isinstance(message, Update):
            self.updates.setdefault(replace(message, payload=b""), self.store.model.public[message.fragment])
        elif isinstance(message, Notice) and message.kind == "reset":
            self.resets.append(message.name)

    def contributors(self, round_ids: Iterable[int]) -> set[str]:
        return {name for update in self.updates if update.round_id in round_ids for name, *_ in update.contributors}


def starting_with(delta: Delta, bits: bytes) -> Delta:
    return replace(delta, **split(bits + bytes(delta.payload)[len(bits) :])[0])


def test_honest_deltas_move_the_model_by_their_mean() -> None:
    run = TamperedRun(codec_up="f32", codec_down="f32")
    first_updates = [update for update in run.updates if update.version == 1]
    assert len(first_updates) == 3
    for update in first_updates:
        steps = update.contributors[0][2]
        sessions = [learner.session for learner in run.learners.values()]
        assert update.contributors == tuple(
            (each.name, each.adapter.incarnation, steps, steps * TOKENS) for each in sessions
        )
        for span in run.store.model.plan.fragments[update.fragment].spans:
            assert torch.allclose(run.updates[update][span.offset : span.stop], torch.tensor(-STEP_SIZE * steps))
    assert not run.rejected
    assert not run.resets


def check_rejected(reason: str, forge: Callable[[Delta], Delta], codec: str = "int4") -> None:
    """Forge the later deltas of "a", and check that their rounds complete with those of "b" alone."""

    def alter(message: Message) -> Message:
        if not isinstance(message, Delta) or message.is_marker:
            return message
        return forge(message) if message.base_version > MAX_LAG else message

    run = TamperedRun(alter, codec_up=codec)
    assert run.rejected["a", reason]
    assert run.contributors(run.altered_rounds) == {"b"}
    assert all(torch.isfinite(vector).all() for vector in run.updates.values())


@pytest.mark.parametrize(
    ("codec", "bits", "reason"),
    [("bf16", NAN, "nonfinite"), ("int4", NAN, "scale"), ("int4", INFINITY, "scale"), ("int8", MINUS_ONE, "scale")],
    ids=["a value that is not a number", "a scale that is not a number", "an infinite scale", "a negative scale"],
)
def test_a_delta_that_is_not_finite_is_rejected(codec: str, bits: bytes, reason: str) -> None:
    check_rejected(reason, lambda delta: starting_with(delta, bits), codec)


@pytest.mark.parametrize(
    "changes",
    [split(bytes(10))[0], {"size": 2**41, "chunks": 2**21}, {"codec": "f32"}],
    ids=["too few bytes", "terabytes", "a different codec"],
)
def test_a_delta_of_the_wrong_size_or_codec_is_rejected(changes: dict[str, Any]) -> None:
    check_rejected("size", lambda delta: replace(delta, **changes))


def test_a_delta_with_more_shares_of_decay_than_tensors_is_rejected() -> None:
    check_rejected("size", lambda delta: replace(delta, decay_shares=(0.01,) * 100))


def test_a_false_share_of_decay_is_clipped_like_a_large_delta() -> None:
    def alter(message: Message) -> Message:
        if not isinstance(message, Delta) or message.base_version != 15:
            return message
        return replace(message, decay_shares=(1.0,) * len(fragments[message.fragment].spans))

    honest = TamperedRun(steps=60)
    fragments = honest.store.model.plan.fragments
    run = TamperedRun(alter, steps=60)
    assert run.altered_rounds
    for ours, expected in zip(run.store.model.public, honest.store.model.public, strict=True):
        assert (ours - expected).norm() < 0.1 * expected.norm(), "a mean share of 1/2 would halve the weights"


def test_tokens_that_were_never_reported_do_not_count() -> None:
    check_rejected("unreported", lambda delta: replace(delta, tokens_to=10**12))


def test_a_delta_without_tokens_is_rejected() -> None:
    check_rejected("empty", lambda delta: replace(delta, tokens_to=delta.tokens_from))


def test_a_delta_that_covers_merged_work_is_rejected() -> None:
    check_rejected("overlap", lambda delta: replace(delta, tokens_from=0, steps_from=0))


def test_a_delta_from_an_old_version_is_rejected() -> None:
    check_rejected("stale", lambda delta: replace(delta, base_version=delta.base_version - MAX_LAG - 1))


def test_a_delta_from_an_earlier_term_is_rejected() -> None:
    check_rejected("term", lambda delta: replace(delta, term=delta.term - 1))


def test_a_delta_that_arrives_again_before_its_merge_after_it_and_cycles_later_counts_once() -> None:
    honest, repeated = TamperedRun(), TamperedRun(repeats=(0.01, 0.9, 7.0))
    assert repeated.rejected["a", "duplicate"]
    assert repeated.rejected["a", "late"]
    assert repeated.store.model.model_hash() == honest.store.model.model_hash()
    assert repeated.rounds.accounts.ledger.total() == honest.rounds.accounts.ledger.total()


@pytest.mark.parametrize(("invalid", "resets"), [(RESET_AFTER - 1, []), (RESET_AFTER, ["a"])])
def test_several_invalid_deltas_in_a_row_reset_their_learner(invalid: int, resets: list[str]) -> None:
    remaining = [NAN] * invalid

    def alter(message: Message) -> Message:
        if not isinstance(message, Delta) or message.is_marker:
            return message
        return starting_with(message, remaining.pop()) if remaining else message

    run = TamperedRun(alter, codec_up="int4")
    assert run.resets == resets
    assert run.contributors(range(max(run.altered_rounds) + 1, 100)) == {"a", "b"}


def test_a_learner_that_reports_other_bits_than_the_run_s_is_reset() -> None:
    def alter(message: Message) -> Message:
        if isinstance(message, LearnerHeartbeat) and message.local_steps == 10:
            return replace(message, digests=("0" * 16,) * len(message.digests))
        return message

    assert TamperedRun(alter).resets == ["a"]
