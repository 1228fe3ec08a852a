"""A run's version 0, checkpoints and results on its `Storage`.

    version-0/             layout, version 0 of every fragment, static tensors; written once
    checkpoint-T-N-L/      public, residual, optimizer state, versions and the loop's bookkeeping; see retention.py
    best.json              which checkpoint and log entries give the best evaluated model; see catalog.py
    results-T-N-L/         model.safetensors and summary.json of a finished run, with --storage only

T is the writer's term, N a sequence number, and L the last log entry that the folder covers. A leader can be deposed
at any moment without noticing. It still cannot harm its successor: it writes only under its own term, and deletes only
what it had found obsolete before it last confirmed its leadership.
"""

from __future__ import annotations

import errno
import shutil
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from ...common import units
from ...common.config import RunSettings
from ...common.errors import LOST_STORAGE_ADVICE, DilocoError, Malformed, SettingError
from ...common.log import get_logger
from ...common.run.evaluation import Evaluation
from ...common.run.folder import CHECKPOINT, MANIFEST, TENSORS, VERSION_ZERO
from ...common.tensors.fragmentation import balanced_plan
from ..model.global_model import GlobalModel, Snapshot
from ..protocol.admission import plan_for
from ..protocol.bookkeeping import Bookkeeping
from .atomic_folder import read_folder, remove_folder, write_folder
from .backend import CHUNK_BYTES, FolderStorage, Storage, patiently, reported
from .catalog import (
    CheckpointState,
    FolderName,
    KeptModel,
    VersionZeroState,
    describe_checkpoint,
    list_folders,
    list_steps,
    locate,
    read_best,
    read_checkpoint,
    write_best,
    write_late_evaluation,
)
from .log import Log
from .retention import evaluation_window, thin
from .stall import with_progress

RESULTS = "results-"
STATIC = "static.safetensors"
"""The file with the static tensors. It is separate, so that restoring a checkpoint need not read all of version 0."""
MAX_DISK_SHARE = 0.25
"""Older checkpoints take at most this share of a folder's file system, whatever the budget."""


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A checkpoint as read from storage."""

    number: int
    snapshot: Snapshot
    bookkeeping: Bookkeeping
    warnings: tuple[str, ...]
    """One warning per newer checkpoint that was skipped as damaged."""


@dataclass(frozen=True, kw_only=True)
class Restored:
    """A run restored from storage."""

    state: GlobalModel
    bookkeeping: Bookkeeping | None = None
    """The checkpoint's non-tensor state, such as rounds and ledger; None if the model was restored from version 0."""
    warnings: tuple[str, ...] = ()


class Checkpoints:
    """The checkpoints of one run. Writing requires `log.take_over()`, and raises Superseded after another takeover.

    Attributes:
        saved_at: Unix time of the last checkpoint that was read or written; None if there is none.
    """

    def __init__(self, storage: Storage, keep_bytes: float = 0.0, *, keeps_periodic: bool = False) -> None:
        """Manage the checkpoints in `storage`. `keep_bytes` is the budget for all but the last two and the best."""
        self.storage = storage
        self.log = Log(storage)
        self._keep_bytes = keep_bytes
        self._keeps_periodic = keeps_periodic
        self._described: dict[FolderName, KeptModel | None] = {}
        self._unwritten_best: KeptModel | None = None
        """A new best model that has not been written to best.json yet, or None."""
        self._evaluation: Evaluation | None = None
        """The evaluation of the newest model that has one, which is stored with each checkpoint; None before any."""
        self.saved_at: float | None = None
        self._intact: FolderName | None = None
        """The last checkpoint that was read or written. A newer one in the storage may be damaged."""
        self._damaged: dict[FolderName, str] = {}
        """The checkpoints that `newest` skipped, with the reasons."""
        self._numbers: dict[str, int] = {}
        self._has_cleaned = False

    def write_version_zero(self, model: GlobalModel, copy_to: Storage | None = None) -> None:
        """Make version 0 of a run durable, once. Raises a DilocoError if the run has one, or the storage fails."""
        files = {
            TENSORS: {f"public.{p}": vector for p, vector in enumerate(model.public)},
            STATIC: {"static": _raw(model.static)} if model.static else {},
        }
        state = VersionZeroState.of(model.settings.run, model.plan)
        seeded = f"{self.storage} already holds version 0 of a run and is never seeded again; restart to resume it"
        with reported(self.storage):
            patiently(self._remove_leftovers)
            try:
                if patiently(self.is_seeded):  # a predecessor's write can arrive after the takeover
                    raise DilocoError(seeded)
                patiently(lambda: write_folder(self.storage, VERSION_ZERO, files, state, f"term-{self.log.term}."))
            except FileExistsError:
                raise DilocoError(seeded) from None
            finally:
                with suppress(OSError):
                    self.log.check()
        if copy_to is not None:
            with reported(copy_to):
                remove_folder(copy_to, VERSION_ZERO)
                write_folder(copy_to, VERSION_ZERO, files, state)

    def is_seeded(self) -> bool:
        """Whether the storage holds a model: the initial one (version 0), or a checkpoint."""
        return bool(self.storage.list(f"{VERSION_ZERO}/{MANIFEST}") or self.storage.list(CHECKPOINT))

    # --- checkpoints -------------------------------------------------------------------------------------------------
    def save(self, snapshot: Snapshot, bookkeeping: Bookkeeping) -> tuple[int, int]:
        """Write one checkpoint durably, and return its number and size.

        The previous checkpoint and the log since then are kept, in case this one gets damaged; older ones are thinned.
        After an OSError, existing checkpoints are untouched.
        """
        fragments = zip(snapshot.public, snapshot.residual, snapshot.optimizer_state, strict=True)
        tensors = {  # dict() refuses a state tensor that has the name of another one
            f"{name}.{p}": tensor
            for p, (public, residual, state) in enumerate(fragments)
            for name, tensor in dict(public=public, residual=residual, **state).items()
        }
        record = CheckpointState(
            run=snapshot.run,
            plan_digest=snapshot.plan_digest,
            versions=snapshot.versions,
            bookkeeping=bookkeeping,
            saved_at=time.time(),
            tensor_bytes=sum(tensor.nbytes for tensor in tensors.values()),
            evaluation=self._evaluation,
        )
        name, older, size = self._write(CHECKPOINT, bookkeeping.log_position, tensors, record)
        kept = self._intact or max(set(older) - set(self._damaged), default=None)
        self._intact = name
        self.saved_at = time.time()
        self._described[name] = describe_checkpoint(name, record)
        with _pruning():
            self._thin([*older, name], previous=kept)
        return name.number, size

    def _thin(self, names: list[FolderName], previous: FolderName | None) -> None:
        """Delete the checkpoints and log entries that are no longer needed. The last of `names` is the new one."""
        self._write_best()
        best = read_best(self.storage)
        required = {name for name in (names[-1], previous, best.checkpoint if best else None) if name}
        kept = thin(self._intact_models(names), required, self._budget_bytes(), keeps_periodic=self._keeps_periodic)
        log_from = previous.position if previous else 0
        if best is not None or self._evaluation is not None:
            log_from = min(log_from, evaluation_window(kept))
        obsolete = set(names) - required - {model.checkpoint for model in kept}
        self._delete(sorted(obsolete))
        if log_from:
            self.log.truncate(log_from, keep=best.log_entries if best else range(0))

    def _intact_models(self, names: list[FolderName]) -> list[KeptModel]:
        known = self._described
        self._described = {
            name: known[name] if name in known else read_checkpoint(self.storage, name) for name in names
        }
        return [model for name, model in self._described.items() if model and name not in self._damaged]

    def describe_small_budget(self, model: GlobalModel) -> str:
        """Return a warning if no older checkpoint of `model` fits into the budget; otherwise ''."""
        needed = (12 if model.settings.outer_momentum else 8) * model.plan.parameters
        with suppress(OSError):  # a failing storage has warnings of its own
            if (budget := self._budget_bytes()) < needed:
                remedy = "raise --keep-gb" if budget == self._keep_bytes else "use a larger disk"
                return (
                    f"a checkpoint takes {units.size(needed)}, but older ones may take {units.size(budget)}, so only "
                    f"the last two and the best are kept; to be able to go back after a loss spike, {remedy}"
                )
        return ""

    def _budget_bytes(self) -> float:
        if isinstance(self.storage, FolderStorage):
            return min(self._keep_bytes, MAX_DISK_SHARE * shutil.disk_usage(self.storage.root).total)
        return self._keep_bytes

    def record_evaluation(self, evaluation: Evaluation, log_position: int) -> bool:
        """Keep the evaluated model if its loss is the lowest so far. It must be in the log up to `log_position`.

        Returns:
            False if it should be kept, but its log entries have been deleted already.

        Raises:
            OSError: The storage failed. Nothing more is deleted until a later call has stored the best model.
        """
        best = self._unwritten_best or read_best(self.storage)
        lowest = best.evaluation if best else None
        if lowest and not evaluation.is_comparable(lowest):
            return True
        if self._evaluation is None or sum(evaluation.versions) >= sum(self._evaluation.versions):
            self._evaluation = evaluation  # learners repeat older ones after a restart
        is_kept = True
        if lowest is None or evaluation.loss < lowest.loss:
            is_kept = self._keep_as_best(evaluation, log_position)
        self._add_to_checkpoint(evaluation)
        return is_kept

    def _keep_as_best(self, evaluation: Evaluation, log_position: int) -> bool:
        models = self._intact_models(list_folders(self.storage, CHECKPOINT)[0])
        model = locate(evaluation, models, self.log, log_position)
        if model is None:
            return False
        self._unwritten_best = model
        self._write_best()
        return True

    def _add_to_checkpoint(self, evaluation: Evaluation) -> None:
        """Store `evaluation` with the newest checkpoint, if that holds the evaluated model."""
        if self._intact is None:
            return
        newest = self._described.get(self._intact) or read_checkpoint(self.storage, self._intact)
        if newest is not None and newest.versions == evaluation.versions:
            self.log.check()
            write_late_evaluation(self.storage, self._intact, evaluation)

    def _write_best(self) -> None:
        if self._unwritten_best is not None:
            self.log.check()
            write_best(self.storage, self._unwritten_best)
            self._unwritten_best = None

    def newest(self) -> Checkpoint | None:
        """Read the newest intact checkpoint. Return None if recovery must start from version 0.

        Raises SettingError if the log reaches back neither to an intact checkpoint nor to version 0.
        """
        while names := list_folders(self.storage, CHECKPOINT)[0]:
            self._damaged = {}
            for name in reversed(names):
                if not self.log.is_complete(names[-1].position, after=name.position) and name not in names[-2:]:
                    break  # an older checkpoint, whose log is gone
                try:
                    return self._read(name, self._damaged.values())
                except Malformed as error:
                    self._damaged[name] = str(error)  # the error's traceback would hold the tensors
            if names == list_folders(self.storage, CHECKPOINT)[0]:
                if names[-1].position and self.log.is_complete(names[-1].position):
                    return None
                older = self._intact_models(names)
                way_back = f"; or start a new run with --init RUN@STEP, where {list_steps(older)}" if older else ""
                raise SettingError(
                    f"every {'recent ' if older else ''}checkpoint in {self.storage} is damaged "
                    f"({self._damaged[names[-1]]}); restore one from a copy, or {LOST_STORAGE_ADVICE}{way_back}"
                )
            # Another process writes here and has removed the listed checkpoints: list again.
        return None

    def _read(self, folder: FolderName, damaged: Iterable[str]) -> Checkpoint:
        tensors, state = read_folder(self.storage, str(folder), CheckpointState)
        try:
            fragments: list[dict[str, Tensor]] = [{} for _ in state.versions]
            for name, tensor in tensors.items():
                kind, _, p = name.rpartition(".")
                fragments[int(p)][kind] = tensor
            snapshot = Snapshot(
                run=state.run,
                plan_digest=state.plan_digest,
                versions=state.versions,
                public=tuple(tensors.pop("public") for tensors in fragments),
                residual=tuple(tensors.pop("residual") for tensors in fragments),
                optimizer_state=tuple(fragments),
            )
        except LookupError as error:
            raise Malformed("damaged", f"{self.storage}/{folder} lacks {error}") from error
        self.saved_at = state.saved_at
        self._evaluation = state.evaluation
        self._intact = folder
        number = folder.number
        warnings = tuple(f"{error}; checkpoint {number} is used instead" for error in damaged)
        return Checkpoint(number=number, snapshot=snapshot, bookkeeping=state.bookkeeping, warnings=warnings)

    def restore(self, settings: RunSettings) -> Restored | None:
        """Return the run's newest stored state, or None if it was never seeded.

        Raises:
            SettingError: Version 0 is damaged or missing, no checkpoint is usable, the stored run or plan differs from
                `settings`, or the format is unsupported.
            OSError: The storage failed.
        """
        return self._restored(self.newest(), settings) if self.is_seeded() else None

    def restore_from(self, name: FolderName | None, settings: RunSettings) -> Restored:
        """Restore the run from the checkpoint `name`, or from version 0 for None. Raises Malformed if it is damaged."""
        return self._restored(self._read(name, ()) if name else None, settings)

    def _restored(self, newest: Checkpoint | None, settings: RunSettings) -> Restored:
        try:
            files = (STATIC,) if newest else (STATIC, TENSORS)
            tensors, state = read_folder(self.storage, VERSION_ZERO, VersionZeroState, files)
            vectors = [tensors[f"public.{p}"] for p in range(state.fragments)] if newest is None else []
            layout = state.layout
        except (Malformed, KeyError) as error:
            raise SettingError(
                f"version 0 in {self.storage} is damaged ({error}); restore it from a copy, or {LOST_STORAGE_ADVICE}"
            ) from error
        static = tensors["static"].numpy().tobytes() if "static" in tensors else b""
        # A run keeps its fragments, unless --fragments or a fixed --sync-every asks for a number.
        keeps_fragments = settings.adapts and not settings.fragments
        plan = balanced_plan(layout, state.fragments) if keeps_fragments else plan_for(layout, settings)
        if (state.run, state.plan_digest) != (settings.run, plan.digest):
            raise SettingError(
                f"{self.storage} holds run {state.run!r} with {state.fragments} fragments, but the settings say run "
                f"{settings.run!r} with {plan.P} fragments (or a different model); resume with the run's own "
                "settings, or use a different directory"
            )
        if newest is None:
            model = GlobalModel.from_version_zero(plan, settings, vectors, static)
            skipped = tuple(f"{error}; version 0 and the log are used instead" for error in self._damaged.values())
            return Restored(state=model, warnings=skipped)
        model = GlobalModel(plan, settings, newest.snapshot, static)
        return Restored(state=model, bookkeeping=newest.bookkeeping, warnings=newest.warnings)

    def write_results(self, paths: Iterable[Path]) -> FolderName:
        """Upload the files of a finished run in order, delete earlier results, and return the folder."""
        _, older = list_folders(self.storage, RESULTS)  # they have no manifest
        self._remove_leftovers()
        name = self._next_name(RESULTS, older, self.log.position)
        for path in paths:
            with path.open("rb") as file:
                chunks = with_progress(iter(partial(file.read, CHUNK_BYTES), b""))
                self.storage.upload(f"{name}/{path.name}", chunks, path.stat().st_size)
        with _pruning():
            self._delete(older)
        return name

    # --- helpers -----------------------------------------------------------------------------------------------------
    def _next_name(self, kind: str, existing: Iterable[FolderName], position: int) -> FolderName:
        """Return a new folder name. Names are never reused, since the requests of a failed attempt may still arrive."""
        self._numbers[kind] = 1 + max([self._numbers.get(kind, 0), *(name.number for name in existing)])
        return FolderName(kind, self.log.term, self._numbers[kind], position)

    def _write(
        self, kind: str, position: int, tensors: Mapping[str, Tensor], state: CheckpointState
    ) -> tuple[FolderName, list[FolderName], int]:
        """Write a new folder. Returns its name, the older complete ones, and its size."""
        older, incomplete = list_folders(self.storage, kind)
        self._remove_leftovers(incomplete)
        name = self._next_name(kind, older, position)
        try:
            return name, older, write_folder(self.storage, str(name), {TENSORS: tensors}, state)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):  # the log needs the space
                self._remove_leftovers(list_folders(self.storage, kind)[1])
            raise

    def _remove_leftovers(self, incomplete: Iterable[FolderName] = ()) -> None:
        """Confirm leadership, then delete unfinished writes. They were listed earlier, so none is a successor's."""
        if not self.log.term:
            raise ValueError("only the leader can write; call log.take_over() first")
        leftovers = () if self._has_cleaned else self.storage.leftovers()
        self.log.check()
        for key in leftovers:
            self.storage.delete(key)
        self._has_cleaned = True
        for name in incomplete:
            remove_folder(self.storage, str(name))

    def _delete(self, obsolete: Iterable[FolderName]) -> None:
        self.log.check()  # a successor that took over during the write may not have seen the new folder
        for name in obsolete:
            remove_folder(self.storage, str(name))


@contextmanager
def _pruning() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        get_logger("syncer").warning("prune_failed", message=f"the next checkpoint deletes the old files: {error}")


def _raw(values: bytes | memoryview) -> Tensor:
    return torch.frombuffer(bytearray(values), dtype=torch.uint8)
