"""A run of a different format is refused before anything is written, so its own version can still continue it."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.stored import FORMAT, OLDEST_FORMAT
from decoupled_diloco.launcher.preflight import prepare, syncer_config


def contents(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


@pytest.mark.parametrize("other", [OLDEST_FORMAT - 1, FORMAT + 1])
@pytest.mark.parametrize(
    ("start", "given"),
    [
        (prepare, {"resume": Path("old"), "learners": 0, "steps": 2000}),
        (prepare, {"run": "new", "init": Path("old@100")}),
        (syncer_config, {"run": "old", "steps": 2000}),
        (syncer_config, {"storage": "runs/old/global", "directory": Path("spare")}),
    ],
    ids=["resume", "init", "syncer", "spare"],
)
def test_a_run_of_a_different_format_is_refused_and_left_untouched(
    start: Callable[..., object], given: dict[str, Any], other: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    version_zero = syncer_config({"run": "old", "own_model": True, "steps": 1000}).directory / "version-0"
    version_zero.mkdir()
    (version_zero / "manifest.json").write_text(json.dumps({"format": other}))
    before = contents(tmp_path)
    with pytest.raises(SettingError, match=rf"format {other}, .* formats {OLDEST_FORMAT} to {FORMAT}; .*docs upgrade"):
        start(given)
    assert contents(tmp_path) == before
