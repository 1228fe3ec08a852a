"""This version resumes the runs, and decodes the messages, that each earlier release has recorded."""

from __future__ import annotations

import json
import sys
import tarfile
from pathlib import Path
from typing import Any

import msgpack
import pytest
import upgrade_script
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.errors import Malformed, ProtocolMismatch
from decoupled_diloco.common.net.frames import decode, encode, unpack_layout
from decoupled_diloco.common.net.messages import PROTOCOL, Hello
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.run.metrics import Status
from decoupled_diloco.common.run.stored import FORMAT
from decoupled_diloco.monitor.read_status import read_summary
from facts import assert_mentions
from record_release import RELEASES, RUNS, kind_of
from run import Process
from stored_fields import current_records, spelled
from transport import free_port
from upgrade_script import ROWS, STEPS, logged_steps

each_release = pytest.mark.parametrize("release", sorted(RELEASES.iterdir()), ids=lambda path: path.name)
REMOVED = {
    "data",  # the message of --share-data
    "heartbeat.data_offer",
    "stream",  # the file of --save-state
    "stream.task",
    "evaluations.perplexity",
    *(f"settings.task.{name}" for name in ("revision", "lora", "lora_alpha", "lora_targets", "columns", "hold_out")),
    *(f"settings.task.{name}" for name in ("gradient_accumulation", "gradient_checkpointing", "eval_sequences")),
    *(f"settings.task.{name}" for name in ("model_commit", "model_signature")),
    "settings.settings.compensation",
    *(f"{record}.bookkeeping.rounds.division.progress.compensation" for record in ("checkpoint", "entry")),
    *(f"{record}.bookkeeping.rounds.division.allocators.corpus.may_repeat=True" for record in ("checkpoint", "entry")),
}
"""The messages, records and fields of 0.8.0 that went with --model and with the extra passes."""


def unpack_run(release: Path, ending: str, place: Path) -> RunFolder:
    with tarfile.open(release / f"{ending}.tar.gz") as archive:
        archive.extractall(place, filter="data")
    return RunFolder(place / "runs/it")


def assert_kept(recorded: Any, rewritten: Any, path: str) -> None:
    """Assert that each recorded field has survived. A renamed one would otherwise take its default in silence."""
    if isinstance(recorded, dict):
        for name, value in recorded.items():
            if f"{path}.{name}" in REMOVED:
                continue
            assert name in rewritten, f"{path}.{name} is no longer read"
            assert_kept(value, rewritten[name], f"{path}.{name}")
    elif isinstance(recorded, list):
        for old, new in zip(recorded, rewritten, strict=True):
            assert_kept(old, new, f"{path}[]")
    else:
        assert rewritten == recorded, path


@each_release
@pytest.mark.parametrize("ending", RUNS)
def test_a_recorded_run_resumes_with_its_model_step_schedule_and_data(
    release: Path, ending: str, tmp_path: Path
) -> None:
    folder = unpack_run(release, ending, tmp_path / "before")
    command = [sys.executable, upgrade_script.__file__, RUNS[ending]]
    options = ["--learners=1", "--no-dashboard", f"--broker-port={free_port()}"]
    with Process(tmp_path, "up", "--resume", str(folder.path), *options, "--", *command) as up:
        assert up.wait(300) == 0, up.output[-3000:]
    before = logged_steps(tmp_path / "before")
    after = logged_steps(tmp_path)

    # A kill loses the steps since the last merge.
    lost_steps = 2 if ending == "paused" else 12
    assert after[0]["step"] == pytest.approx(before[-1]["step"], abs=lost_steps)
    warm = after[30]  # a new optimizer warms up first
    assert warm["rate"] == pytest.approx(before[-1]["rate"] - 31 / STEPS, abs=lost_steps / STEPS)
    assert after[0]["loss"] < before[len(before) // 2]["loss"]
    assert after[-1]["rate"] < 0.05
    rows = [row for step in before + after for row in step["rows"]]
    assert set(rows) == set(range(ROWS))
    assert len(rows) <= ROWS * (1 + lost_steps / STEPS)
    assert folder.summary()["state"] == "finished"


@each_release
def test_the_summary_of_a_release_is_read_with_its_values(release: Path, tmp_path: Path) -> None:
    folder = unpack_run(release, "paused", tmp_path)
    summary = folder.summary()
    rewritten = Status.from_json(summary).lasting()
    assert {"step", "learners", "logged"} <= summary.keys()
    assert all(summary[name] == value for name, value in rewritten.items() if name in summary)
    assert read_summary(folder).results()["steps"] == summary["step"]


@each_release
def test_recorded_messages_keep_every_field_or_report_their_protocol(release: Path) -> None:
    for frames in msgpack.unpackb((release / "messages.msgpack").read_bytes()):
        header = msgpack.unpackb(frames[1])
        if header["protocol"] != PROTOCOL:
            with pytest.raises(ProtocolMismatch):
                decode(frames)
            continue
        if kind_of(frames) in REMOVED:
            with pytest.raises(Malformed):
                decode(frames)
            continue
        message = decode(frames)
        assert_kept(header, msgpack.unpackb(encode(message)[1]), message.KIND)
        if isinstance(message, Hello):
            assert unpack_layout(message.payload).fingerprint == message.fingerprint


@each_release
def test_stored_fields_keep_their_names_and_defaults_and_new_ones_are_optional(release: Path) -> None:
    """A renamed field would silently take its default in every resumed run."""
    current = current_records()
    for path, *released in map(str.split, (release / "stored_fields.txt").read_text().splitlines()):
        if path in REMOVED:
            continue
        kept = {field for field in released if f"{path}.{field}" not in REMOVED}
        assert kept <= {spelled(field, path) for field in current[path]}, path
        assert {field.encode_name for field in current[path] if field.required} <= set(released), path


@each_release
def test_the_format_rises_if_a_release_needs_a_field_that_is_no_longer_stored(release: Path, tmp_path: Path) -> None:
    """After a rollback, that release would otherwise report a healthy run as damaged."""
    folder = unpack_run(release, "paused", tmp_path)
    released_format = json.loads((folder.path / "settings.json").read_text())["format"]
    current = current_records()
    missing = []
    for path, *released in map(str.split, (release / "stored_fields.txt").read_text().splitlines()):
        without_default = {field for field in released if "=" not in field}
        stored = {field.encode_name for field in current.get(path, ())}
        missing += [f"{path}.{name}" for name in without_default - stored]
    assert released_format < FORMAT or not missing, missing


@pytest.mark.parametrize("command", ["up --resume it", "syncer --run it", "sample it"])
def test_a_run_of_the_removed_trainer_can_only_be_exported(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = unpack_run(RELEASES / "0.8.0", "paused", tmp_path)
    for file in folder.path.rglob("settings.json"):
        file.write_text(json.dumps(json.loads(file.read_text()) | {"task": {"model": "org/base", "lora": 8}}))
    monkeypatch.chdir(tmp_path)

    assert run_command(command.split()) == 2
    assert_mentions(capsys.readouterr().err, "diloco export runs/it --model org/base --merge", "trl sft")
    assert run_command(["export", "it", "--to", "it.safetensors"]) == 0


@pytest.mark.parametrize(("compensation", "divide"), [("auto", "auto"), ("passes", "steps"), ("off", "steps")])
def test_a_run_that_kept_its_batches_whole_still_does(compensation: str, divide: str, tmp_path: Path) -> None:
    folder = unpack_run(RELEASES / "0.8.0", "paused", tmp_path)
    content = json.loads((folder.path / "settings.json").read_text())
    content["settings"]["compensation"] = compensation
    assert Setup.from_map(content, "settings.json").settings.divide == divide
