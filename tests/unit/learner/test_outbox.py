"""Answers are uploaded until they are settled or their requests close."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import Malformed
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import Delta, DeltaRequest
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.learner.protocol.outbox import Outbox, encode_answer
from decoupled_diloco.learner.state.counters import Counts
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Capture

LAYOUT = Layout((TensorSpec(name="w", shape=(150,), dtype="bfloat16"),))
FRAGMENT = balanced_plan(LAYOUT, 1).fragments[0]
ME = Identity(run="r", name="me", incarnation=7, layout=LAYOUT)


def request(round_id: int = 1, attempt: int = 1, fragment: int = 0, **more: Any) -> DeltaRequest:
    return DeltaRequest(run="r", term=1, round_id=round_id, t=0, fragment=fragment, version=3, attempt=attempt, **more)


def answer(to: DeltaRequest) -> list[Delta]:
    delta = Delta(
        **ME.sender,
        term=1,
        round_id=to.round_id,
        attempt=to.attempt,
        fragment=0,
        base_version=3,
        tokens_from=0,
        tokens_to=1,
        steps_from=0,
        steps_to=1,
        codec="f32",
        **split(b"")[0],
    )
    return [delta]


def answered(*requests: DeltaRequest) -> Outbox:
    answers = Outbox(ME)
    for each in requests:
        answers.add_request(each, 0.0)
        answers.answer(each, answer(each), 0.0)
        assert sent(answers, 0.0) == [each.round_id]
    return answers


def sent(answers: Outbox, now: float) -> list[int]:
    """Send everything that is due, and return the round of each message."""
    round_ids = []
    while isinstance(message := answers.sender.peek(now), Delta):
        answers.sender.sent(message, now)
        round_ids.append(message.round_id)
    return round_ids


def test_a_request_that_no_heartbeat_lists_has_closed_and_its_answer_is_forgotten() -> None:
    answers = answered(request(1), request(2, fragment=1))
    assert answers.unconfirmed == 2
    answers.update_open_requests([request(2, fragment=1)], 9.0)
    assert sent(answers, 9.0) == [2]
    assert not answers.wanted(request(1))
    assert answers.unconfirmed == 1


def test_a_new_attempt_replaces_the_older_answer() -> None:
    answers = answered(request())
    answers.add_request(request(attempt=2), 0.0)
    assert answers.wanted(request(attempt=2))
    assert not answers.wanted(request(attempt=1))
    assert sent(answers, 9.0) == []


def test_a_fragment_has_one_request_at_a_time_so_the_next_one_closes_the_last() -> None:
    answers = answered(request(1), request(2, fragment=1), request(3))
    assert set(answers.requests) == {2, 3}
    assert sent(answers, 9.0) == [2, 3], "or each fast step would add a delta until the next heartbeat"
    answers.add_request(request(1, attempt=2), 0.0)
    assert set(answers.requests) == {2, 3}, "an older one was overtaken"


def test_an_older_attempt_that_is_heard_late_changes_nothing() -> None:
    answers = answered(request(attempt=2))
    answers.add_request(request(attempt=1), 0.0)
    assert answers.wanted(request(attempt=2))


def test_nothing_is_left_after_a_drop() -> None:
    answers = answered(request())
    answers.drop()
    assert not answers.requests
    assert sent(answers, 9.0) == []


def test_an_answer_measures_from_the_public_model_through_the_parameters_dtype() -> None:
    public = torch.zeros(FRAGMENT.length)
    public[:150] = torch.randn(150)
    theta = torch.full((FRAGMENT.length + 50,), float("nan"))
    theta[:150] = public[:150].bfloat16().float() - 0.5
    capture = Capture(request(), 3, public, theta, Counts(1, 10), Counts(4, 40), ())
    deltas = encode_answer(ME, FRAGMENT, "bf16", capture)
    assert [(d.tokens_from, d.tokens_to, d.steps_from, d.steps_to) for d in deltas] == [(10, 40, 1, 4)]
    assert isinstance(deltas[0], Delta)
    decoded = CODECS["bf16"].decode_delta(public, deltas[0].payload)
    assert torch.equal(decoded[:150], torch.full((150,), 0.5))
    assert not decoded[150:].any()


def test_an_answer_that_is_not_finite_is_not_made() -> None:
    theta = torch.zeros(FRAGMENT.length)
    theta[3] = float("nan")
    capture = Capture(request(), 3, torch.zeros(FRAGMENT.length), theta, Counts(), Counts(1, 1), ())
    with pytest.raises(Malformed, match="nonfinite"):
        encode_answer(ME, FRAGMENT, "int4", capture)
