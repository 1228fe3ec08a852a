"""A large model's temporary copy is kept in a file if a disk has room, and is exact wherever it is kept."""

from __future__ import annotations

import resource
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.process import limits
from decoupled_diloco.learner.model import temporary_copy
from decoupled_diloco.learner.model.temporary_copy import temporary_copies
from lone_session import Lone, train
from torch import Tensor, nn
from waiting import wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.fixture(autouse=True)
def own_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Put copies of 1 kB or more into the test's folder, even if that is on a tmpfs."""
    monkeypatch.setattr(temporary_copy, "MIN_FILE_BYTES", 1000)
    monkeypatch.setattr(limits, "OWN_MOUNTS", Path("/dev/null"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.delenv("TMPDIR", raising=False)
    monkeypatch.chdir(tmp_path)


def maps_a_file_in(folder: Path) -> bool:
    return f"{folder}/" in Path("/proc/self/maps").read_text()


def assert_equal(copies: list[Tensor], tensors: list[Tensor]) -> None:
    torch.testing.assert_close(copies, tensors, rtol=0, atol=0)


def test_copies_in_a_file_are_exact_and_can_be_saved(tmp_path: Path) -> None:
    tensors = [
        torch.rand(3) > 0.5,
        torch.randn(20, 30).T,
        torch.randn(1, 4)[:, 1],
        torch.empty(0, 2),
        torch.tensor(7),
        torch.randn(5).bfloat16(),
    ]
    sparse = torch.eye(3).to_sparse()
    sparse_copy, *copies = temporary_copies([sparse, *tensors])
    assert maps_a_file_in(tmp_path)
    assert list(tmp_path.iterdir()) == []
    torch.save(copies, tmp_path / "saved")
    assert_equal([sparse_copy, *torch.load(tmp_path / "saved")], [sparse, *tensors])


def test_a_small_copy_stays_in_memory(tmp_path: Path) -> None:
    copies = temporary_copies([torch.ones(10)])
    assert not maps_a_file_in(tmp_path)
    assert_equal(copies, [torch.ones(10)])


def test_a_copy_leaves_room_on_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(temporary_copy, "RESERVED_COPIES", 10**15)
    copies = temporary_copies([torch.ones(1000)])
    assert not maps_a_file_in(tmp_path)
    assert_equal(copies, [torch.ones(1000)])


def test_a_copy_gives_way_when_other_ranks_take_the_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tensors = [torch.randn(1000) for _ in range(10)]
    usage = shutil.disk_usage(tmp_path)
    free_bytes = iter(range(200_000, 0, -12_000))  # room for five copies at first, while three ranks write
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=next(free_bytes)))
    copies = temporary_copies(tensors)
    assert not maps_a_file_in(tmp_path)
    assert_equal(copies, tensors)


@pytest.mark.parametrize(("ranks", "fits"), [(1, True), (8, False)])
def test_the_reserve_covers_all_ranks(ranks: int, fits: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=10 * 4000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(ranks))
    copies = temporary_copies([torch.ones(1000)])
    assert maps_a_file_in(tmp_path) == fits
    assert_equal(copies, [torch.ones(1000)])


def test_a_disk_that_fills_up_during_the_write_leaves_the_copy_in_memory(tmp_path: Path) -> None:
    tensors = [torch.randn(10**6), torch.randn(10**6)]
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (6 * 10**6, before[1]))
    try:
        copies = temporary_copies(tensors)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert not maps_a_file_in(tmp_path)
    assert_equal(copies, tensors)


@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_volume_replaces_a_tmpfs_unless_tmpdir_names_it(
    is_chosen: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "OWN_MOUNTS", Path("/proc/self/mountinfo"))
    tmpfs = Path("/dev/shm")  # noqa: S108
    if limits.is_memory_backed(tmp_path) or not limits.is_memory_backed(tmpfs):
        pytest.skip("needs a disk and a tmpfs")
    volume = tmp_path / "results"
    volume.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmpfs))
    monkeypatch.setenv("DILOCO_DIRECTORY", str(volume / "run"))
    if is_chosen:
        monkeypatch.setenv("TMPDIR", str(tmpfs))
    copies = temporary_copies([torch.ones(1000)])
    assert maps_a_file_in(volume) == maps_a_file_in(tmp_path) == (not is_chosen)
    assert_equal(copies, [torch.ones(1000)])


def test_global_weights_restores_the_local_weights_from_a_file_and_frees_it(tmp_path: Path) -> None:
    model = nn.Linear(32, 32)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    lone = Lone(model, optimizer)
    train(model, optimizer)
    local = [parameter.detach().clone() for parameter in model.parameters()]
    lone.show_global_weights()
    with lone.session.global_weights():
        assert maps_a_file_in(tmp_path)
        assert not torch.equal(model.weight, local[0])
    assert_equal(list(model.parameters()), local)
    wait_for(lambda: not maps_a_file_in(tmp_path), "the file is freed")
