"""A run ends by requesting all fragments at once, but a learner copies them only as fast as they are encoded."""

from __future__ import annotations

import weakref

import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import DeltaRequest
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Joined, Mailbox, PublicFragment
from diloco_lab.simulator.learners import DetachedLink, PolledSession
from lone_session import train
from torch import nn

FRAGMENTS = 4


def requests(*, term: int = 1, is_final: bool = True) -> list[DeltaRequest]:
    return [
        DeltaRequest(run="r", term=term, round_id=p, t=1, fragment=p, version=0, attempt=1, is_final=is_final)
        for p in range(FRAGMENTS)
    ]


def after_one_step(open_requests: list[DeltaRequest]) -> tuple[PolledSession, Mailbox]:
    """Return a session that has lowered all weights by 1, and has seen these requests at that step's boundary."""
    model = nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(FRAGMENTS)))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    plan = balanced_plan(layout_of(model), FRAGMENTS)
    local_model = LocalModel(model, plan)
    public = tuple(PublicFragment(0, local_model.vector(fragment), "") for fragment in plan.fragments)
    joined = Joined(plan, RunSettings(run="r", fragments=FRAGMENTS, adopt="rebase"), None, 1, 0, public, b"")
    link = DetachedLink(Identity(run="r", name="me", incarnation=1, layout=plan.layout))
    session = PolledSession(link, joined, local_model, optimizer)
    link.mailbox.open_requests(open_requests)
    train(model, optimizer)
    session.step(tokens=1)
    return session, link.mailbox


def take_fragments(mailbox: Mailbox) -> list[int]:
    return [capture.request.fragment for capture in mailbox.take_captures()]


def test_final_requests_are_answered_one_at_a_time_in_order_and_their_copies_are_not_kept() -> None:
    session, mailbox = after_one_step(requests()[::-1])
    for fragment in range(FRAGMENTS):
        session.idle(0.0)
        session.idle(0.0)
        (capture,) = mailbox.take_captures()
        assert capture.request.fragment == fragment
        assert torch.equal(capture.theta, capture.anchor - 1)
        copy = weakref.ref(capture.theta)
        del capture
        assert copy() is None


def test_other_requests_are_answered_at_once() -> None:
    _, mailbox = after_one_step(requests(is_final=False))
    assert take_fragments(mailbox) == [0, 1, 2, 3]


def test_a_preempted_learner_answers_all_final_requests_at_once() -> None:
    session, mailbox = after_one_step(requests())
    mailbox.preempt(0.0)
    assert not session.idle(0.0)
    assert take_fragments(mailbox) == [0, 1, 2, 3]


def test_final_requests_end_training_until_their_syncer_is_replaced() -> None:
    _, mailbox = after_one_step(requests())
    assert mailbox.peek().is_over
    mailbox.drop_requests()
    assert not mailbox.peek().is_over


def test_a_new_syncer_gets_every_fragment_again() -> None:
    session, mailbox = after_one_step(requests())
    mailbox.drop_requests()
    mailbox.open_requests(requests(term=2))
    for fragment in range(FRAGMENTS):
        session.idle(0.0)
        assert take_fragments(mailbox) == [fragment]
