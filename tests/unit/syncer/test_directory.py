"""The syncer's directory: errors at the start if it is unusable."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from child import output_of
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.launcher.preflight import syncer_config


def test_a_file_in_the_place_of_the_storage_is_found_at_start(tmp_path: Path) -> None:
    (tmp_path / "taken").write_text("")
    for place in (tmp_path / "taken", tmp_path / "taken" / "global"):
        with pytest.raises(SettingError, match=str(place)):
            syncer_config({"own_model": True, "directory": tmp_path / "run", "storage": str(place)})


def test_a_directory_whose_name_is_not_text_is_refused_in_text(tmp_path: Path) -> None:
    with pytest.raises(SettingError, match="UTF-8") as caught:
        syncer_config({"own_model": True, "directory": tmp_path / os.fsdecode(b"not text \xff")})
    assert "not text \\xff" in str(caught.value)
    str(caught.value).encode("utf-8")
    assert list(tmp_path.iterdir()) == []


def test_a_directory_that_may_not_be_written_is_found_at_start(tmp_path: Path) -> None:
    out = output_of(
        "from pathlib import Path",
        "from decoupled_diloco.common.errors import SettingError",
        "from decoupled_diloco.syncer.storage.backend import FolderStorage, reported",
        f"os.chmod({str(tmp_path)!r}, 0o555)",
        f"os.chdir({str(tmp_path)!r})",
        "os.geteuid() or os.setuid(65534)  # the permissions do not bind root",
        "for place in (Path('.'), Path('new')):",
        "    try:",
        "        with reported(FolderStorage(place)) as storage: storage.probe()",
        "    except SettingError as wrong: print(wrong)",
    )
    tmp_path.chmod(0o755)
    advice = "Permission denied; it must be a writable folder with free space"
    assert out.splitlines() == [f"cannot use .: {advice}", f"cannot use new: {advice}"]


def test_a_directory_may_have_any_name_in_any_language_also_where_the_locale_is_plain_c(tmp_path: Path) -> None:
    long = "/".join(["x" * 100] * 2)
    out = output_of(
        "import pathlib, json",
        "from states import *",
        "from decoupled_diloco.common.errors import SettingError",
        "from decoupled_diloco.syncer.storage.checkpoint import Checkpoints",
        "from decoupled_diloco.syncer.storage.model_file import read_model, save_model",
        "from records import bookkeeping_at",
        f"parent = {os.fsencode(tmp_path)!r}",
        f"for name in ('Bär und Löwe 🐻'.encode(), '运行'.encode(), {long.encode()!r}):",
        "    store = leader(pathlib.Path(os.fsdecode(parent + b'/' + name)))",
        "    store.write_version_zero(fresh())",
        "    state = fresh(); advance(state)",
        "    store.save(state.snapshot(), bookkeeping_at(missing_work='Bär'))",
        "    restored = store.restore(settings())",
        "    assert restored.state.model_hash() == state.model_hash()",
        "    assert restored.bookkeeping == bookkeeping_at(missing_work='Bär')",
        "    save_model(state, root(store) / 'model.safetensors')",
        "    read_model(PLAN, root(store) / 'model.safetensors')",
        "    print(json.dumps(str(SettingError(str(root(store))))))",
        LC_ALL="C",
        LANG="C",
    )
    names = [json.loads(line).removeprefix(f"{tmp_path}/") for line in out.splitlines()]
    assert names == ["Bär und Löwe 🐻", "运行", long]
