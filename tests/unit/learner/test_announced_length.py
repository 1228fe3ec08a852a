"""What a script is told about the length of its run."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from decoupled_diloco.common.config import ScriptLength
from decoupled_diloco.common.net.messages import SyncerHeartbeat
from decoupled_diloco.learner.length import announce_length
from logged import logged


def test_dividing_epochs_is_announced_with_the_setting_that_keeps_the_steps(tmp_path: Path) -> None:
    heartbeat = SyncerHeartbeat(run="r", epoch=1, state="running", t=0, steps=100, starters=4, step_seconds=0, syncer=1)
    with logged(tmp_path) as events:
        announce_length("in-steps", ScriptLength(100), heartbeat)
        announce_length("in-epochs", ScriptLength(400, in_epochs=True), heartbeat)
        announce_length("took-the-advice", ScriptLength(400, in_epochs=True), replace(heartbeat, steps=400))
    (notice,) = events("epochs_divided")
    assert (notice["learner"], "--steps 400" in notice["message"]) == ("in-epochs", True)
    assert not events("length_differs")
