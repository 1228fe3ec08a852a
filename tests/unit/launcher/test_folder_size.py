"""The summary gives the size of a large run folder."""

from __future__ import annotations

from pathlib import Path

from decoupled_diloco.common.run.folder import VERSION_ZERO, RunFolder
from decoupled_diloco.launcher.final_report import describe_large_folder


def create_sparse(path: Path, size: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.truncate(size)


def test_only_a_large_folder_is_described(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path)
    create_sparse(folder.model, 4 * 10**8)
    assert describe_large_folder(folder) == ""
    create_sparse(tmp_path / "global" / VERSION_ZERO / "tensors", 8 * 10**8)
    assert describe_large_folder(folder).startswith("the folder takes 1.2 GB; global/ (800.0 MB) is needed only")


def test_the_only_copy_of_the_model_is_not_offered_for_deletion(tmp_path: Path) -> None:
    create_sparse(tmp_path / "global" / VERSION_ZERO / "tensors", 10**9)
    assert describe_large_folder(RunFolder(tmp_path)) == "the folder takes 1.0 GB"
