"""Streaming readers for text, JSON, CSV and Parquet files, which may be compressed.

The files may come from a hostile hub, so these readers open nothing but the given file. The `datasets` library must not
read them: it treats the names of files, and of the members of archives, as URLs.
"""

from __future__ import annotations

import bz2
import codecs
import csv
import gzip
import inspect
import io
import json
import lzma
import re
from collections.abc import Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from ..common.errors import SettingError

MAX_ROW_CHARACTERS = 2**26
"""Limits the memory that one row takes. The lines of a text file may be longer."""
BLOCK_BYTES = 2**20
BATCH_BYTES = 2**28
BATCH_ROWS = 1_000
"""Limits for the rows of a Parquet file that are decoded at once."""
_FORMATS = {".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "json", ".parquet": "parquet", ".csv": "csv", ".tsv": "tsv"}
_FIRST_BYTES = {
    "parquet": rb"PAR1",
    "jsonl": rb'\s*\{ ?"',
    "json": rb'\s*\[\s*\{\s*"',
    "csv": rb'[\w"]*(,[\w"]+)+\r?\n',
    "tsv": rb'[\w"]+(\t[\w"]+)+\r?\n',
}
_COMPRESSED = (".gz", ".bz2", ".xz", ".zst")
_JSON_VALUE = re.compile(r"[^\s,]")


def format_of(file: Path) -> str:
    """Return the format by the file's suffix, or by its first bytes if the suffix does not tell."""
    suffix = (file.with_suffix("") if file.suffix in _COMPRESSED else file).suffix.lower()
    if suffix in ("", ".json"):
        with _open(file) as opened:
            start = opened.read(4096).removeprefix(codecs.BOM_UTF8)
        for kind, pattern in _FIRST_BYTES.items():
            if re.match(pattern, start):
                return kind
    return _FORMATS.get(suffix, "text")


def read_records(file: Path, kind: str) -> Iterator[tuple[str, Any]]:
    """Yield the location and the value of each record of a file whose format `kind` is not "text"."""
    if kind == "jsonl":
        return _json_lines(file)
    if kind in ("csv", "tsv"):
        return _csv_records(file, "," if kind == "csv" else "\t")
    records = _json_records(file) if kind == "json" else _parquet_records(file)
    return ((f"{file}, row {number}", record) for number, record in enumerate(records, 1))


def read_lines(file: Path, *, split_long: bool = False, newline: str | None = None) -> Iterator[tuple[str, str]]:
    """Yield the location ("FILE, line N") and the text of each line.

    Args:
        file: A file in UTF-8.
        split_long: Whether a very long line is yielded in parts. Otherwise, it is an error.
        newline: As for open().
    """
    name = str(file)
    number = 1
    # Invalid bytes pass as surrogates, so that they are reported with their line.
    with io.TextIOWrapper(_open(file), "utf-8", "surrogateescape", newline) as text:
        while line := text.readline(BLOCK_BYTES if split_long else MAX_ROW_CHARACTERS + 1):
            place = f"{name}, line {number}"
            if len(line) > MAX_ROW_CHARACTERS:
                raise invalid_row(place, f"it has more than {MAX_ROW_CHARACTERS:,} characters")
            try:
                line.encode()
            except UnicodeEncodeError as error:
                raise SettingError(f"{place}: invalid UTF-8; convert the file, or remove it") from error
            yield place, line.removeprefix("\ufeff")
            number += line.endswith("\n")


def decompressed_sizes(file: Path) -> Iterator[int]:
    """Yield the size of each block or row of a file's content, so that the caller can stop at a limit."""
    with _open(file) as opened:
        yield from map(len, iter(partial(opened.read, BLOCK_BYTES), b""))
    if format_of(file) == "parquet":  # its metadata and its arrays may count a repeated value only once
        yield from (len(str(record)) for record in _parquet_records(file))


def invalid_row(place: str, problem: str) -> SettingError:
    return SettingError(f"{place}: {problem}; fix or remove this row")


def _open(file: Path) -> Any:
    """Open a file for reading its decompressed bytes. The suffix is ignored, because a mounted file may have none."""
    with file.open("rb") as opened:
        start = opened.read(10)
    if start.startswith(b"PK\x03\x04"):
        raise SettingError(f"{file} is a ZIP archive; extract it, and pass the folder as --data")
    if start.startswith(b"\x1f\x8b"):
        return gzip.open(file)
    if re.match(rb"BZh\d(1AY&SY|\x17rE8P)", start):
        return bz2.open(file)
    if start.startswith(b"\xfd7zXZ"):
        return lzma.open(file)
    if re.match(rb"\x28\xb5\x2f\xfd|[P-_]\x2aM\x18", start):  # a data frame, or a skippable one
        return import_module("pyarrow").CompressedInputStream(file.open("rb"), "zstd")
    return file.open("rb")


def _json_lines(file: Path) -> Iterator[tuple[str, Any]]:
    for place, line in read_lines(file):
        if text := line.rstrip():
            try:
                yield place, json.loads(text)
            except json.JSONDecodeError as error:
                raise invalid_row(place, f"invalid JSON ({error.msg}, column {error.colno})") from error


def _json_records(file: Path) -> Iterator[Any]:
    """Yield the items of a JSON array, or consecutive objects. json.load() would hold all of them in memory."""
    # A table that was exported from pandas has NaN for its missing values.
    decode = json.JSONDecoder(strict=False, parse_constant=lambda _: None).raw_decode
    number = 1
    with io.TextIOWrapper(_open(file), "utf-8-sig") as opened:
        text = opened.read(BLOCK_BYTES).lstrip()
        position, ending = (1, "]") if text.startswith("[") else (0, "")
        while True:
            position = value.start() if (value := _JSON_VALUE.search(text, position)) else len(text)
            try:
                record, position = decode(text, position)
            except json.JSONDecodeError as error:  # the record may continue in the next block
                rest = text[position:]
                more = opened.read(BLOCK_BYTES)
                if not more and rest.strip() == ending:
                    return
                if not more or len(rest) > MAX_ROW_CHARACTERS:
                    raise invalid_row(f"{file}, row {number}", f"invalid or oversized JSON ({error.msg})") from error
                text = rest + more
                position = 0
            else:
                yield record
                number += 1


def _csv_records(file: Path, delimiter: str) -> Iterator[tuple[str, Any]]:
    csv.field_size_limit(MAX_ROW_CHARACTERS)
    lines = (line for _, line in read_lines(file, newline=""))
    rows = (row for row in csv.reader(lines, delimiter=delimiter) if len(row) > 1 or "".join(row).strip())
    header = next(rows, [])
    for number, row in enumerate(rows, 1):
        place = f"{file}, row {number}"
        # The reader's strict mode detects this too, but it rejects a field that merely starts with a quotation.
        if inspect.getgeneratorstate(lines) == inspect.GEN_CLOSED:
            raise invalid_row(place, "a quotation mark is never closed")
        if any(row[len(header) :]):
            raise invalid_row(place, f"it has {len(row)} fields, but the header has {len(header)}")
        yield place, dict(zip(header, row, strict=False))


def _parquet_records(file: Path) -> Iterator[Any]:
    for batch in _parquet_batches(file):
        json_fields = [field for field in batch.schema if "arrow.json" in str(field.type)]
        for record in batch.to_pylist():
            yield record | {field.name: _with_json_parsed(record[field.name], field.type) for field in json_fields}


def _with_json_parsed(value: Any, arrow_type: Any) -> Any:
    """Parse the JSON strings in `value`. `datasets` stores objects that way if their keys vary, as with tool calls."""
    if isinstance(value, dict):
        return {field.name: _with_json_parsed(value[field.name], field.type) for field in arrow_type}
    if isinstance(value, list):
        return [_with_json_parsed(item, arrow_type.field(0).type) for item in value]
    return json.loads(value) if isinstance(value, str) and "arrow.json" in str(arrow_type) else value


def _parquet_batches(file: Path) -> Iterator[Any]:
    with _open(file) as opened:
        table = import_module("pyarrow.parquet").ParquetFile(opened, buffer_size=BLOCK_BYTES, pre_buffer=False)
        for group in range(table.num_row_groups):
            # Each row may repeat one value that fills the whole group. A single row is always decoded in full.
            rows = BATCH_BYTES // max(1, table.metadata.row_group(group).total_byte_size)
            yield from table.iter_batches(min(max(1, rows), BATCH_ROWS), [group], use_threads=False)
