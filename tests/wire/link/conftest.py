"""Fixtures of the tests of the link: a broker, a scripted syncer with a seeded run, and a joined learner."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from decoupled_diloco.learner.net import link
from decoupled_diloco.learner.protocol import fragment_receiver, heartbeat
from decoupled_diloco.learner.protocol import join as join_protocol
from link_trainer import Trainer, syncer_at, trainer
from scripted_syncer import ScriptedSyncer, running_broker


@pytest.fixture(autouse=True)
def _sooner(monkeypatch: pytest.MonkeyPatch) -> None:
    """What happens each second in a real run happens ten times as often."""
    monkeypatch.setattr(join_protocol, "HELLO_SECONDS", 0.05)
    monkeypatch.setattr(heartbeat, "HEARTBEAT_SECONDS", 0.1)
    monkeypatch.setattr(link, "OVERDUE_SECONDS", 0.12)
    monkeypatch.setattr(fragment_receiver, "GAP_SECONDS", 0.3)


@pytest.fixture
def broker() -> Iterator[str]:
    """One for each test: a broker repeats the newest heartbeat of the test before, whose epoch may be higher."""
    with running_broker() as address:
        yield address


@pytest.fixture
def syncer(broker: str) -> Iterator[ScriptedSyncer]:
    with syncer_at(broker) as running:
        yield running


@pytest.fixture
def me(broker: str, syncer: ScriptedSyncer) -> Iterator[Trainer]:
    joined = trainer(broker)
    yield joined
    joined.session.close("stopped")
