"""Invalid values in Redis or in a run's files: no command ends with a traceback."""

from __future__ import annotations

import contextlib
import io
import json
import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
from decoupled_diloco.cli import commands
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.log import get_logger
from decoupled_diloco.common.registry.keys import RedisKeys
from decoupled_diloco.common.registry.registry import Registry, read_status
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.monitor.console_without_markup import PlainConsole
from decoupled_diloco.monitor.dashboard.report import render_report
from decoupled_diloco.monitor.read_status import find_source
from decoupled_diloco.monitor.watch import line, table
from facts import assert_mentions
from hostile import ALL_AT_ONCE, check_shown
from hypothesis import example, given, settings
from hypothesis import strategies as st
from logged import logged
from searching import examples
from waiting import wait_for

KEYS = RedisKeys("it")
RUN: dict[str, object] = {
    "run": "it",
    "state": "running",
    "step": 5,
    "steps_total": 10,
    "quorum_state": "met",
    "seconds": 3,
    "tokens_reported": 100,
    "tokens_merged": 90,
    "bytes_up": 5,
    "saved_at": 1.5,
    "save_error": "",
    "blocked": "",
    "blocked_seconds": None,
    "merges": 2,
    "uptime": 1,
    "started_at": 1.5,
    "at": 1.5,
    "warnings": {"rows_differ": "the rows differ"},
    "logged": {"eval_loss": {"step": 5, "value": 2.5}},
}
LEARNER: dict[str, object] = {
    "name": "a",
    "state": "live",
    "local_steps": 5,
    "step_seconds": 0.1,
    "loss": 2.5,
    "pid": 1,
    "host": "h",
    "heard_at": 1.5,
    "tokens_merged": 90,
    "bytes_up": 5,
    "inner_seconds": 1,
    "rejected_reason": "",
}
DOCUMENT = RUN | {"learners": [LEARNER]}
HASHES = {
    KEYS.status: {"json": json.dumps(DOCUMENT)},
    KEYS.metrics: {"state": "running", "step": "5", "started_at": "1.5", "updated_at": "1.5"},
    KEYS.learner_metrics("a"): {"state": "live"},
    KEYS.warnings: {"rows_differ": "the rows differ"},
    KEYS.fragment(0): {"version": "3", "merged_at": "1.5"},
}
OTHERS = [KEYS.learners, KEYS.fragments, KEYS.events, KEYS.term]
VALUES = st.sampled_from(
    [
        b"",
        b"x",
        b"-1",
        b"1.5",
        b"1e999",
        b"9" * 30,
        b"9" * 19,
        b"-0",
        b"nan",
        b"[]",
        b'{"a": 1}',
        b"\xff\xfe",
        b"1_0",
        ALL_AT_ONCE.encode("utf-8", "replace"),
        "\u0663".encode(),
        b"9" * 10_000,
        b"0x10",
        b" 5",
        b"1e308",
        b"[" * 100_000,
    ]
)
PLACES = [(key, field) for key, row in HASHES.items() for field in (*row, "odd")]
FIELDS = st.tuples(st.sampled_from(PLACES), VALUES)
KINDS = ["string", "list", "set", "hash", "zset", "stream"]
TYPES = st.tuples(st.sampled_from([*HASHES, *OTHERS]), st.sampled_from(KINDS))


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EmbeddedRedis]:
    with EmbeddedRedis(tmp_path_factory.mktemp("store")) as store:
        yield store


@pytest.fixture(scope="module")
def registry(store: EmbeddedRedis) -> Iterator[Registry]:
    registry = Registry(store.url, "it", get_logger("test"))
    yield registry
    registry.close()


def fill(client: Any) -> None:
    """As a syncer leaves it."""
    client.flushall()
    for key, row in HASHES.items():
        client.hset(key, mapping=row)
    client.zadd(KEYS.learners, {"a": 1.5})
    client.zadd(KEYS.fragments, {"0": 1.5})
    client.set(KEYS.term, 7)
    client.xadd(KEYS.events, {"kind": "seeded", "at": "1"})


def put(client: Any, key: str, kind: str) -> None:
    """Something of another program in place of a key."""
    client.delete(key)
    {
        "string": lambda: client.set(key, b"\xff"),
        "list": lambda: client.rpush(key, "x"),
        "set": lambda: client.sadd(key, "x"),
        "hash": lambda: client.hset(key, "f", b"\xff"),
        "zset": lambda: client.zadd(key, {b"\xff y": float("inf"), "x": 1.0}),
        "stream": lambda: client.xadd(key, {b"\xff": b"\xfe"}),
    }[kind]()


def kind_of(key: str) -> str:
    places = {KEYS.learners: "zset", KEYS.fragments: "zset", KEYS.events: "stream", KEYS.term: "string"}
    return places.get(key, "hash")


def shown_by(*command: str) -> tuple[int, str]:
    """Exit code and all that a command prints."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        code = commands.run_command(list(command))
    check_shown(output.getvalue())
    return code, output.getvalue()


def check_every_view(url: str) -> None:
    code, output = shown_by("status", "--json", "--redis", url)
    assert code == 0, output
    console = PlainConsole(file=io.StringIO(), width=200)
    now = find_source("it", url).read()
    for draw in (table, line):
        console.print(draw(now))
    render_report(find_source("it", url))


def test_what_a_run_writes_is_read_without_a_note(store: EmbeddedRedis) -> None:
    with redis.Redis.from_url(store.url) as client:
        fill(client)
        assert read_status(store.url, "it").notes == []
        assert shown_by("status", "it", "--redis", store.url)[0] == 0


@given(fields=st.lists(FIELDS, max_size=4), types=st.lists(TYPES, max_size=2), member=VALUES | st.none())
@settings(max_examples=examples(15))
def test_whatever_is_in_redis_is_shown_or_left_out_with_a_note(
    store: EmbeddedRedis,
    registry: Registry,
    fields: list[tuple[tuple[str, str], bytes]],
    types: list[tuple[str, str]],
    member: bytes | None,
) -> None:
    with redis.Redis.from_url(store.url) as client:
        fill(client)
        if member is not None:
            client.zadd(KEYS.learners, {member[:1000]: 2.0})
            client.xadd(KEYS.events, {member[:1000]: member})
        for (key, field), value in fields:
            client.hset(key, field, value)
        for key, kind in types:
            put(client, key, kind)
        check_every_view(store.url)
        notes = read_status(store.url, "it").notes
        for key, kind in dict(types).items():
            if kind != kind_of(key) and key in (KEYS.metrics, KEYS.status):
                assert any(f"redis-cli DEL {key})" in note for note in notes), (key, kind, notes)
        assert registry.stored_term() in (0, 7)
        assert set(registry.stored_versions()) <= {0}


@pytest.mark.parametrize(
    "value", [None, -1, 10**30, 10**400, 1e308, math.inf, math.nan, ALL_AT_ONCE, []], ids=lambda value: ascii(value)[:8]
)
def test_any_value_in_the_document_is_shown_or_named(store: EmbeddedRedis, value: object) -> None:
    documents = [DOCUMENT | {name: value} for name in DOCUMENT]
    documents += [RUN | {"learners": [LEARNER | {name: value}]} for name in LEARNER]
    with redis.Redis.from_url(store.url) as client:
        fill(client)
        for document in (*documents, value):
            client.hset(KEYS.status, "json", json.dumps(document))
            client.hset(KEYS.metrics, "updated_at", int(time.time()))
            stored = read_status(store.url, "it")
            assert stored.status or stored.notes
            if stored.status:
                check_every_view(store.url)


@pytest.mark.parametrize(
    ("changes", "facts"),
    [
        ({"state": "x" * 10_000_000}, ["merges 2"]),
        ({"seconds": "soon"}, [KEYS.status, "seconds", "float"]),
        ({"step": "9" * 10_000_000}, [KEYS.status, "step", "int"]),
        ({"step": 10**400}, [KEYS.status, "step", "range"]),
    ],
    ids=["long text", "no number", "long text for a number", "huge number"],
)
def test_a_value_of_ten_megabytes_is_cut_and_one_that_is_no_number_is_named(
    store: EmbeddedRedis, changes: dict[str, object], facts: list[str]
) -> None:
    with redis.Redis.from_url(store.url) as client:
        fill(client)
        client.hset(KEYS.status, "json", json.dumps(DOCUMENT | changes))
        client.hset(KEYS.metrics, "updated_at", int(time.time()))
        code, output = shown_by("status", "it", "--redis", store.url)
        client.flushall()
    assert code == 0
    assert len(output) < 10_000
    assert_mentions(output, *facts)


@pytest.mark.parametrize("key", [KEYS.metrics, KEYS.events, KEYS.learners])
def test_a_syncer_names_a_key_of_another_type_and_writes_all_others(
    store: EmbeddedRedis, key: str, tmp_path: Path
) -> None:
    with redis.Redis.from_url(store.url, decode_responses=True) as client, logged(tmp_path) as events:
        client.flushall()
        put(client, key, "list")
        registry = Registry(store.url, "it", get_logger("test"))
        registry.publish_run(state="running")
        registry.publish_learner("a", 1.5, state="live")
        registry.event("seeded")
        [lost] = wait_for(lambda: events("registry_lost")[:1], "it is noticed")
        assert_mentions(lost["reason"], f"redis-cli DEL {key}")
        assert wait_for(lambda: client.hget(KEYS.learner_metrics("a"), "state"), "the rest is written") == "live"
        client.delete(key)
        wait_for(lambda: client.exists(key), "it is written anew")
        registry.close()


# --- files -----------------------------------------------------------------------------------------------------------
JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 10**20) | st.floats() | st.text(max_size=4) | st.just("\ud800"),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=3), inner, max_size=2),
    max_leaves=4,
)
FILES: dict[str, dict[str, Any]] = {
    "summary.json": {
        "state": "finished",
        "t": 8,
        "step": 8,
        "steps_total": 8,
        "merges": 2,
        "seconds": 10.0,
        "blocked_seconds": None,
        "tokens_reported": 5,
        "tokens_merged": 5,
        "tokens_pending": 0,
        "tokens_lost": 0,
        "saved_at": 1.5,
        "learners": [{"name": "a", "local_steps": 8, "bytes_up": 5}],
    },
    "run.json": {"processes": {"a": 1}, "learners_asked": ["a"], "faults": 0, "redis": "", "pid": 1},
    "evaluations.jsonl": {"t": 8, "part": "B", "size": "full", "val_loss": 2.0, "seconds": 1.0, "cpu_seconds": 0.1},
}
WHERE = [(name, field) for name, row in FILES.items() for field in row] + [(name, "") for name in FILES]


@example(place=("summary.json", "state"), value="odd")  # `diloco status --watch` must not wait for such a run
@example(place=("summary.json", "learners"), value=[{"name": "a", "tokens_reported": 10**400, "inner_seconds": 1.0}])
@example(place=("evaluations.jsonl", "part"), value="\ud800")  # UTF-8 cannot encode it for metrics.csv
@given(place=st.sampled_from(WHERE), value=JSON | st.just([[[]]]))
@settings(max_examples=examples(40))
def test_whatever_is_in_a_run_s_files_is_shown_or_named_in_one_message(
    tmp_path_factory: pytest.TempPathFactory, place: tuple[str, str], value: Any
) -> None:
    folder = RunFolder.create(
        tmp_path_factory.mktemp("run") / "it",
        Setup(settings=RunSettings(run="it", steps=8), task=TaskSettings(), data_hash="x"),
    )
    for name, row in FILES.items():
        whole = value if place == (name, "") else row | ({place[1]: value} if place[0] == name else {})
        (folder.path / name).write_text(json.dumps(whole) + "\n")
    for command in (["status", "--json"], ["status", "--watch"], ["report"]):
        code, output = shown_by(*command, str(folder.path))
        error = output.splitlines()[-1]
        assert code == 0 or (code == 2 and error.startswith("diloco: ") and place[0] in error), output


@pytest.mark.parametrize("name", ["summary.json", "run.json", "evaluations.jsonl", "text.json"])
@pytest.mark.parametrize("text", [b"\xff\xfe", b"[" * 100_000, b'{"t": "x"}'], ids=["bytes", "deep", "shape"])
def test_a_damaged_file_is_named_or_left_out(tmp_path: Path, name: str, text: bytes) -> None:
    folder = RunFolder.create(
        tmp_path / "it", Setup(settings=RunSettings(run="it", steps=8), task=TaskSettings(), data_hash="x")
    )
    for file, row in FILES.items():
        (folder.path / file).write_text(json.dumps(row) + "\n")
    (folder.path / name).write_bytes(text)
    command = "report" if name == "text.json" else "status"
    code, output = shown_by(command, str(folder.path))
    assert code == 0 or (code == 2 and name in output), output
