"""The syncer's loop executes every action of its core."""

from __future__ import annotations

from pathlib import Path

from facts import raises_with
from syncer_run import syncer_run
from waiting import wait_for


class NewAction:
    pass


def test_an_unknown_action_stops_the_syncer(tmp_path: Path) -> None:
    with raises_with(AssertionError, "NewAction"), syncer_run(tmp_path) as run:
        run.learner("a", merges=0).merge()
        run.core.actions.append(NewAction())  # type: ignore[arg-type]
        wait_for(lambda: run.has_exited, "the syncer exits")
