"""--storage with a shared folder: settings travel with the run, and the wrong storage is refused untouched."""

from __future__ import annotations

import errno
import json
import os
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.config import SyncerConfig
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import find_run
from decoupled_diloco.launcher.preflight import prepare, syncer_config
from decoupled_diloco.launcher.run_storage import release
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.log import Log
from facts import raises_with
from storage_contract import check_contract


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def start(directory: str, **given: Any) -> SyncerConfig:
    return syncer_config({"own_model": True, "directory": Path(directory), **given})


def test_a_folder_fulfils_the_storage_contract() -> None:
    check_contract(open_storage("shared"))


def test_only_shared_storage_needs_hard_links(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    check_contract(open_storage("local"), is_shared=False)
    start("a")
    with pytest.raises(SettingError, match="without hard links"):
        start("b", storage="shared")


def test_a_folder_that_disappears_is_neither_empty_nor_created_again() -> None:
    storage = open_storage("shared")
    storage.put("a", b"1")
    Path("shared").rename("away")
    for request in (storage.get, storage.list, storage.delete):
        with pytest.raises(OSError, match=r"no longer exists"):
            request("a")
    with pytest.raises(OSError, match="no longer exists"):
        storage.put("a", b"2")
    Path("away").rename("shared")
    assert storage.get("a") == b"1"


def test_nothing_is_committed_to_the_empty_mount_point_that_an_unmount_leaves() -> None:
    log = Log(open_storage("shared"))
    log.storage.put("settings.json", b"{}")
    log.take_over()
    Path("shared").rename("away")
    Path("shared").mkdir()
    with raises_with(OSError, "shared", "settings.json"):
        log.append([b"update"])
    Path("shared").rmdir()
    Path("away").rename("shared")
    assert log.append([b"update"]) == 2
    assert [entry.records for entry in log.read(0)] == [[b"update"]]


def test_storage_alone_provides_the_settings_and_a_raised_length_reaches_the_first_machine() -> None:
    first = start("a", storage="shared", run="it", steps=50, seed=7)
    second = syncer_config({"storage": "shared"})
    assert (second.settings, second.task, second.directory) == (first.settings, None, Path.cwd() / "runs/it/global")
    syncer_config({"storage": "shared", "steps": 80})
    again = start("a")
    assert (again.settings.steps, again.storage) == (80, str(Path.cwd() / "shared"))


def test_another_runs_files_are_refused_and_left_untouched() -> None:
    start("a", storage="shared", run="it", seed=7)
    start("b", run="it", seed=8)
    open_storage("photos").put("cat.jpg", b"cat")
    before = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    cases: list[tuple[str, dict[str, Any], str]] = [
        ("c", {"storage": "shared", "run": "other"}, "holds the run it, not other"),
        ("c", {"storage": "shared", "seed": 8}, "--seed 8 cannot change"),
        ("b", {"storage": "shared"}, "holds a different run"),
        ("c", {"storage": "photos"}, "holds other files, such as cat.jpg"),
        ("c", {"storage": "c"}, "contains the run's folder"),
        ("c", {"storage": "b"}, "is a run's folder; its storage is .*b/global"),
        ("b", {"storage": "empty"}, "copy everything from .*b/global there"),
    ]
    for directory, given, message in cases:
        with pytest.raises(SettingError, match=message):
            start(directory, **given)
    with pytest.raises(SettingError, match="holds the run it, not other"):
        prepare({"run": "other", "storage": "shared", "learners": 0})
    assert {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()} == before
    start("c", storage="empty")


def test_the_same_command_continues_a_stored_run_on_another_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    given = {"run": "it", "storage": str(tmp_path / "shared"), "learners": 0, "steps": 50, "seed": 7}
    for machine in ("first", "second"):
        (tmp_path / machine).mkdir()
        monkeypatch.chdir(tmp_path / machine)
        prepared = prepare(given)
        prepared.lock.close()
        assert (prepared.folder.name, prepared.setup.settings.seed) == ("runs/it", 7)
        assert prepared.fresh == (machine == "first")


def test_a_run_moves_by_copying_its_storage_and_never_restarts_silently_without_it() -> None:
    start("a", seed=7)
    shutil.copytree("a/global", "shared")
    assert start("a", storage="shared").settings.seed == 7
    shutil.rmtree("shared")
    with raises_with(SettingError, "shared", "--init"):
        start("a")


def test_a_run_that_has_merged_never_starts_over_after_its_checkpoints_were_deleted() -> None:
    start("a")
    folder = find_run("./a")
    folder.history_file.write_text('{"kind": "sample", "merges": 0}\n{"kind": "sam')
    shutil.rmtree("a/global")
    start("a")  # nothing was lost
    folder.history_file.write_text('{"kind": "sam\n{"kind": "sample", "merges": 3}\n')
    folder.model.write_bytes(b"trained")
    shutil.rmtree("a/global")
    with raises_with(SettingError, "a/global", "--init a/model.safetensors"):
        start("a")
    with raises_with(SettingError, "a/global"):
        prepare({"resume": Path("./a"), "learners": 0})


def test_the_folder_of_an_older_version_is_refused_and_left_untouched() -> None:
    start("a")
    file = Path("a/settings.json")
    older = json.loads(file.read_text())
    older["run"] = older.pop("settings")  # as in 0.7.0
    del older["format"]
    file.write_text(json.dumps(older))
    before = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    with raises_with(SettingError, "a/settings.json", "version", "--init"):
        start("a")
    assert {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()} == before


def test_up_resumes_from_storage_alone_and_status_names_it(capsys: pytest.CaptureFixture[str]) -> None:
    start("a", storage="shared", run="it", seed=7)
    prepare({"resume": Path("it"), "storage": "shared", "learners": 0}).lock.close()
    assert find_run("it").setup().settings.seed == 7
    assert run_command(["status", "it"]) == 0
    assert str(Path("shared").absolute()) in "".join(capsys.readouterr().out.split())  # lines are wrapped


def test_the_storage_of_a_run_that_never_began_can_be_used_again() -> None:
    release(start("a", storage="shared", seed=7).storage)
    assert start("b", storage="shared", seed=8).settings.seed == 8


@pytest.mark.parametrize(
    "url", ["s3://id:SECRET@b/p", "s3://id:a/SECRET@b", "az://c/p?sig=SECRET", "https://SECRET", "s3:/b"]
)
def test_an_invalid_url_is_refused_without_repeating_it(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    for command in (["syncer"], ["up"], ["export", "--to", "model.safetensors"]):
        assert run_command([*command, "--storage", url]) == 2
        message = capsys.readouterr().err
        assert "s3://BUCKET/PREFIX" in message
        assert "SECRET" not in message
    assert not list(Path().iterdir())


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    with pytest.raises(SettingError, match="the storage extra"):
        start("a", storage="s3://bucket/run")


def test_only_a_run_that_has_begun_waits_for_a_full_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(_: int) -> None:
        monkeypatch.setattr(os, "fsync", fsync)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    config, fsync = start("a"), os.fsync
    monkeypatch.setattr(os, "fsync", fail_once)
    with pytest.raises(SettingError, match="No space left"):
        start("a")
    open_storage("a/global").put("version-0/manifest.json", b"{}")
    monkeypatch.setattr(os, "fsync", fail_once)
    assert start("a") == config
    assert os.fsync is fsync
