"""Checkpoints: version 0 is written once, and each checkpoint is complete or absent."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count, takewhile
from pathlib import Path
from typing import Any

import pytest
import torch
from child import output_of
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import DilocoError, SettingError, Superseded
from decoupled_diloco.common.run.stored import FORMAT, OLDEST_FORMAT
from decoupled_diloco.syncer.model.global_model import GlobalModel, Snapshot
from decoupled_diloco.syncer.protocol.admission import plan_for
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from records import bookkeeping_at
from states import LAYOUT, PLAN, STATIC, advance, fresh, leader, reader, root, seeded, settings, vectors


@pytest.fixture
def checkpoints(tmp_path: Path) -> Iterator[Checkpoints]:
    with seeded(tmp_path / "global") as store:
        yield store


def save_rounds(store: Checkpoints, *rounds: int) -> dict[int, Snapshot]:
    """Checkpoints 1, 2, ... of the state after so many rounds each."""
    saved = {}
    for number, length in enumerate(rounds, start=1):
        state = fresh()
        advance(state, length)
        saved[number] = state.snapshot()
        assert store.save(saved[number], bookkeeping_at(length))[0] == number
    return saved


def same(first: Snapshot, second: Snapshot) -> bool:
    one, other = (
        {f"{name}.{p}": tensor for p, state in enumerate(each.optimizer_state) for name, tensor in state.items()}
        | {f"public.{p}": tensor for p, tensor in enumerate(each.public)}
        | {f"residual.{p}": tensor for p, tensor in enumerate(each.residual)}
        for each in (first, second)
    )
    same_names = (first.versions, one.keys()) == (second.versions, other.keys())
    return same_names and all(torch.equal(tensor, other[name]) for name, tensor in one.items())


def name(number: int, term: int = 1) -> str:
    return f"checkpoint-{term:06d}-{number:06d}-{0:012d}"


def folders_of(store: Checkpoints) -> list[str]:
    return sorted(place.name for place in root(store).iterdir() if place.is_dir() and place.name != "log")


# --- version 0 -------------------------------------------------------------------------------------------------------
def test_version_zero_is_read_back_with_layout_and_static_part(checkpoints: Checkpoints) -> None:
    restored = checkpoints.restore(settings())
    assert restored is not None
    assert (restored.state.plan.layout, restored.state.static) == (LAYOUT, STATIC)
    assert all(torch.equal(a, b) for a, b in zip(restored.state.public, vectors(), strict=True))


def test_a_model_without_static_part_is_seeded_too(tmp_path: Path) -> None:
    from decoupled_diloco.common.tensors.fragmentation import balanced_plan
    from decoupled_diloco.common.tensors.fragments import Layout

    layout = Layout(LAYOUT.trainable)
    plan = balanced_plan(layout, 2)
    store = leader(tmp_path)
    run = settings(fragments=2, overlap=1)
    store.write_version_zero(GlobalModel.from_version_zero(plan, run, vectors(plan), b""))
    restored = store.restore(run)
    assert restored is not None
    assert restored.state.static == b""


def test_a_directory_is_seeded_once_forever(checkpoints: Checkpoints) -> None:
    before = root(checkpoints).joinpath("version-0", "term-1.tensors.safetensors").read_bytes()
    save_rounds(checkpoints, 1)
    again = leader(root(checkpoints))
    other = GlobalModel.from_version_zero(PLAN, settings(), vectors(seed=1), STATIC)
    with pytest.raises(DilocoError):
        again.write_version_zero(other)
    assert root(again).joinpath("version-0", "term-1.tensors.safetensors").read_bytes() == before
    shutil.rmtree(root(again) / "version-0")
    with pytest.raises(DilocoError):
        again.write_version_zero(other)
    with pytest.raises(SettingError, match=str(root(again))):
        again.restore(settings())


def test_a_damaged_version_zero_is_never_taken_for_an_unseeded_run(checkpoints: Checkpoints) -> None:
    file = root(checkpoints) / "version-0" / "term-1.tensors.safetensors"
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)
    with pytest.raises(SettingError, match=str(root(checkpoints))):
        checkpoints.restore(settings())
    assert checkpoints.is_seeded()


def test_an_empty_directory_is_not_seeded(tmp_path: Path) -> None:
    store = leader(tmp_path)
    assert not store.is_seeded()
    assert store.restore(settings()) is None


# --- checkpoints -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_the_newest_checkpoint_is_resumed_and_everything_in_it_belongs_together(
    checkpoints: Checkpoints, momentum: float
) -> None:
    run = settings(outer_momentum=momentum)
    state = fresh(outer_momentum=momentum)
    for t in range(4):
        advance(state, seed=t)
        checkpoints.save(state.snapshot(), bookkeeping_at(t, log_bytes=2**53 + 1))
    assert folders_of(checkpoints) == [name(3), name(4), "version-0"]
    restored = checkpoints.restore(run)
    assert restored is not None
    assert restored.bookkeeping == bookkeeping_at(3, log_bytes=2**53 + 1)
    assert restored.warnings == ()
    assert restored.state.versions == state.versions == [4, 4, 4]
    shutil.rmtree(root(checkpoints) / name(4))  # what was read does not depend on the files
    for twin in (state, restored.state):
        advance(twin, rounds=2, seed=99)
    assert restored.state.model_hash() == state.model_hash()
    assert same(restored.state.snapshot(), state.snapshot())


def test_without_a_checkpoint_the_run_continues_from_version_zero(checkpoints: Checkpoints) -> None:
    restored = checkpoints.restore(settings())
    assert restored is not None
    assert restored.bookkeeping is None
    assert restored.state.model_hash() == fresh().model_hash()


def test_a_resumed_run_keeps_its_fragments_whatever_the_default_is(checkpoints: Checkpoints) -> None:
    defaults = RunSettings(run="tiny")
    restored = checkpoints.restore(defaults)
    assert restored is not None
    assert (restored.state.plan.P, plan_for(LAYOUT, defaults).P) == (3, 4)


@pytest.mark.parametrize(
    "changes", [{"run": "other"}, {"fragments": 2, "overlap": 1}, {"fragments": 0, "sync_every": 4}]
)
def test_a_directory_with_another_run_or_plan_is_refused(checkpoints: Checkpoints, changes: dict[str, Any]) -> None:
    for rounds in (0, 1):
        if rounds:
            save_rounds(checkpoints, rounds)
        with pytest.raises(SettingError, match=str(root(checkpoints))):
            checkpoints.restore(settings(**changes))


def test_a_checkpoint_is_written_and_read_without_a_copy_of_the_model(tmp_path: Path) -> None:
    out = output_of(
        "from records import bookkeeping_at",
        "import pathlib, re, torch",
        "from states import *",
        "def most(): return int(re.search(r'VmHWM:\\s*(\\d+)', open('/proc/self/status').read())[1]) / 1024",
        "layout = Layout(tuple(TensorSpec(name=f'{p}', shape=(2**21,), dtype='float32') for p in range(4)))",
        "plan, run = balanced_plan(layout, 4), settings(fragments=4, overlap=1)",
        f"store = leader(pathlib.Path({str(tmp_path)!r}))",
        "with seeded(root(store) / 'small') as small:",
        "    small.save(fresh().snapshot(), bookkeeping_at()); small.restore(settings())",
        "model = GlobalModel.from_version_zero(plan, run, [torch.ones(2**21) for _ in range(4)], b'')",
        "before = most()",
        "store.write_version_zero(model)",
        "store.save(model.snapshot(), bookkeeping_at())",
        "written = most()",
        "restored = store.restore(run)",
        "print(written - before, most() - written)",
    )
    written, read = map(float, out.split())
    assert written < 8, "MiB, where public and residual have 32 each"
    assert read < 64 + 8


@pytest.mark.parametrize("other", [OLDEST_FORMAT - 1, FORMAT + 1])
@pytest.mark.parametrize("folder", ["version-0", name(2)])
def test_a_different_format_is_refused_and_left_untouched(checkpoints: Checkpoints, folder: str, other: int) -> None:
    save_rounds(checkpoints, 1, 2)
    manifest = root(checkpoints) / folder / "manifest.json"
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"format": other}))
    with pytest.raises(SettingError, match=rf"{folder}.*\b{other}\b"):
        checkpoints.restore(settings())
    assert folders_of(checkpoints) == [name(1), name(2), "version-0"]


def flip_a_bit(place: Path) -> None:
    content = bytearray((place / "tensors.safetensors").read_bytes())
    content[len(content) // 2] ^= 4
    (place / "tensors.safetensors").write_bytes(content)


def cut_short(place: Path) -> None:
    with (place / "tensors.safetensors").open("r+b") as file:
        file.truncate(100)


def change_a_number(place: Path) -> None:
    state = json.loads((place / "state.json").read_text())
    state["versions"][0] += 1
    (place / "state.json").write_text(json.dumps(state))


DAMAGE: dict[str, Callable[[Path], object]] = {
    "a flipped bit": flip_a_bit,
    "a file cut short": cut_short,
    "a changed number": change_a_number,
    "an empty manifest": lambda place: (place / "manifest.json").write_text(""),
    "a manifest of another kind": lambda place: (place / "manifest.json").write_text("[1, 2]"),
    "a manifest that is not text": lambda place: (place / "manifest.json").write_bytes(b"\xff\xfe\x00"),
    "no tensors": lambda place: (place / "tensors.safetensors").unlink(),
    "no state": lambda place: (place / "state.json").unlink(),
    "a corrupt header": lambda place: (place / "tensors.safetensors").write_bytes(b"\x7f" * 99),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_newest_checkpoint_falls_back_to_the_one_before_and_reports_it(
    checkpoints: Checkpoints, damage: str
) -> None:
    saved = save_rounds(checkpoints, 1, 2)
    DAMAGE[damage](root(checkpoints) / name(2))
    for store in (reader(root(checkpoints)), checkpoints):
        newest = store.newest()
        assert newest is not None
        assert (newest.number, newest.bookkeeping) == (1, bookkeeping_at(1))
        assert same(newest.snapshot, saved[1])
        (warning,) = newest.warnings
        assert name(2) in warning
    assert checkpoints.save(saved[2], bookkeeping_at())[0] == 3
    assert folders_of(checkpoints) == [name(1), name(3), "version-0"], "the intact one remains the fallback"
    assert checkpoints.save(saved[2], bookkeeping_at())[0] == 4
    newest = checkpoints.newest()
    assert newest is not None
    assert (newest.number, newest.warnings) == (4, ())


def test_if_every_checkpoint_is_damaged_the_run_does_not_silently_begin_again(checkpoints: Checkpoints) -> None:
    save_rounds(checkpoints, 1, 2)
    for number in (1, 2):
        flip_a_bit(root(checkpoints) / name(number))
    for _ in range(2):
        with pytest.raises(SettingError, match=str(root(checkpoints))):
            checkpoints.restore(settings())
    assert folders_of(checkpoints) == [name(1), name(2), "version-0"]


def test_leftovers_of_a_killed_process_are_ignored_and_cleaned(checkpoints: Checkpoints) -> None:
    saved = save_rounds(checkpoints, 1, 2)
    (root(checkpoints) / name(2) / "manifest.json").unlink()
    (root(checkpoints) / ".writing-other-process").write_text("9")
    (root(checkpoints) / "checkpoint-notes").write_text("")
    again = leader(root(checkpoints))
    newest = again.newest()
    assert newest is not None
    assert same(newest.snapshot, saved[1])
    again.save(saved[2], bookkeeping_at())
    names = sorted(place.name for place in root(again).iterdir())
    assert names == [name(1), name(2, term=2), "checkpoint-notes", "log", "version-0"]


def test_a_failed_save_leaves_nothing_behind(checkpoints: Checkpoints) -> None:
    saved = save_rounds(checkpoints, 1)
    with pytest.raises(TypeError, match="object is unsupported"):
        checkpoints.save(saved[1], bookkeeping_at(status={"not for JSON": object()}))
    assert sorted(p.name for p in root(checkpoints).iterdir()) == [name(1), "log", "version-0"]


# --- a deposed leader ------------------------------------------------------------------------------------------------
def pausing(store: Checkpoints, before_request: int, meanwhile: Callable[[], None]) -> None:
    """Run `meanwhile` before one of the store's requests, as if its process were frozen there."""
    requests = count()

    def call(method: Callable[..., Any], *arguments: Any) -> Any:
        if next(requests) == before_request:
            meanwhile()
        return method(*arguments)

    for method in ("create", "upload", "get", "list", "delete", "leftovers"):
        setattr(store.storage, method, partial(call, getattr(store.storage, method)))


def commit_and_save(store: Checkpoints, snapshot: Snapshot) -> None:
    store.save(snapshot, bookkeeping_at(log_position=store.log.append([b"update"])))


@pytest.mark.parametrize("saves", [0, 2])
def test_a_leader_deposed_at_any_point_of_a_save_harms_nothing_that_is_needed(tmp_path: Path, saves: int) -> None:
    snapshot, first = fresh().snapshot(), leader(tmp_path / "first")
    for _ in range(2):
        commit_and_save(first, snapshot)

    def was_deposed(before_request: int) -> bool:
        place, needed = tmp_path / str(before_request), dict[Path, bytes]()

        def take_over() -> None:
            new = leader(place)
            restored = new.newest()
            assert restored is not None
            for _ in range(saves):
                commit_and_save(new, snapshot)
            new.storage.put(f"{name(99, term=3)}/tensors.safetensors", b"in progress")
            (place / ".writing-successor").write_text("in progress")
            patterns = (".writing-*", "checkpoint-000003-*/*", f"checkpoint-*-{restored.number:06d}-*/*")
            needed.update({path: path.read_bytes() for pattern in patterns for path in place.glob(pattern)})

        shutil.copytree(root(first), place)
        old = leader(place)
        pausing(old, before_request, take_over)
        with suppress(Superseded):
            commit_and_save(old, snapshot)
        assert {path: path.read_bytes() for path in needed} == needed
        for _ in range(2):  # the newest checkpoint, then its fallback
            newest = reader(place).newest()
            assert newest is not None
            list(reader(place).log.read(newest.bookkeeping.log_position))
            max(place.glob("checkpoint-*/manifest.json")).unlink()
        return bool(needed)

    assert len(list(takewhile(was_deposed, count()))) > 10


def test_a_leader_deposed_while_seeding_cannot_replace_version_zero(tmp_path: Path) -> None:
    other = GlobalModel.from_version_zero(PLAN, settings(), vectors(seed=1), STATIC)

    def was_deposed(before_request: int) -> bool:
        place, served = tmp_path / str(before_request), list[str]()

        def take_over() -> None:
            new = leader(place)
            if (restored := new.restore(settings())) is None:
                new.write_version_zero(other)
            served.append((restored.state if restored else other).model_hash())

        old = leader(place)
        pausing(old, before_request, take_over)
        with suppress(Superseded):
            old.write_version_zero(fresh())
        stored = reader(place).restore(settings())
        assert stored is not None
        assert served in ([], [stored.state.model_hash()])
        return bool(served)

    assert len(list(takewhile(was_deposed, count()))) > 6


def test_the_log_is_kept_back_to_the_older_checkpoint(checkpoints: Checkpoints) -> None:
    for _ in range(3):
        checkpoints.log.append([b"update"])
        commit_and_save(checkpoints, fresh().snapshot())
    assert [int(key[4:]) for key in checkpoints.storage.list("log/")] == [1, 6, 7]
