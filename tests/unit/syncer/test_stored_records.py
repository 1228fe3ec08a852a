"""Stored records stay readable when a version adds a field."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.data.corpus import ReadCounts
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.run.folder import Setup
from decoupled_diloco.common.run.stored import FORMAT, convert, encode
from decoupled_diloco.common.schema import MAX_COUNT
from decoupled_diloco.syncer.protocol.bookkeeping import Bookkeeping
from decoupled_diloco.syncer.storage import log
from decoupled_diloco.syncer.storage.backend import open_storage
from records import bookkeeping_at, reread


def test_unknown_fields_are_ignored_and_missing_ones_take_their_defaults() -> None:
    content = json.loads(encode(bookkeeping_at(7)))
    for record in (content, content["rounds"], content["rounds"]["counters"], content["rounds"]["accounts"]["ledger"]):
        record["added_later"] = {"values": [1]}
    del content["time_limit"], content["rounds"]["clock"]["pacer"]
    assert convert(content, Bookkeeping) == bookkeeping_at(7)


def test_settings_of_another_version_are_read_unless_their_format_is_newer() -> None:
    setup = Setup(settings=RunSettings(steps=9), task=TaskSettings())
    content = setup.to_map()
    content["task"]["added_later"] = 1
    del content["settings"]["flatten_gain"]
    assert Setup.from_map(content, "settings.json") == setup
    with pytest.raises(SettingError, match=f"has format {FORMAT + 1}"):
        Setup.from_map(content | {"format": FORMAT + 1}, "settings.json")


def test_extreme_values_are_read_back() -> None:
    extreme = bookkeeping_at(training_loss=math.inf, log_bytes=2**70, missing_work="\udcff")
    assert reread(extreme) == extreme
    assert str(reread(bookkeeping_at(training_loss=math.nan)).training_loss) == "nan"


def test_false_row_counts_cannot_make_the_state_unreadable() -> None:
    total = ReadCounts.total(ReadCounts(rows=MAX_COUNT), ReadCounts(rows=MAX_COUNT))
    assert reread(total) == total


def test_a_log_of_a_newer_format_is_not_taken_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = open_storage(tmp_path)
    with monkeypatch.context() as newer:
        newer.setattr(log, "FORMAT", FORMAT + 1)
        log.Log(storage).take_over()
    with pytest.raises(SettingError, match=f"has format {FORMAT + 1}"):
        log.Log(storage).take_over()
    assert log.Log(storage).last() == 1
