"""Checkpoint writer: the latest snapshot wins, and no failure stops the training."""

from __future__ import annotations

import shutil
import subprocess
import threading
import time
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from child import output_of
from decoupled_diloco.common.run.folder import saved_at
from decoupled_diloco.syncer.model.global_model import GlobalModel, Snapshot
from decoupled_diloco.syncer.protocol.bookkeeping import Bookkeeping
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from decoupled_diloco.syncer.storage.writer import CheckpointWriter
from records import bookkeeping_at
from states import advance, fresh, leader, reader, root, seeded, settings
from waiting import wait_for

NEVER_SECONDS = 3600.0
SOON_SECONDS = 0.01


@pytest.fixture
def checkpoints(tmp_path: Path) -> Iterator[Checkpoints]:
    with seeded(tmp_path / "global") as store:
        yield store


class Gate(Checkpoints):
    """A disk whose writes wait until they are let through, and fail while `broken`."""

    def __init__(self, directory: Path) -> None:
        super().__init__(open_storage(directory))
        self.entered = threading.Semaphore(0)
        self.open = threading.Semaphore(0)
        self.broken = False

    def save(self, snapshot: Snapshot, bookkeeping: Bookkeeping) -> tuple[int, int]:
        self.entered.release()
        assert self.open.acquire(timeout=60)
        if self.broken:
            raise OSError("No space left on device")
        return super().save(snapshot, bookkeeping)


@pytest.fixture
def gate(checkpoints: Checkpoints) -> Iterator[Gate]:
    gate = Gate(root(checkpoints))
    gate.log.take_over()
    yield gate
    gate.open.release(1000)


def test_the_latest_snapshot_wins_and_is_what_it_was_when_given(gate: Gate) -> None:
    writer = CheckpointWriter(gate)
    state, ledger = fresh(outer_momentum=0.9), {"tokens": 0}
    hashes = []
    for t in range(5):
        advance(state, seed=t)
        ledger["tokens"] = t
        hashes.append(state.model_hash())
        writer.submit(state.snapshot(), bookkeeping_at(status=ledger), t=t)
        if t == 0:
            assert gate.entered.acquire(timeout=60)  # the first is being written while the others come
    advance(state, rounds=2)
    ledger["tokens"] = -1
    gate.open.release(2)
    assert writer.close(60)
    assert [(e.kind, e.fields["step"], e.fields["number"]) for e in writer.events()] == [
        ("checkpoint", 0, 1),
        ("checkpoint", 4, 2),
    ]
    assert (writer.saved, writer.failures, writer.healthy) == (2, 0, True)
    restored = gate.restore(settings(outer_momentum=0.9))
    assert restored is not None
    assert restored.state.model_hash() == hashes[4]
    assert restored.bookkeeping == bookkeeping_at(status={"tokens": 4})
    assert writer.events() == []


def test_a_write_that_fails_after_close_was_called_is_retried(gate: Gate) -> None:
    writer = CheckpointWriter(gate, retry_seconds=NEVER_SECONDS)
    gate.broken = True
    writer.submit(fresh().snapshot(), bookkeeping_at())
    assert gate.entered.acquire(timeout=60)
    assert not writer.close(0)
    gate.open.release()
    wait_for(lambda: writer.failures == 1, "the failure")
    gate.broken = False
    gate.open.release()
    assert writer.close(60)


def test_a_snapshot_that_was_written_is_let_go(checkpoints: Checkpoints) -> None:
    writer = CheckpointWriter(checkpoints)
    state = fresh()
    writer.submit(state.snapshot(), bookkeeping_at())
    old = [weakref.ref(tensor) for tensor in (*state.public, *state.residual)]
    wait_for(lambda: writer.saved == 1, "the checkpoint")
    advance(state)
    wait_for(lambda: not any(ref() is not None for ref in old), "the old tensors to be freed")
    assert writer.close(60)


def test_a_failed_write_is_reported_and_tried_again_until_it_succeeds(gate: Gate) -> None:
    began = time.time()
    writer = CheckpointWriter(gate, retry_seconds=0.1)
    gate.broken = True
    writer.submit(fresh().snapshot(), bookkeeping_at(), t=3)
    gate.open.release(2)
    wait_for(lambda: writer.failures == 2, "two failures")
    assert not writer.healthy
    assert "No space left" in writer.last_error
    gate.broken = False
    gate.open.release()
    assert writer.saved_at is None
    wait_for(lambda: writer.saved == 1, "the third try to succeed")
    assert writer.close(60)
    failed, recovered, written = writer.events()
    assert (failed.kind, failed.fields["step"], failed.is_warning) == ("checkpoint_failed", 3, True), "said once"
    assert "No space left" in failed.fields["error"]
    assert (recovered.kind, recovered.fields["step"], recovered.fields["failed"]) == ("checkpoint_recovered", 3, 2)
    assert 0 < recovered.fields["seconds"] <= time.time() - began + 0.1, "since the trouble began"
    assert (written.kind, written.fields["step"], written.fields["number"]) == ("checkpoint", 3, 1)
    assert writer.saved_at is not None
    assert writer.saved_at >= began


def test_when_the_newest_checkpoint_was_written_is_known_after_a_restart(checkpoints: Checkpoints) -> None:
    began = time.time()
    writer = CheckpointWriter(checkpoints)
    writer.submit(fresh().snapshot(), bookkeeping_at())
    assert writer.close(60)
    restarted = leader(root(checkpoints))
    restarted.restore(settings())
    again = CheckpointWriter(restarted)
    assert again.saved_at == pytest.approx(writer.saved_at, abs=60)
    assert again.saved_at is not None
    assert again.saved_at >= began - 1
    assert again.close(60)
    assert saved_at(root(checkpoints).parent / "global") == pytest.approx(again.saved_at, abs=60)


def test_closing_tries_once_more_and_tells_whether_the_last_snapshot_is_safe(gate: Gate) -> None:
    gate.open.release(1000)
    for broken_at_close in (True, False):
        writer = CheckpointWriter(gate, retry_seconds=NEVER_SECONDS)
        gate.broken = True
        writer.submit(fresh().snapshot(), bookkeeping_at())
        wait_for(lambda writer=writer: writer.failures == 1, "the first failure")  # type: ignore[misc]
        gate.broken = broken_at_close
        assert writer.close(60) is not broken_at_close
        assert writer.failures == 1 + broken_at_close


def test_a_new_snapshot_does_not_wait_for_the_retry_of_an_old_one(gate: Gate) -> None:
    gate.open.release(1000)
    gate.broken = True
    writer = CheckpointWriter(gate, retry_seconds=NEVER_SECONDS)
    writer.submit(fresh().snapshot(), bookkeeping_at(), t=1)
    wait_for(lambda: writer.failures == 1, "the first failure")
    gate.broken = False
    writer.submit(fresh().snapshot(), bookkeeping_at(), t=2)
    wait_for(lambda: writer.saved == 1, "the newer snapshot to be saved")
    assert writer.close(60)
    assert [(e.kind, e.fields["step"]) for e in writer.events()] == [
        ("checkpoint_failed", 1),
        ("checkpoint_recovered", 2),
        ("checkpoint", 2),
    ]


def test_a_writer_is_settled_once_the_latest_snapshot_is_durable_or_was_tried_in_vain(gate: Gate) -> None:
    writer = CheckpointWriter(gate, retry_seconds=NEVER_SECONDS)
    assert writer.settled
    state = fresh()
    for broken in (False, True):
        gate.broken = broken
        writer.submit(state.snapshot(), bookkeeping_at())
        assert gate.entered.acquire(timeout=30)
        writer.submit(state.snapshot(), bookkeeping_at())
        gate.open.release()
        assert gate.entered.acquire(timeout=30)
        assert not writer.settled, "an older snapshot does not count"
        gate.open.release()
        wait_for(lambda: writer.settled, "the latest was tried")
        assert writer.healthy is not broken
    gate.open.release(10)
    writer.close(30)


def test_closing_does_not_wait_forever_for_a_disk_that_hangs(gate: Gate) -> None:
    writer = CheckpointWriter(gate)
    writer.submit(fresh().snapshot(), bookkeeping_at())
    assert gate.entered.acquire(timeout=60)
    assert writer.close(SOON_SECONDS) is False


def test_a_writer_without_work_closes_well(checkpoints: Checkpoints) -> None:
    assert CheckpointWriter(checkpoints).close(60)


@pytest.mark.parametrize("loss", ["removed", "replaced"])
def test_training_continues_when_the_directory_is_gone(checkpoints: Checkpoints, loss: str) -> None:
    shutil.rmtree(root(checkpoints))
    if loss == "replaced":
        root(checkpoints).mkdir()
    writer = CheckpointWriter(checkpoints, retry_seconds=NEVER_SECONDS)
    state: GlobalModel = fresh()
    for failures in (1, 2):
        advance(state)
        writer.submit(state.snapshot(), bookkeeping_at())
        wait_for(lambda failures=failures: writer.failures == failures, "a counted failure")  # type: ignore[misc]
    assert not writer.close(60)
    assert reader(root(checkpoints)).newest() is None


FULL_DISK = """
from states import *
from pathlib import Path
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from decoupled_diloco.syncer.storage.writer import CheckpointWriter
from records import bookkeeping_at
from waiting import wait_for
store = leader(Path(PLACE) / "global")
fill()
try: store.write_version_zero(fresh())
except SettingError as wrong: print(wrong)
empty()
assert not store.is_seeded()
store.write_version_zero(fresh())
writer = CheckpointWriter(store, retry_seconds=0.05)
state = fresh()
advance(state); first = state.model_hash()
writer.submit(state.snapshot(), bookkeeping_at(1))
wait_for(lambda: writer.saved == 1, "the first checkpoint")
fill()
advance(state)
writer.submit(state.snapshot(), bookkeeping_at(2))
wait_for(lambda: writer.failures >= 2, "two failures")
restored = store.restore(settings())
assert restored.state.model_hash() == first and restored.bookkeeping == bookkeeping_at(1) and not restored.warnings
print(writer.last_error)
empty()
wait_for(lambda: writer.saved == 2, "the second checkpoint")
assert store.restore(settings()).state.model_hash() == state.model_hash()
assert writer.close(60)
print("done")
"""


MOUNTED = """
def fill():
    with open(PLACE + "/ballast", "wb", buffering=0) as file:
        try:
            while True: file.write(bytes(4096))
        except OSError: pass
def empty(): os.unlink(PLACE + "/ballast")
"""
"""On a file system of 512 KiB."""
LIMITED = """
import resource
def fill(): resource.setrlimit(resource.RLIMIT_FSIZE, (10_000, resource.RLIM_INFINITY))
def empty(): resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
"""
"""With a limit on the size of files."""


def check_full_disk(place: Path, how: str, around: Sequence[str], reason: str) -> None:
    out = output_of(f"PLACE = {str(place)!r}", how, FULL_DISK, around=around).splitlines()
    assert f"{place}/global" in out[0]
    assert reason in out[1]
    assert out[2] == "done"


def test_files_that_cannot_grow_are_found_at_start_and_later_only_reported(tmp_path: Path) -> None:
    check_full_disk(tmp_path, LIMITED, [], "File too large")


@pytest.mark.tools
def test_a_full_disk_is_found_at_start_and_later_only_reported(tmp_path: Path) -> None:
    alone = ["unshare", "--map-root-user", "--mount", "sh", "-c"]
    mount = f"mount -t tmpfs -o size=512k tmpfs '{tmp_path}'"
    if not (shutil.which("unshare") and subprocess.run([*alone, mount], check=False).returncode == 0):
        pytest.skip("this user may not mount a file system of its own")
    check_full_disk(tmp_path, MOUNTED, [*alone, f'{mount} && exec "$0" "$@"'], "No space left on device")
