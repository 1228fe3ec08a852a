"""Tapes of earlier code, replayed: this code's round machine takes the same decisions."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path

import pytest
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.tape_reader import read_tape

TAPES = Path(__file__).parents[2] / "tapes"
EXPECTED = json.loads((TAPES / "expected.json").read_text())
"""Run -> file of each syncer -> [decisions, merges, whether the run finished]."""


def unpacked(name: str, folder: Path) -> Path:
    with tarfile.open(TAPES / f"{name}.tar.gz") as kept:
        kept.extractall(folder, filter="data")
    return folder


def test_every_tape_is_replayed() -> None:
    assert {path.name.removesuffix(".tar.gz") for path in TAPES.glob("*.tar.gz")} == set(EXPECTED)


@pytest.mark.parametrize("name", EXPECTED)
def test_the_same_decisions_are_taken(name: str, tmp_path: Path) -> None:
    verdicts = {file.name: replay_decisions(read_tape(file)) for file in unpacked(name, tmp_path).iterdir()}
    assert {file: [v.decisions, v.merges, v.complete] for file, v in verdicts.items()} == EXPECTED[name]
    assert replay_decisions(read_tape(tmp_path)).complete
