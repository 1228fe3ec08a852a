"""The mailbox between a learner's two threads: nothing is lost between them, and only it writes its attributes."""

from __future__ import annotations

import re
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from decoupled_diloco.learner.state import mailbox as module
from decoupled_diloco.learner.state.mailbox import Boundary, Mailbox

LEARNER = Path(__file__).parents[3] / "learner"


def test_a_report_that_comes_while_the_boundary_is_taken_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    mailbox = Mailbox()
    network_thread = Thread(target=mailbox.report_nonfinite, daemon=True)

    def take(**read: Any) -> Boundary:
        """Called when the flags are read and not cleared yet."""
        if network_thread.ident is None:
            network_thread.start()
            network_thread.join(0.2)  # it has reported by now, or waits for the lock
        return Boundary(**read)

    monkeypatch.setattr(module, "Boundary", take)
    first = mailbox.boundary()
    network_thread.join()
    assert first.nonfinite or mailbox.boundary().nonfinite


def test_the_attributes_of_a_mailbox_are_written_by_its_own_methods_only() -> None:
    write = re.compile(r"mailbox\.\w+ [-+|]?= .*")
    assert {path.name: found for path in LEARNER.rglob("*.py") if (found := write.findall(path.read_text()))} == {}
