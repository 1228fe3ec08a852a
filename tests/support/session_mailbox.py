"""Lets a test wait until a session's network thread has received something, before it takes the next step."""

from __future__ import annotations

from decoupled_diloco.common.net.messages import DeltaRequest
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.mailbox import Boundary, Mailbox
from waiting import wait_for


def mailbox_of(session: Session) -> Mailbox:
    return session._link.mailbox


def pending(session: Session) -> Boundary:
    """Return what the session's next step will find."""
    return mailbox_of(session).peek()


def wait_for_request(session: Session, request: DeltaRequest) -> None:
    def is_heard() -> bool:
        requests = pending(session).requests
        return any(
            (c.term, c.round_id, c.attempt) == (request.term, request.round_id, request.attempt) for c in requests
        )

    wait_for(is_heard, f"{session.name} hears the request for round {request.round_id}")


def wait_for_update(session: Session, fragment: int, version: int) -> None:
    def has_arrived() -> bool:
        return any((a.fragment, a.public.version) == (fragment, version) for a in pending(session).arrivals)

    wait_for(has_arrived, f"{session.name} receives version {version} of fragment {fragment}")


def wait_for_final_model(session: Session) -> None:
    wait_for(lambda: pending(session).final, f"{session.name} receives the final model")
