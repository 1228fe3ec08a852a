"""What a script is told about the length of its run."""

from __future__ import annotations

from pathlib import Path

from decoupled_diloco.common.config import ScriptLength
from decoupled_diloco.common.net.messages import Beat
from decoupled_diloco.learner.length import announce_length
from logged import logged


def test_a_warm_up_that_shared_epochs_shorten_is_announced(tmp_path: Path) -> None:
    beat = Beat(run="r", epoch=1, state="running", t=0, steps=100, starters=4, step_seconds=0, syncer=1)
    with logged(tmp_path) as events:
        announce_length("in-steps", ScriptLength(100), beat)
        announce_length("in-epochs", ScriptLength(400, in_epochs=True), beat)
    (notice,) = events("schedule_scaled")
    assert "including its warm-up, shrinks to 25%" in notice["sentence"]
