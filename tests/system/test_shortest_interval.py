"""`diloco up --sync-every shortest` with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.cli.commands import run_command
from run import START_SECONDS, Run

pytestmark = pytest.mark.slow


def test_the_choice_is_shown_everywhere_and_survives_a_killed_syncer(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Run(tmp_path, "--sync-every", "shortest", environment={"DILOCO_VERBOSE": "1"}) as run:
        run.wait_for_output("synchronizing every", 2 * START_SECONDS)
        assert run.events("syncer", "sync_every_chosen")[0]["message"] in run.output
        assert run.folder.setup().settings.adopt == "rebase"
        assert run_command(["status", str(run.folder.path)]) == 0
        assert "synchronizing every" in capsys.readouterr().out

        run.kill("syncer")
        run.wait_for_versions(3, "merges of the restarted syncer")
        assert run.metric("term") == 2
        run.interrupt()
    last, summary = run.events("syncer", "sync_every_chosen")[-1], run.folder.summary()
    assert (summary["sync_every"], summary["sync_choice"]) == (last["sync_every"], last["message"])
