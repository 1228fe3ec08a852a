"""A syncer whose log cannot be written."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.common.errors import SaveFailed
from decoupled_diloco.common.net.messages import Beat, Update
from decoupled_diloco.syncer.protocol import stall_diagnosis
from logged import logged
from syncer_run import syncer_run
from syncer_state import answers_until, versions
from waiting import wait_for


@pytest.mark.parametrize("is_stopped", [False, True], ids=["the storage returns", "the syncer is stopped"])
def test_nothing_is_published_while_the_storage_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stopped: bool
) -> None:
    monkeypatch.setattr(stall_diagnosis, "OUTAGE_SECONDS", 0.0)
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", checkpoint_every=0) as run:
        a = run.learner("a")
        a.join()
        first = a.answer(a.call())
        before, folder = tuple(versions(run)), run.directory / "global"
        folder.rename(tmp_path / "away")

        def is_reported() -> bool:
            return bool((run.core.wal.waiting or run.core.wal.writing) and events("log_failed"))

        wait_for(answers_until(run, a, is_reported), "a merge waits for the log, and the outage is reported")
        a.listen()
        assert {m.slot for m in a.heard if isinstance(m, Update)} <= {first.slot}
        assert tuple(versions(run)) == before
        assert len(events("log_failed")) == len(events("merged")) == 1
        if is_stopped:
            run.stop()
            with pytest.raises(SaveFailed, match="log could not be written"):
                raise run.failure.pop()
            (tmp_path / "away").rename(folder)
            run.start()
            assert a.wait(Beat, lambda beat: beat.epoch > first.epoch).versions == before
        else:
            blocked = wait_for(answers_until(run, a, lambda: events("blocked")), "the stall is explained")
            assert "log cannot be written" in blocked[0]["sentence"]
            (tmp_path / "away").rename(folder)
            a.wait(Update, lambda update: update.slot > first.slot)
            wait_for(lambda: events("log_recovered"), "the end of the outage is logged")
