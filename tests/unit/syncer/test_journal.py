"""Journal events: one that is added from outside is written, read back and replayed like those of the package."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import TapeError
from decoupled_diloco.common.run.journal import read_journal
from decoupled_diloco.syncer.protocol.coordinator import Coordinator
from decoupled_diloco.syncer.rounds import journal
from decoupled_diloco.syncer.rounds.journal import Join, RoundEvent, Tick, open_tape
from decoupled_diloco.syncer.rounds.rounds import Rounds
from diloco_lab.simulator.replay import replay_decisions


@dataclass(frozen=True)
class Expel(RoundEvent):
    """A member is removed by name."""

    what = "expel"
    learner: str

    def apply(self, rounds: Rounds) -> int:
        return rounds.members.by_name.pop(self.learner).incarnation

    def decided(self, result: int) -> dict[str, int]:
        return {"removed": result}


def test_an_event_from_outside_is_taped_and_replayed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = RunSettings(fragments=2, overlap=1)
    taped = Coordinator(settings, [5, 5], 1, open_tape(tmp_path, settings, [5, 5], epoch=1))
    taped.handle(Join(1.0, "a", 7))
    assert taped.handle(Expel("a")) == 7
    taped.handle(Tick(2.0))
    taped.close()
    with pytest.raises(TapeError, match="line 4: the event cannot be replayed"):
        replay_decisions(read_journal(tmp_path))
    monkeypatch.setitem(journal.EVENTS, Expel.what, Expel)
    assert replay_decisions(read_journal(tmp_path)).merges == 0
    file = tmp_path / "syncer-1.jsonl"
    file.write_text(file.read_text().replace('"removed":7', '"removed":8'))
    with pytest.raises(TapeError, match="line 4: decisions of expel differ"):
        replay_decisions(read_journal(tmp_path))
