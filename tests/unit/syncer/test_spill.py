"""State beyond the memory budget is kept in mapped files, with the same bits."""

from __future__ import annotations

import resource
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import Malformed, SettingError
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import LAST_DELTA, Delta, Seed, Update
from decoupled_diloco.common.process import limits
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.flat_vectors import bytes_of
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, Plan, TensorSpec
from decoupled_diloco.syncer.model import spill
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol.deltas import DeltaAssembler
from decoupled_diloco.syncer.protocol.seeding import VectorAssembly
from decoupled_diloco.syncer.storage.model_file import read_model, save_model
from learner_thread import STEP_SIZE, shorten_intervals, tiny_model
from states import advance, settings, vectors
from syncer_run import syncer_run
from torch import Tensor
from waiting import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

LENGTH = 2**16
TINY_GB = 1e-6


def plan_of(length: int, fragments: int = 3) -> Plan:
    specs = tuple(TensorSpec(name=f"{i}", shape=(length,), dtype="float32") for i in range(fragments))
    return balanced_plan(Layout(specs), fragments)


@pytest.fixture(autouse=True)
def own_budget(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Return to the default budget afterwards, and spill even if the temporary folder is on a tmpfs."""
    monkeypatch.setattr(spill, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr(limits, "OWN_MOUNTS", Path("/dev/null"))
    yield
    monkeypatch.undo()
    spill.configure(Path())


def spilled(folder: Path) -> set[int]:
    """Addresses of the unnamed files in `folder` that this process maps."""
    lines = Path("/proc/self/maps").read_text().splitlines()
    return {int(line.partition("-")[0], 16) for line in lines if str(folder) in line and line.endswith("(deleted)")}


def state_of(model: GlobalModel) -> list[Tensor]:
    return [*model.public, *model.residual, *(each for state in model.optimizer_state for each in state.values())]


def room_for(count: int) -> float:
    return (spill.RESERVED_BYTES + (spill.MERGE_VECTORS + count + 0.5) * 4 * LENGTH) / 1e9


@contextmanager
def failing_writes() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (4 * LENGTH - 1, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def test_only_the_excess_is_spilled_and_freed_tensors_return_their_memory_and_disk(tmp_path: Path) -> None:
    spill.configure(tmp_path, room_for(2))
    kept = [spill.keep(torch.ones(LENGTH)) for _ in range(4)]
    kept += [spill.keep_delta(torch.ones(LENGTH)) for _ in range(2)]
    assert [each.data_ptr() in spilled(tmp_path) for each in kept] == [False, False, True, True, False, True]
    assert not list(tmp_path.iterdir()), "a kill leaves nothing behind"
    views = list(map(bytes_of, kept))
    kept.clear()
    assert spill.keep(tensor := torch.ones(LENGTH)) is not tensor, "a view still holds the memory"
    views.clear()
    wait_for(lambda: not spilled(tmp_path), "the files are freed")
    assert spill.keep(tensor := torch.ones(LENGTH)) is tensor


@pytest.mark.parametrize("codec", ["int4", "f32"])
def test_a_spilled_model_has_the_same_bits(codec: str, tmp_path: Path) -> None:
    plan, run = plan_of(LENGTH + 1), settings(outer_momentum=0.9, codec_up=codec, codec_down=codec)
    in_memory = GlobalModel.from_version_zero(plan, run, vectors(plan), b"")
    save_model(in_memory, tmp_path / "init")
    advance(in_memory, 2)
    spill.configure(tmp_path, TINY_GB)
    on_disk = GlobalModel.from_version_zero(plan, run, *read_model(plan, tmp_path / "init"))
    assert {each.data_ptr() for each in on_disk.public} <= spilled(tmp_path)
    advance(on_disk, 2)
    assert {each.data_ptr() for each in state_of(on_disk)} <= spilled(tmp_path)
    assert list(map(digest, state_of(on_disk))) == list(map(digest, state_of(in_memory)))


def test_a_syncer_seeds_waits_for_a_full_disk_and_recovers_with_its_state_in_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten_intervals(monkeypatch)
    with syncer_run(tmp_path, checkpoint_every=0, outer_momentum=0.9) as run:
        run.stop()
        run.start(memory_gb=TINY_GB)
        learner = run.learner("a", model=tiny_model(shapes=dict.fromkeys("abc", (LENGTH,))), merges=0)
        learner.wait_joined()
        assert {each.data_ptr() for each in run.store.model.public} <= spilled(tmp_path)
        with failing_writes():
            learner.merges = 1
            assert str(tmp_path) in wait_for(lambda: run.core.health.spill_problem, "the merge waits for the disk")
            assert not any(run.versions)
        update = learner.wait_heard(Update)
        learner.kill()
        assert not spill.problem()
        p, ((*_, steps, _),) = update.fragment, update.contributors
        merged = run.store.model.public[p].clone()
        nesterov_step = (1 + 0.9) * steps * STEP_SIZE * run.settings.outer_lr
        assert torch.allclose(merged, torch.tensor(-nesterov_step), rtol=0.03)
        for end in (run.crash, run.stop):  # from the log, then from a checkpoint
            end()
            run.start(memory_gb=TINY_GB)
            model = run.store.model
            assert torch.equal(model.public[p], merged)
            assert {each.data_ptr() for each in (*model.public, *model.optimizer_state[p].values())} <= spilled(
                tmp_path
            )


def test_a_full_disk_delays_neither_a_stop_nor_a_delta(tmp_path: Path) -> None:
    spill.configure(tmp_path, TINY_GB, stopped=lambda: True)
    with failing_writes():
        tensor = torch.ones(LENGTH)
        assert spill.keep_delta(tensor) is tensor
        with pytest.raises(spill.SpillAborted, match=str(tmp_path)):
            spill.keep(tensor)


def test_seed_chunks_go_to_the_file_in_any_order_and_stay_missing_if_the_write_fails(tmp_path: Path) -> None:
    spill.configure(tmp_path, TINY_GB)
    vector = torch.randn(5 * LENGTH)
    first, second = (
        Seed(run="r", name="a", incarnation=1, term=1, fragment=0, digest="", **part)
        for part in split(bytes_of(vector))
    )
    assembly = VectorAssembly(vector.nbytes)
    assembly.add(second)
    with failing_writes(), pytest.raises(Malformed, match=str(tmp_path)):
        assembly.add(first)
    assert assembly.missing == {0}
    assert assembly.add(first)
    assert assembly.vector.data_ptr() in spilled(tmp_path)
    assert torch.equal(assembly.vector, vector)


@pytest.mark.parametrize("has_room", [False, True])
def test_merges_overlap_only_if_the_budget_has_room(tmp_path: Path, *, has_room: bool) -> None:
    spill.configure(tmp_path, room_for(spill.MERGE_VECTORS - (not has_room)))
    spill.keep(torch.ones(LENGTH))
    entered = threading.Event()
    with ThreadPoolExecutor(1) as pool, spill.merging():
        pool.submit(spill.merging()(entered.set))
        assert entered.wait(30 if has_room else 0.1) == has_room
    assert entered.is_set()


def test_the_budget_follows_the_container_and_a_tmpfs_is_not_a_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "cgroup").write_text("0::/\n")
    (tmp_path / "memory.max").write_text(f"{10**8}\n")
    monkeypatch.setattr(limits, "OWN_CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(limits, "CGROUP_MOUNT", tmp_path)
    assert [spill.budget_bytes(given) for given in (0, 0.05, 4)] == [0.75e8, 0.5e8, 1e8]
    plan, tmpfs = plan_of(10**6, 20), Path("/dev/shm/absent")  # noqa: S108 nothing is written
    spill.check_capacity(plan, 2, tmp_path, 0)
    with pytest.raises(SettingError, match=r"168\.0 MB.*/proc"):
        spill.check_capacity(plan, 2, Path("/proc"), 0)
    monkeypatch.setattr(limits, "OWN_MOUNTS", Path("/proc/self/mountinfo"))
    with pytest.raises(SettingError, match="tmpfs"):
        spill.check_capacity(plan, 2, tmpfs, 0)
    spill.configure(tmpfs, stopped=lambda: True)
    assert spill.keep(tensor := torch.ones(LENGTH)) is tensor


def test_incomplete_deltas_of_many_names_stay_within_the_budget(tmp_path: Path) -> None:
    def anonymous_bytes() -> int:
        return 1024 * int(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])

    spill.configure(tmp_path, 0.5)
    plan = plan_of(2**20, fragments=1)
    model = GlobalModel.from_version_zero(
        plan, settings(fragments=1, overlap=1, codec_up="f32"), [torch.zeros(2**20)], b""
    )
    assembler, names = DeltaAssembler(model), [f"key-{number}" for number in range(100)]
    values = torch.randn(2**20)
    parts = split(bytes_of(CODECS["f32"].encode_delta(torch.zeros(2**20), values)))
    header: dict[str, Any] = {"run": "tiny", "incarnation": 1, "term": 1, "round_id": 0, "fragment": 0, "codec": "f32"}
    header |= {"base_version": 0, "tokens_from": 0, "tokens_to": 1, "steps_from": 0, "steps_to": 1}
    before = anonymous_bytes()
    for number, name in enumerate(names):
        for part in parts[:-1]:
            assert assembler.take(Delta(name=name, attempt=number % 2, **header, **part), names) is None
    assert anonymous_bytes() - before < 80 * 10**6  # of 315 MB that were sent
    for number in (0, 99):  # one in memory, and one in a file
        complete = assembler.take(Delta(name=names[number], attempt=number % 2, **header, **parts[-1]), names)
        assert complete is not None
        assert torch.equal(complete.outer_gradient.float(), -values)


@pytest.mark.parametrize("attempt", [1, LAST_DELTA], ids=["answers", "last deltas"])
def test_a_learner_s_incomplete_delta_is_replaced_by_its_next_one(attempt: int) -> None:
    plan, values = plan_of(2**20), torch.ones(2**20)
    assembler = DeltaAssembler(GlobalModel.from_version_zero(plan, settings(codec_up="f32"), vectors(plan), b""))
    header: dict[str, Any] = {"run": "tiny", "name": "a", "incarnation": 1, "term": 1, "codec": "f32"}
    header |= {"base_version": 0, "tokens_from": 0, "tokens_to": 1, "steps_from": 0, "steps_to": 1}
    first = Delta(round_id=0, fragment=0, attempt=attempt, **header, **split(bytes_of(values))[0])
    second = replace(first, incarnation=2) if attempt == LAST_DELTA else replace(first, round_id=3)
    assembler.take(first, ["a"])
    assert 0 not in assembler.missing(first)
    assembler.take(second, ["a"])
    assert 0 not in assembler.missing(second)
    assert 0 in assembler.missing(first)
