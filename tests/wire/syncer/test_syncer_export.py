"""`diloco export` writes the last published model, which may be newer than any checkpoint or model file."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.common.errors import LogDamaged
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.final_report import export_model
from decoupled_diloco.syncer.storage.log import entry_key
from decoupled_diloco.syncer.storage.model_file import save_model
from syncer_run import syncer_run
from waiting import wait_for


def test_an_export_includes_the_log_and_fails_if_that_is_damaged(tmp_path: Path) -> None:
    folder, published, exported = RunFolder(tmp_path), tmp_path / "a.safetensors", tmp_path / "b.safetensors"
    with syncer_run(tmp_path, checkpoint_every=0) as run:
        folder.write_setup(Setup(settings=run.settings, task=None))
        run.learner("a").wait_joined()
        wait_for(lambda: min(run.versions) >= 1, "every fragment is merged")
        run.stop()
    save_model(run.store.model, published)
    folder.model.write_bytes(b"left by an earlier stop")
    (manifest,) = tmp_path.glob("global/checkpoint-*/manifest.json")
    manifest.rename(tmp_path / "manifest")
    assert export_model(folder, exported).read_bytes() == published.read_bytes()

    (tmp_path / "manifest").rename(manifest)
    torn = entry_key(run.syncer.checkpoints.log.last() + 1)
    (tmp_path / "global" / torn).write_bytes(b"torn")
    exported.unlink()
    with pytest.raises(LogDamaged, match=torn):
        export_model(folder, exported)
    manifest.unlink()
    for entry in sorted(tmp_path.glob("global/log/*"))[-2:]:
        entry.unlink()
    with pytest.raises(LogDamaged):
        export_model(folder, exported)
    assert not exported.exists()
