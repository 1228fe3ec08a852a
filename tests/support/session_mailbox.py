"""Lets a test wait until a session's network thread has received something, before it takes the next step."""

from __future__ import annotations

from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.mailbox import Boundary, Mailbox


def mailbox_of(session: Session) -> Mailbox:
    return session._link.mailbox


def pending(session: Session) -> Boundary:
    """Return what the session's next step will find."""
    return mailbox_of(session).peek()
