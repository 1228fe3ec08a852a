"""What --share-data sends, and what a learner accepts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import Malformed, SettingError
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import DATA_CHUNK_BYTES, DataChunk
from decoupled_diloco.launcher.preflight import prepare
from decoupled_diloco.learner.protocol.data_receiver import DataReceiver
from decoupled_diloco.recipes.data_archive import MAX_CONTENT_BYTES, pack, unpack
from facts import raises_with

NAMES = ["../up", "/etc/passwd", "a/../../b", "", "a//b", ".bashrc", "a\\b", "a\0", "\x1b[2J", "\ud800", "x" * 256]
INDEXES = [[], 7, [["a", 4]], [["a", 3.0]], [[1, 3]], [["a", 4], ["b", -1]], [["a", 1], ["a/b", 2]], [[[], 3]]]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("book").write_text("word " * 1000)


def test_a_folder_is_sent_without_its_hidden_files() -> None:
    Path("data/inner").mkdir(parents=True)
    files = {"empty": b"", "inner/é 1.txt": b"a\nb", "README.md": b"# Notes"}
    for name, content in (files | {".env": b"secret"}).items():
        Path("data", name).write_bytes(content)
    assert {name: bytes(each) for name, each in unpack(memoryview(b"".join(pack(Path("data"))))).items()} == files


@pytest.mark.parametrize("index", [*([[name, 3]] for name in NAMES), *INDEXES])
def test_a_hostile_archive_is_refused(index: object) -> None:
    with pytest.raises(Malformed):
        unpack(memoryview(json.dumps(index).encode() + b"\n---"))


@pytest.mark.parametrize(
    ("given", "fact"),
    [({}, "--data"), ({"command": ("true",)}, "--model"), ({"data": Path(".book")}, "'.book'")],
)
def test_what_cannot_be_shared_is_refused_before_a_run_exists(given: dict[str, Any], fact: str) -> None:
    Path("book").rename(".book")
    with raises_with(SettingError, "--share-data", fact):
        prepare({"share_data": True, **given})
    assert not Path("runs").exists()


@pytest.mark.parametrize("target", ["../book", ".env", "outside/book"])
def test_a_link_is_followed_only_to_a_file_that_is_shared_anyway(target: str) -> None:
    Path("data").mkdir()
    Path("data/.env").write_text("secret")
    Path("data/a").write_text("public")
    for link, to in {"alias": "data", "data/b": "a", "data/outside": ".."}.items():
        Path(link).symlink_to(to)
    assert b"".join(pack(Path("alias"))) == b'[["a", 6], ["b", 6]]\npublicpublic'
    Path("data/link").symlink_to(target)
    with raises_with(SettingError, "link", Path(target).name):
        next(pack(Path("data")))
    assert next(pack(Path("data/link"))), "the user has named this file"


def test_the_size_is_limited() -> None:
    with Path("book").open("wb") as file:
        file.truncate(MAX_CONTENT_BYTES)
        assert next(pack(Path("book")))
        file.truncate(MAX_CONTENT_BYTES + 1)
    with raises_with(SettingError, "256 MiB", "--data"):
        next(pack(Path("book")))


def test_sharing_is_off_by_default_and_remembered() -> None:
    def shares(**given: Any) -> bool:
        with (prepared := prepare(given)).lock:
            return prepared.config.share_data

    assert not shares(run="it", data=Path("book"))
    assert shares(resume=Path("it"), share_data=True)
    assert shares(resume=Path("it"))


def download_of(count: int) -> tuple[DataReceiver, list[DataChunk]]:
    parts = split(bytes(count * DATA_CHUNK_BYTES), None, DATA_CHUNK_BYTES)
    return DataReceiver(parts[0]["size"], 0.0), [DataChunk(run="it", name="a", fragment=0, **part) for part in parts]


def test_a_chunk_is_requested_again_only_once_a_marker_shows_that_it_is_lost() -> None:
    receiver, chunks = download_of(2)
    assert receiver.next_request(0.0) == (), "the answer could overtake the subscription"
    receiver.note_marker(0.0)
    assert receiver.next_request(0.0) == (0,)
    receiver.receive(chunks[0], 0.1)
    assert receiver.next_request(0.1) == (1,)
    assert receiver.next_request(30.0) == ()
    receiver.note_marker(30.0)
    assert receiver.next_request(30.0) == (1,)


@pytest.mark.parametrize(("megabit", "round_trip"), [(1, 0.02), (20, 0.15), (100, 0.03)])
def test_a_download_fills_its_link_but_keeps_the_queue_short(megabit: float, round_trip: float) -> None:
    receiver, chunks = download_of(1000)
    receiver.note_marker(0.0)
    chunk_seconds, now, free_at, in_flight = 8 * DATA_CHUNK_BYTES / (megabit * 1e6), 0.0, 0.0, []
    while receiver.assembly.missing:
        for chunk in receiver.next_request(now):
            free_at = max(now, free_at) + chunk_seconds
            in_flight.append((free_at + round_trip, chunk))
        assert free_at - now < 0.2 + 2 * chunk_seconds
        now, chunk = in_flight.pop(0)
        receiver.receive(chunks[chunk], now)
    assert now < 1.2 * len(chunks) * chunk_seconds
