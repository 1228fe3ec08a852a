"""Checkpoints on the syncer's disk. The files are the authority; all other state is rebuilt from them.

    DIRECTORY/lock                 held (flock) by the one syncer that serves this run
    DIRECTORY/epoch                the highest epoch used with this directory
    DIRECTORY/version-0/           layout, version 0 of every fragment, static tensors; written once
    DIRECTORY/checkpoint-N/        public, residual, optimizer state, versions and the loop's bookkeeping; the last two
    DIRECTORY/buffers-N/           static tensors as one learner's training had left them at the end
    DIRECTORY/damaged-N/           a checkpoint that was damaged, so that an older one was restored

Each folder is either complete or absent (`atomic_folder`).
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from ...common.config import RunSettings
from ...common.errors import DirectoryInUse, Malformed, SettingError
from ...common.files import WRITING, write_text
from ...common.run.folder import CHECKPOINT
from ...common.tensors.fragments import Layout, Provenance
from ...common.tensors.static_tensor_format import replaced
from ..model.global_model import GlobalModel, Snapshot
from ..protocol.admission import plan_for
from . import atomic_folder


class _OwnedDirectory:
    """A directory with a lock (flock on DIRECTORY/lock) and a persistent epoch number (DIRECTORY/epoch)."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._lock: int | None = None

    def lock(self) -> None:
        """Create the directory if needed, lock it until this process ends, and remove leftovers.

        SettingError, naming the directory, if another process holds the lock or the directory is not writable.
        """
        try:
            os.fsencode(self.directory).decode("utf-8")  # safetensors, with which the model is read, opens no other
        except UnicodeDecodeError as error:
            raise SettingError(f"the name of {self.directory} is not valid UTF-8; give another directory") from error
        lock, probe = self.directory / "lock", self.directory / (WRITING + "probe")
        try:
            self.directory.mkdir(parents=True, exist_ok=True)
            self._lock = os.open(lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.ftruncate(self._lock, 0)
            os.pwrite(self._lock, f"{os.getpid()}\n".encode(), 0)
            atomic_folder.clean(self.directory)
            write_text(probe, " " * 4096)
            probe.unlink()
        except BlockingIOError as error:
            self.unlock()
            owner = lock.read_bytes()[:20].decode("ascii", "replace").strip() or "?"
            raise DirectoryInUse(
                f"{self.directory} is in use by another syncer (process {owner}); "
                "stop that one, or choose another --run"
            ) from error
        except OSError as error:
            self.unlock()
            raise self._unwritable(error) from error

    def unlock(self) -> None:
        """Release the lock."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def epoch(self) -> int:
        """The highest epoch written here, 0 if none. SettingError if the file is unreadable."""
        path = self.directory / "epoch"
        try:
            return int(path.read_text("ascii"))
        except FileNotFoundError:
            return 0
        except (OSError, ValueError) as error:
            raise SettingError(f"{path} does not hold a number; write one above every epoch of this run") from error

    def write_epoch(self, epoch: int) -> None:
        """Make `epoch` durable before its first use.

        ValueError if it is not above the stored one, SettingError if it cannot be written.
        """
        if epoch <= self.epoch():
            raise ValueError(f"epoch {epoch} after epoch {self.epoch()}")
        try:
            self.check_owned()
            write_text(self.directory / "epoch", f"{epoch}\n")
        except OSError as error:
            raise self._unwritable(error) from error

    def check_owned(self) -> None:
        """OSError unless the directory at this path is still the one that was locked."""
        if self._lock is None:
            raise OSError(f"{self.directory} is not locked by this process")
        if not os.path.samestat(os.fstat(self._lock), (self.directory / "lock").stat()):
            raise OSError(f"{self.directory} was replaced by another directory while this syncer was running")

    def _unwritable(self, error: OSError) -> SettingError:
        return SettingError(
            f"cannot write into {self.directory}: {error.strerror or error}; give a directory with space"
        )


KEPT = 2
"""Checkpoints to keep: the newest, and the previous one in case the newest is damaged."""
VERSION_ZERO = "version-0"
DAMAGED, BUFFERS = "damaged-", "buffers-"


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A checkpoint as read from disk."""

    number: int
    snapshot: Snapshot
    bookkeeping: dict[str, Any]
    warnings: tuple[str, ...]
    """One sentence for each newer checkpoint that was skipped because it was damaged."""


@dataclass(frozen=True, kw_only=True)
class Restored:
    """A run restored from disk."""

    state: GlobalModel
    bookkeeping: dict[str, Any] | None = None
    """None: there is no checkpoint yet, the state is version 0."""
    warnings: tuple[str, ...] = ()


class Checkpoints(_OwnedDirectory):
    """The checkpoints of one run. Writing requires the lock, reading does not."""

    def write_version_zero(self, model: GlobalModel) -> None:
        """Make version 0 of a run durable.

        It is written only once: SettingError if a version 0 or a checkpoint exists, or nothing can be written.
        """
        if self.is_seeded():
            raise SettingError(
                f"{self.directory} already holds version 0 of a run and is never seeded again; "
                "resume that run, or start a new one in another directory"
            )
        plan = model.plan
        tensors = {f"public.{p}": vector for p, vector in enumerate(model.public)}
        if model.static:
            tensors["static"] = _raw(model.static)
        state = {"run": model.settings.run, "plan_digest": plan.digest, "layout": plan.layout.to_wire(), "P": plan.P}
        state["provenance"] = asdict(plan.layout.provenance)
        try:
            self.check_owned()
            atomic_folder.write_folder(self.directory / VERSION_ZERO, tensors, state)
        except OSError as error:
            raise self._unwritable(error) from error

    def is_seeded(self) -> bool:
        """Whether there is a version 0, or a checkpoint (which implies one)."""
        return (self.directory / VERSION_ZERO).exists() or bool(self._numbers(CHECKPOINT))

    # --- checkpoints -------------------------------------------------------------------------------------------------
    def save(self, snapshot: Snapshot, bookkeeping: Mapping[str, Any]) -> tuple[int, int]:
        """Write one checkpoint, durable when this returns, and remove all but the last KEPT; its number and size.

        OSError if that fails (disk full, directory gone): existing checkpoints are untouched.
        """
        self.check_owned()
        number = 1 + max(self._numbers(CHECKPOINT) + self._numbers(DAMAGED), default=0)
        fragments = zip(snapshot.public, snapshot.residual, snapshot.optimizer_state, strict=True)
        tensors = {  # dict() refuses a state tensor that has the name of another one
            f"{name}.{p}": tensor
            for p, (public, residual, state) in enumerate(fragments)
            for name, tensor in dict(public=public, residual=residual, **state).items()
        }
        state = {
            "run": snapshot.run,
            "plan_digest": snapshot.plan_digest,
            "versions": list(snapshot.versions),
            "bookkeeping": dict(bookkeeping),
        }
        size = atomic_folder.write_folder(self._path(CHECKPOINT, number), tensors, state)
        for old in self._numbers(CHECKPOINT)[:-KEPT]:
            atomic_folder.remove_folder(self._path(CHECKPOINT, old))
        return number, size

    def newest(self) -> Checkpoint | None:
        """The newest complete checkpoint, None if there is none yet.

        A damaged one is skipped with a warning and, if this process holds the lock, renamed to damaged-N. SettingError
        if all of them are damaged: going back to version 0 would silently lose the run.
        """
        while numbers := self._numbers(CHECKPOINT):
            damaged: dict[int, Malformed] = {}
            for number in reversed(numbers):
                try:
                    return self._read(number, damaged)
                except Malformed as error:
                    damaged[number] = error
            if numbers == self._numbers(CHECKPOINT):
                raise SettingError(
                    f"every checkpoint in {self.directory} is damaged ({damaged[numbers[-1]]}); "
                    f"restore one from a copy, or remove the folders {CHECKPOINT}* to start again from version 0"
                )
            # Another process writes here and has removed the listed checkpoints: list again.
        return None

    def _read(self, number: int, damaged: Mapping[int, Malformed]) -> Checkpoint:
        path = self._path(CHECKPOINT, number)
        tensors, state = atomic_folder.read_folder(path)
        try:
            fragments: list[dict[str, Tensor]] = [{} for _ in state["versions"]]
            for name, tensor in tensors.items():
                kind, _, p = name.rpartition(".")
                fragments[int(p)][kind] = tensor
            snapshot = Snapshot(
                run=state["run"],
                plan_digest=state["plan_digest"],
                versions=tuple(state["versions"]),
                public=tuple(tensors.pop("public") for tensors in fragments),
                residual=tuple(tensors.pop("residual") for tensors in fragments),
                optimizer_state=tuple(fragments),
            )
            bookkeeping = state["bookkeeping"]
        except (KeyError, IndexError, TypeError) as error:
            raise Malformed("damaged", f"{path} lacks {error}") from error
        if self._lock is not None:
            for bad in damaged:
                self._path(CHECKPOINT, bad).rename(self._path(DAMAGED, bad))
        warnings = tuple(f"{error}; checkpoint {number} is used instead" for error in damaged.values())
        return Checkpoint(number=number, snapshot=snapshot, bookkeeping=bookkeeping, warnings=warnings)

    def restore(self, settings: RunSettings) -> Restored | None:
        """The newest state of this run, None if it was never seeded.

        SettingError if version 0 is damaged, or missing although there are checkpoints; if every checkpoint is damaged;
        if they belong to another run or plan than `settings` describe; or if they have a different format.
        """
        if not self.is_seeded():
            return None
        newest = self.newest()
        try:
            tensors, state = atomic_folder.read_folder(
                self.directory / VERSION_ZERO, lambda name: newest is None or name == "static"
            )
            vectors = [tensors[f"public.{p}"] for p in range(state["P"])] if newest is None else []
            layout, run, plan_digest = Layout.from_wire(state["layout"]), state["run"], state["plan_digest"]
            layout = replace(layout, provenance=Provenance(**state.get("provenance", {})))
        except (Malformed, KeyError) as error:
            raise SettingError(
                f"version 0 in {self.directory} is damaged ({error}); restore it from a copy, "
                "or start a new run in another directory"
            ) from error
        static = tensors["static"].numpy().tobytes() if "static" in tensors else b""
        plan = plan_for(layout, settings)
        if (run, plan_digest) != (settings.run, plan.digest):
            raise SettingError(
                f"{self.directory} holds run {run!r} with {state['P']} fragments, but "
                f"the settings say run {settings.run!r} with {plan.P} fragments (or another model); "
                "resume with the run's own settings, or give another directory"
            )
        if newest is None:
            return Restored(state=GlobalModel.from_version_zero(plan, settings, vectors, static))
        model = GlobalModel(plan, settings, newest.snapshot, static)
        warnings = newest.warnings + self._restore_buffers(model)
        return Restored(state=model, bookkeeping=newest.bookkeeping, warnings=warnings)

    # --- buffers -----------------------------------------------------------------------------------------------------
    def write_buffers(self, layout: Layout, learner: str, moved: Mapping[int, bytes | memoryview]) -> None:
        """Make durable the static tensors that a learner's training changed, by index into the layout's; OSError."""
        self.check_owned()
        number = 1 + max(self._numbers(BUFFERS), default=0)
        tensors = {layout.static[index].name: _raw(values) for index, values in moved.items() if len(values)}
        state = {"learner": learner, "layout": layout.fingerprint}
        atomic_folder.write_folder(self._path(BUFFERS, number), tensors, state)
        for old in self._numbers(BUFFERS)[:-1]:
            atomic_folder.remove_folder(self._path(BUFFERS, old))

    def _restore_buffers(self, model: GlobalModel) -> tuple[str, ...]:
        """Put the newest stored static tensors into `model`; returns a warning if they cannot be used."""
        layout, numbers = model.plan.layout, self._numbers(BUFFERS)
        if not numbers:
            return ()
        try:
            tensors, rows = atomic_folder.read_folder(self._path(BUFFERS, numbers[-1]))
            indices = {spec.name: index for index, spec in enumerate(layout.static)}
            moved = {indices[name]: tensor.numpy().tobytes() for name, tensor in tensors.items()}
            if rows["layout"] != layout.fingerprint or any(len(v) != layout.static[i].bytes for i, v in moved.items()):
                raise Malformed("damaged", "they belong to another model")
            model.replace_static(str(rows["learner"]), moved, replaced(layout, model.static, moved))
        except (Malformed, KeyError) as error:
            return (f"the final buffers cannot be used ({error}); those of version 0 are used instead",)
        return ()

    # --- helpers -----------------------------------------------------------------------------------------------------
    def _path(self, kind: str, number: int) -> Path:
        return self.directory / f"{kind}{number:012d}"

    def _numbers(self, kind: str) -> list[int]:
        """Numbers of the folders of a kind, ascending."""
        if not self.directory.is_dir():
            return []
        names = [path.name.removeprefix(kind) for path in self.directory.iterdir() if path.name.startswith(kind)]
        return sorted(int(name) for name in names if name.isdecimal())


def _raw(values: bytes | memoryview) -> Tensor:
    return torch.frombuffer(bytearray(values), dtype=torch.uint8)
