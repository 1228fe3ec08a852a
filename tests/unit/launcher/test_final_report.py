"""Results of a run."""

from __future__ import annotations

from pathlib import Path

import pytest
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.final_report import export_model


def test_an_export_is_not_named_as_a_file_for_torch_load(tmp_path: Path) -> None:
    folder = RunFolder.create(tmp_path / "it", Setup(settings=RunSettings(run="it"), task=None))
    with pytest.raises(SettingError, match=r"model\.pt.* use the \.safetensors extension"):
        export_model(folder, tmp_path / "model.pt")
