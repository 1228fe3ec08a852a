"""The syncer's log during storage outages, and at the end of a run."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco.common.errors import SaveFailed
from decoupled_diloco.common.net.messages import Goodbye, SyncerHeartbeat, Update
from decoupled_diloco.syncer import loop
from decoupled_diloco.syncer.status import advice
from link_trainer import held_up
from logged import logged
from syncer_run import syncer_run
from waiting import wait_for


@pytest.mark.parametrize("is_stopped", [False, True], ids=["the storage returns", "the syncer is stopped"])
def test_nothing_is_published_while_the_storage_is_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stopped: bool
) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", checkpoint_every=0) as run:
        a = run.learner("a", merges=0)
        first = a.merge()
        before, folder = run.versions, run.directory / "global"
        folder.rename(tmp_path / "away")
        a.merges = math.inf

        def is_reported() -> bool:
            return bool((run.core.wal.waiting or run.core.wal.writing) and events("log_failed"))

        wait_for(is_reported, "a merge waits for the log, and the outage is reported")
        assert {m.round_id for m in a.heard if isinstance(m, Update)} <= {first.round_id}
        assert run.versions == before
        assert len(events("log_failed")) == len(events("merged")) == 1
        if is_stopped:
            run.stop()
            with pytest.raises(SaveFailed, match="--init"):
                raise run.failure.pop()
            (tmp_path / "away").rename(folder)
            run.start()
            assert a.wait_heard(SyncerHeartbeat, lambda heartbeat: heartbeat.term > first.term).versions == before
        else:
            monkeypatch.setattr(advice, "PATIENCE_SECONDS", 0.3)
            cause = events("log_failed")[0]["message"]
            wait_for(lambda: any(cause in event["message"] for event in events("blocked")), "the stall is explained")
            (tmp_path / "away").rename(folder)
            a.wait_heard(Update, lambda update: update.round_id > first.round_id)
            wait_for(lambda: events("log_recovered"), "the end of the outage is logged")


def test_a_stop_waits_for_a_slow_log_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", checkpoint_every=0) as run:
        a = run.learner("a", merges=0)
        a.wait_joined()
        monkeypatch.setattr(loop, "SLOW_SAVE_SECONDS", 0.2)
        with held_up(run.syncer.checkpoints.log, "append") as called:
            a.merges, wal = 1, run.core.wal
            wait_for(lambda: called.is_set() and (wal.waiting or wal.writing), "a merge waits for the log")
            run.syncer.stop()
            wait_for(lambda: run.failure or events("syncer_busy"), "the slow write is reported")
        run.stop()
        assert [event["saved"] for event in events("syncer_stopped")] == [True]
        assert any(run.versions)


def test_a_goodbye_after_the_end_survives_a_kill(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=1) as run:
        a = run.learner("a")
        heartbeat = a.wait_finished()
        run.core.end_of_run.wait_for(("slow", 1), math.inf)  # keeps the syncer running
        tokens = a.wait_joined().adapter.tokens + 50  # more than any heartbeat has reported
        a.alter = lambda message: replace(message, tokens=tokens) if isinstance(message, Goodbye) else message
        a.leave()
        wait_for(lambda: run.core.wal.durable.members[0][1] == "left", "the goodbye is durable")
        run.crash()
        run.start()
        assert run.rounds.accounts.ledger.total().reported == tokens
        assert run.core.end_of_run.model_hash == heartbeat.model_hash
