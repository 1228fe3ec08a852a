"""Files of --model-config and --tokenizer: how they are compared and kept. No library that reads them is needed."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.run.huggingface_files import HuggingFaceFiles
from decoupled_diloco.learner.task import huggingface_task
from decoupled_diloco.learner.task.catalogue import make_task


@pytest.fixture
def files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> HuggingFaceFiles:
    monkeypatch.setattr(huggingface_task, "find_spec", lambda name: name)
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "tokenizer.json").write_text("{ }")
    (tmp_path / "tokenizer_config.json").write_text("{  }")
    return HuggingFaceFiles(model_config=tmp_path / "config.json", tokenizer=tmp_path)


def settings(files: HuggingFaceFiles) -> TaskSettings:
    return TaskSettings.of({"task": "hf", **files.hashes()})


def test_a_copy_of_the_run_s_files_is_accepted(files: HuggingFaceFiles, tmp_path: Path) -> None:
    setup = Setup(settings=RunSettings(), task=settings(files))
    copies = RunFolder.create(tmp_path / "run", setup, files).model_files
    assert copies.hashes() == files.hashes()
    assert {path.name for path in (tmp_path / "run" / "model-files").iterdir()} == {
        "config.json",
        "tokenizer.json",
        "tokenizer_config.json",
    }
    make_task(settings(files), None, copies)


def test_a_file_that_differs_or_is_missing_is_refused_by_its_option(files: HuggingFaceFiles) -> None:
    other = replace(files, tokenizer=files.config_json)
    with pytest.raises(SettingError, match=r"^--tokenizer differs from the run's file .*; give a copy"):
        make_task(settings(files), None, other)
    with pytest.raises(SettingError, match=r"^--task hf needs --model-config"):
        make_task(settings(files), None, replace(files, model_config=None))
    with pytest.raises(SettingError, match=r"cannot read nowhere: No such file"):
        replace(files, tokenizer=Path("nowhere")).hashes()


def test_only_the_task_that_needs_them_takes_files_and_it_takes_no_size(files: HuggingFaceFiles) -> None:
    with pytest.raises(SettingError, match="task text has no --model-config"):
        make_task(TaskSettings(), None, files)
    with pytest.raises(SettingError, match="--width is for --task text"):
        make_task(replace(settings(files), width=64), None, files)


def test_without_the_library_one_sentence_says_how_to_install_it(
    files: HuggingFaceFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(huggingface_task, "find_spec", {}.get)
    with pytest.raises(SettingError, match=r"--task hf needs a library that is not installed here; .* pip install '"):
        make_task(settings(files), None, files)
