"""The rows of --data for a Hugging Face model: read, validated, split and shuffled.

Every source is read as a stream. A source of up to MEMORY_BYTES stays in memory. For a larger source, only that first
part is validated before training and used for evaluation.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from ..common.config import TaskSettings
from ..common.errors import SettingError
from .data_files import format_of, invalid_row, read_lines, read_records
from .options import is_hub_dataset
from .pretrained import explained
from .task import check_exists
from .text_task import HELD_OUT_ONE_IN, files_under

MEMORY_BYTES = 2**25
SHUFFLE_ROWS = 2_000
STREAMED_SHARE = 1 / 16
"""Probability with which each row is used in one pass over a dataset that is too large for memory. Without sampling,
all learners and all their restarts would train on the same first rows."""
Message = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Row:
    """One record of a dataset before tokenization: either plain `text`, or the `messages` of a conversation."""

    place: str
    """File and line, for error messages."""
    text: str = ""
    continues: bool = False
    """Whether the text is a chunk of a file that continues after it."""
    messages: tuple[Message, ...] = ()
    prompt_messages: int = 1
    """Number of leading messages that are not trained on, whatever their role."""
    needs_template: bool = True
    """Whether the row requires a chat template. A prompt and a completion that are plain strings do not."""
    tools: Any = None

    @property
    def content(self) -> bytes:
        return json.dumps([self.text, self.messages], sort_keys=True, ensure_ascii=False, default=str).encode()

    @property
    def rank(self) -> float:
        """A hash of the content, from 0 to 1. Low ranks are held out, so duplicate rows land in the same split."""
        return int.from_bytes(hashlib.sha256(self.content).digest()[:6], "big") / 2**48


class Rows:
    """The training and held-out rows of one dataset. The constructor validates the first MEMORY_BYTES of them."""

    def __init__(self, path: Path, settings: TaskSettings) -> None:
        self._path = path
        self._settings = settings
        self.head: list[Row] = []
        """The dataset's first MEMORY_BYTES of rows, sorted by their content hash `Row.rank`."""
        self.size_bytes = 0
        self.is_streamed = False
        self.missing_columns = set(settings.column_names.values())
        """The columns of --columns that no row has had so far."""
        digest = hashlib.sha256()
        for row in self._read():
            with explained(row.place):  # JSON can spell characters that are not valid Unicode
                content = row.content
            self.head.append(row)
            digest.update(content)
            self.size_bytes += len(content) + len(str(row.tools or ""))
            if self.size_bytes > MEMORY_BYTES:
                self.is_streamed = True
                break
        if not self.head:
            raise SettingError(f"{path} is empty; use a dataset with at least one row")
        if self.is_streamed and path.exists():  # of a Hub dataset, only this lower bound is known
            files = files_under(path) if path.is_dir() else [path]
            self.size_bytes = max(self.size_bytes, sum(file.stat().st_size for file in files))
            digest.update(str(self.size_bytes).encode())  # a truncated copy has the same first rows
        self.sha256 = digest.hexdigest()
        self.head.sort(key=lambda row: row.rank)
        cut = max(1 / HELD_OUT_ONE_IN, self.head[0].rank)
        self._cut = cut if settings.hold_out and cut < self.head[-1].rank else -1.0
        self.held_out = [row for row in self.head if row.rank <= self._cut]
        self.training = self.head[len(self.held_out) :]

    def includes(self, path: Path) -> bool:
        """Whether this dataset contains every file of `path`, so that evaluating on `path` would use training data."""
        own, other = self._path.resolve(), path.resolve()
        is_inside = other.exists() and other.is_relative_to(own)
        return own == other or (is_inside and not is_dataset_repository(own))

    @property
    def is_countable(self) -> bool:
        """Whether all rows can be read before training. A large dataset on the Hub may take days to download."""
        return not (self.is_streamed and is_hub_dataset(self._path))

    def in_order(self) -> Iterator[Row]:
        """Yield each training row once, in the order of the source."""
        for row in self._read():
            with explained(row.place):  # beyond the head, a row's characters have not been checked yet
                is_held_out = row.rank <= self._cut
            if not is_held_out:
                yield row

    def shuffled(self, random: np.random.Generator) -> Iterator[Row]:
        """Yield the training rows in random order, forever."""
        while not self.is_streamed:
            yield from (self.training[index] for index in random.permutation(len(self.training)))
        buffer: list[Row] = []
        while True:
            for row in self._read(random):
                if random.random() < STREAMED_SHARE and row.rank > self._cut:
                    buffer.append(row)
                    if len(buffer) >= min(SHUFFLE_ROWS, len(self.head) * STREAMED_SHARE):
                        yield buffer.pop(random.integers(len(buffer)))

    def _read(self, random: np.random.Generator | None = None) -> Iterator[Row]:
        """Yield every row once. With `random`, the files are read in random order."""
        path = self._path
        check_exists(path)
        problem = f"{path} is not a local path, and cannot be read from the Hugging Face Hub"
        with explained(problem if is_hub_dataset(path) else f"cannot read dataset {path}"):
            if is_hub_dataset(path) or is_dataset_repository(path):
                name, subset, split, *_ = *str(path).split(":"), "", ""
                table = _stream(name, name=subset or None, split=split or "train")
                if random is None:
                    yield from self._parse_table(f"{path}, row", table)
                else:
                    table = table.shuffle(seed=int(random.integers(2**32)), buffer_size=SHUFFLE_ROWS)
                    yield from self._parse_table(f"{path}, shuffled row", table)
                return
            files = files_under(path) if path.is_dir() else [path]
        if random is not None:
            files = [files[index] for index in random.permutation(len(files))]
        for file in files:
            with explained(f"cannot read {file}"):
                yield from self._read_file(file)

    def _read_file(self, file: Path) -> Iterator[Row]:
        kind = format_of(file)
        if kind == "text":
            yield from _pieces(file, max(2_000, 8 * self._settings.sequence_length))
        else:
            for place, record in read_records(file, kind):
                yield from self._parse(place, record)

    def _parse_table(self, place: str, records: Iterable[Any]) -> Iterator[Row]:
        for number, record in enumerate(records, 1):
            yield from self._parse(f"{place} {number}", record)

    def _parse(self, place: str, record: Any) -> Iterator[Row]:
        if isinstance(record, dict):
            self.missing_columns.difference_update(record)
        return parse_row(place, record, self._settings.column_names)


def parse_row(place: str, record: Any, columns: Mapping[str, str]) -> Iterator[Row]:
    """Yield the row of one record, or nothing for an empty text. `columns` maps standard names to the record's."""
    if not isinstance(record, dict):
        raise invalid_row(place, "a row must be a JSON object")
    # A learner's private data may use the standard names, although the run's data does not.
    renamed = {name: record[column] for name, column in columns.items() if column in record}
    values = _without_nulls(record | renamed)
    kinds = renamed or values
    if "messages" in kinds and "messages" in values:
        row = Row(place, messages=_messages(place, values["messages"]), tools=values.get("tools"))
    elif kinds.keys() & {"prompt", "completion"} and values.keys() >= {"prompt", "completion"}:
        prompt = _messages(place, values["prompt"], "user")
        row = Row(
            place,
            messages=prompt + _messages(place, values["completion"], "assistant"),
            prompt_messages=len(prompt),
            needs_template=not (isinstance(values["prompt"], str) and isinstance(values["completion"], str)),
            tools=values.get("tools"),
        )
    elif "text" in kinds and "text" in values:
        if not isinstance(values["text"], str):
            raise invalid_row(place, "text must be a string")
        if values["text"].strip():
            yield Row(place, text=values["text"])
        return
    else:
        raise SettingError(
            f"{place}: missing column: expected text, messages, or prompt and completion, but found "
            f"{', '.join(_without_nulls(record)) or 'none'}; rename the columns, or start the run with a mapping such "
            "as --columns prompt=question,completion=answer"
        )
    if not any(message["role"] == "assistant" for message in row.messages[row.prompt_messages :]):
        raise invalid_row(place, "there is no reply with the role assistant to train on")
    yield row


def _messages(place: str, value: Any, role: str = "") -> tuple[Message, ...]:
    """Validate a list of messages. With a `role`, a string is accepted as one message."""
    if role and isinstance(value, str):
        return ({"role": role, "content": value},)
    if not isinstance(value, list) or not value:
        raise invalid_row(place, f"expected {'a string or ' if role else ''}a list of messages")
    for number, message in enumerate(value, 1):
        has_role = isinstance(message, dict) and isinstance(message.get("role"), str)
        if not has_role or not (isinstance(message.get("content"), str) or message.get("tool_calls")):
            raise invalid_row(place, f"message {number} needs the strings role and content")
    return tuple(map(_without_nulls, value))


def _without_nulls(record: Mapping[str, Any]) -> dict[str, Any]:
    """Drop the fields that are None. Tables fill in null for the fields that only other rows have."""
    return {name: value for name, value in record.items() if value is not None}


def is_dataset_repository(path: Path) -> bool:
    """Whether `path` is a local copy of a Hub dataset, whose card defines its files and splits."""
    card = path / "README.md"
    return card.is_file() and card.read_bytes().startswith(b"---")


def _pieces(file: Path, characters: int) -> Iterator[Row]:
    """Cut a text file into pieces that can be shuffled and held out, at line breaks or spaces where possible."""
    text = ""
    for place, line in read_lines(file, split_long=True):
        text = text + line
        start = 0
        while len(text) - start > characters:
            middle = start + characters // 2
            limit = start + characters
            if (line_break := text.rfind("\n", middle, limit)) >= 0:
                stop = line_break + 1
            elif (space := text.rfind(" ", middle, limit)) > 0:
                stop = space
            else:
                stop = limit
            yield Row(place, text=text[start:stop], continues=True)
            start = stop
        text = text[start:]
    if text.strip():
        yield Row(str(file), text=text)


def _stream(source: str, **options: Any) -> Any:
    """Open a dataset repository. It can name any file or URL, so only this machine's user may choose it."""
    import datasets  # noqa: PLC0415

    datasets.config.HF_UPDATE_DOWNLOAD_COUNTS = False  # it would send a request even for a local copy
    return datasets.load_dataset(source, streaming=True, **options)
