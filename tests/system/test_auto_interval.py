"""`diloco up --sync-every auto` with real processes."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.cli.commands import run_command
from run import START_SECONDS, Run

pytestmark = pytest.mark.slow


def test_the_choice_is_shown_everywhere_and_survives_a_killed_syncer(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with Run(tmp_path, "--sync-every", "auto") as run:
        run.wait_for_output("--sync-every auto chose", 2 * START_SECONDS)
        (chosen,) = run.events("syncer", "sync_every_chosen")
        assert chosen["sentence"] in run.output
        assert run.folder.setup().settings.adopt == "hybrid"
        assert run_command(["status", str(run.folder.path)]) == 0
        assert f"auto chose {chosen['sync_every']} " in capsys.readouterr().out

        run.kill("syncer")
        run.wait_for_versions(3, "merges of the restarted syncer")
        assert (run.figure("epoch"), run.figure("sync_every")) == (2, chosen["sync_every"])
        run.interrupt()
    assert run.events("syncer", "sync_every_chosen") == [chosen]
    assert run.folder.summary()["sync_choice"] == chosen["sentence"]
