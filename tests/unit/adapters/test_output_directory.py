from __future__ import annotations

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from decoupled_diloco.adapters.output_directory import Claim, OutputDirectory


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("out").mkdir()


def test_learners_save_and_lock_outside_the_wanted_directory(tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        paths = [OutputDirectory("out", 0).claim(cleanup).path for _ in range(3)]
        assert paths == ["out", f"{tmp_path}/_diloco/learner-2/out", f"{tmp_path}/_diloco/learner-3/out"]
        assert OutputDirectory(paths[1], 0).claim(cleanup).path == f"{tmp_path}/_diloco/learner-4/out"
        assert OutputDirectory("other", 0).claim(cleanup).path == "other"
        assert not list(Path("out").iterdir())
    assert not list(tmp_path.rglob("*.lock"))


def test_other_learners_stay_in_the_working_directory_and_on_the_same_volume(tmp_path: Path) -> None:
    assert OutputDirectory(".", 2).preferred == f"{tmp_path}/_diloco/learner-2/{tmp_path.name}"
    assert OutputDirectory("/dev", 2).preferred == "/dev/_diloco/learner-2/dev"


def test_a_path_with_the_copy_s_name_is_kept() -> None:
    assert OutputDirectory("out/learner-2", 2).preferred == "out/learner-2"


def test_the_next_learner_takes_over_and_removes_a_killed_learner_s_lock() -> None:
    script = f"""
import contextlib, signal
from {OutputDirectory.__module__} import OutputDirectory
with contextlib.ExitStack() as cleanup:
    OutputDirectory("out", 0).claim(cleanup)
    signal.raise_signal(signal.SIGKILL)
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == -signal.SIGKILL
    with ExitStack() as cleanup:
        assert OutputDirectory("out", 0).claim(cleanup) == Claim("out")
    assert list(Path().rglob("*")) == [Path("out")]


def test_claims_are_exclusive_while_lock_files_are_being_deleted() -> None:
    def save(_: int) -> None:
        with ExitStack() as cleanup:
            claim = OutputDirectory("out", 0).claim(cleanup)
            assert not claim.warning
            Path(claim.path, "checkpoint").touch(exist_ok=False)
            Path(claim.path, "checkpoint").unlink()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(save, range(500)))


def test_a_lock_that_cannot_be_created_is_a_warning() -> None:
    Path("_diloco").touch()
    with ExitStack() as cleanup:
        claim = OutputDirectory("out", 0).claim(cleanup)
    assert claim.path == "out"
    assert "cannot lock out" in claim.warning
