"""A run that waits for the one learner of a test."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from manual_syncer import ManualSyncer, settings
from transport import running_broker


@pytest.fixture
def broker() -> Iterator[str]:
    with running_broker() as address:
        yield address


@pytest.fixture
def changes() -> dict[str, Any]:
    """Changes to the run's settings. A test sets them by parametrizing this name."""
    return {}


@pytest.fixture
def syncer(broker: str, changes: dict[str, Any]) -> Iterator[ManualSyncer]:
    with ManualSyncer(broker, settings(**changes)) as syncer:
        yield syncer


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    """Other test runs do not import the libraries, which takes seconds and needs them installed."""
    return None if config.getoption("markexpr").startswith("extras") else True
