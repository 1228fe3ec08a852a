"""The readers of the formats that need only the standard library."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import tracemalloc
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import TaskSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.recipes import data_files
from decoupled_diloco.recipes.rows import Rows
from facts import raises_with

RECORDS = [{"prompt": 'é, "b"]\r\nc', "completion": "007"}, {"prompt": "x" * 200_000, "completion": "None"}]
CONTENTS = {
    "a.jsonl": "\n\n".join(map(json.dumps, RECORDS)),
    "array.json": json.dumps(RECORDS, ensure_ascii=False),
    "objects.json": "\n".join(json.dumps(record, indent=1) for record in RECORDS),
    "a.csv": f'prompt,completion\r\n"é, ""b""]\r\nc",007\r\n\r\n{"x" * 200_000},None',
}


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_files, "BLOCK_BYTES", 1_000)


def records(file: Path) -> list[Any]:
    return [record for _, record in data_files.read_records(file, data_files.format_of(file))]


@pytest.mark.parametrize("name", CONTENTS)
@pytest.mark.parametrize(
    ("suffix", "compress"), [("", bytes), (".gz", gzip.compress), (".bz2", bz2.compress), (".xz", lzma.compress)]
)
def test_values_are_read_as_written(tmp_path: Path, name: str, suffix: str, compress: Callable[[bytes], bytes]) -> None:
    (file := tmp_path / f"$HOME::{name}{suffix}").write_bytes(compress(CONTENTS[name].encode("utf-8-sig")))
    assert records(file) == RECORDS


@pytest.mark.parametrize(
    ("name", "content", "fact"),
    [
        ("a.json", '[{"text": "a"}', "JSON"),
        ("a.json", '[{"text": "a"}, {"text": b}]', "JSON"),
        ("a.json", '[{"text": "a"}] [{"text": "b"}]', "JSON"),
        ("a.csv", 'text\na\n"b\nc\n', "never closed"),
        ("a.csv", "text\na\nb, c\n", "2 fields"),
    ],
)
def test_a_damaged_file_loses_no_rows_silently(tmp_path: Path, name: str, content: str, fact: str) -> None:
    (tmp_path / name).write_text(content)
    with raises_with(SettingError, f"{name}, row 2", fact):
        records(tmp_path / name)


@pytest.mark.parametrize("name", CONTENTS)
def test_the_length_of_a_row_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setattr(data_files, "MAX_ROW_CHARACTERS", 150_000)
    (tmp_path / name).write_text(CONTENTS[name], "utf-8")
    with pytest.raises(SettingError, match=r"150,000|oversized"):
        records(tmp_path / name)


def test_a_text_needs_no_line_breaks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_files, "MAX_ROW_CHARACTERS", 1_000)
    (tmp_path / "a.txt").write_text(text := "né " * 5_000, "utf-8")
    assert "".join(row.text for row in Rows(tmp_path, TaskSettings(model="m", hold_out=False)).in_order()) == text


def test_a_json_array_is_streamed(tmp_path: Path) -> None:
    (file := tmp_path / "a.json").write_text(json.dumps([{"text": "x" * 1_000}] * 10_000))
    tracemalloc.start()
    try:
        assert sum(1 for _ in data_files.read_records(file, "json")) == 10_000
        assert tracemalloc.get_traced_memory()[1] < file.stat().st_size / 2
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", ["a.zip", "a", "a.csv", "a.jsonl.gz"])
def test_a_zip_archive_cannot_name_another_file(tmp_path: Path, name: str) -> None:
    for file, member in (("private.zip", "d/a.txt"), (name, f"d::{tmp_path}/private.zip/a.txt")):
        with zipfile.ZipFile(tmp_path / file, "w") as archive:
            archive.writestr(member, "text\nsecret\n")
    with raises_with(SettingError, "ZIP", "extract"):
        Rows(tmp_path / name, TaskSettings())
