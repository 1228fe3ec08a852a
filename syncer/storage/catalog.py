"""The earlier models that a run's storage can restore: its checkpoints, and the best evaluated model. Imports no torch.

An evaluation rarely falls on a checkpoint, and its result arrives when the model has moved on. So the best model is not
a checkpoint of its own. `best.json` names the checkpoint before it and the log entries after that, and the syncer does
not delete those. Replaying them gives exactly the evaluated weights, and a new best costs only one small write.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import le
from typing import Literal, NamedTuple

from ...common.errors import Malformed, SettingError
from ...common.run import stored
from ...common.run.evaluation import Evaluation
from ...common.run.folder import CHECKPOINT, MANIFEST
from ...common.schema import Record
from ...common.tensors.fragments import Layout, Plan, Provenance, TensorSpec
from ..protocol.bookkeeping import Bookkeeping
from .atomic_folder import read_folder
from .backend import Storage
from .log import Log

BEST = "best.json"
LATE_EVALUATION = "evaluation.json"
"""An optional file in a checkpoint's folder, for a model that was evaluated after its save, as the final one is."""
Wanted = int | Literal["best"]
"""Selects a stored model: by its global step, or 'best' for the lowest evaluation loss."""


class VersionZeroState(Record, frozen=True, kw_only=True):
    """The state.json of a run's initial model."""

    run: str
    plan_digest: str
    fragments: int
    tensors: tuple[TensorSpec, ...]
    provenance: Provenance

    @classmethod
    def of(cls, run: str, plan: Plan) -> VersionZeroState:
        layout = plan.layout
        return cls(
            run=run, plan_digest=plan.digest, fragments=plan.P, tensors=layout.tensors, provenance=layout.provenance
        )

    @property
    def layout(self) -> Layout:
        return replace(Layout.of_tensors(self.tensors), provenance=self.provenance)


class CheckpointState(Record, frozen=True, kw_only=True):
    """The state.json of a checkpoint."""

    run: str
    plan_digest: str
    versions: tuple[int, ...]
    bookkeeping: Bookkeeping
    saved_at: float
    tensor_bytes: int
    evaluation: Evaluation | None = None


class BestRecord(Record, frozen=True, kw_only=True):
    """The content of best.json. See `KeptModel` for the fields."""

    evaluation: Evaluation | None = None
    checkpoint: str | None = None
    log_upto: int = 0


class FolderName(NamedTuple):
    """The parsed name of a checkpoint or results folder. Newer folders of a kind sort last."""

    kind: str
    term: int
    number: int
    position: int
    """The last log entry that the folder covers."""

    def __str__(self) -> str:
        return f"{self.kind}{self.term:06d}-{self.number:06d}-{self.position:012d}"


def list_folders(storage: Storage, kind: str) -> tuple[list[FolderName], list[FolderName]]:
    """Return the complete and the incomplete folders of a kind, oldest first. Raises OSError."""
    complete = set()
    names = set()
    for key in storage.list(kind):
        if found := re.fullmatch(rf"{kind}(\d+)-(\d+)-(\d+)/(.+)", key):
            names.add(name := FolderName(kind, int(found[1]), int(found[2]), int(found[3])))
            if found[4] == MANIFEST:
                complete.add(name)
    return sorted(complete), sorted(names - complete)


@dataclass(frozen=True, kw_only=True)
class KeptModel:
    """A model that can be restored from a checkpoint and some of the log entries after it."""

    step: int
    versions: tuple[int, ...]
    checkpoint: FolderName | None
    """The checkpoint from which restoring starts; None to start from version 0."""
    log_upto: int = 0
    """The last log entry to replay; 0 for a plain checkpoint."""
    due_step: int = 0
    """The multiple of --checkpoint-every for which it was written, at the next merge; 0 if it had another reason."""
    size_bytes: int = 0
    log_bytes: int = 0
    """The total size of the updates that the run had logged when the checkpoint was written."""
    training_loss: float | None = None
    evaluation: Evaluation | None = None
    """The latest evaluation of this model or an earlier one."""
    is_best: bool = False

    @property
    def is_evaluated(self) -> bool:
        """Whether `evaluation` is of exactly this model."""
        return self.evaluation is not None and self.evaluation.versions == self.versions

    @property
    def log_entries(self) -> range:
        return range((self.checkpoint.position if self.checkpoint else 0) + 1, self.log_upto + 1)


def describe_checkpoint(name: FolderName, state: CheckpointState) -> KeptModel:
    return KeptModel(
        step=state.bookkeeping.rounds.clock.step,
        versions=state.versions,
        checkpoint=name,
        due_step=state.bookkeeping.due_step,
        size_bytes=state.tensor_bytes,
        log_bytes=state.bookkeeping.log_bytes,
        training_loss=state.bookkeeping.training_loss,
        evaluation=state.evaluation,
    )


def read_checkpoint(storage: Storage, name: FolderName) -> KeptModel | None:
    """Describe a checkpoint without reading its tensors. Returns None if it is damaged. Raises OSError."""
    try:
        model = describe_checkpoint(name, read_folder(storage, str(name), CheckpointState, files=())[1])
    except Malformed:
        return None
    with suppress(FileNotFoundError, ValueError):
        return replace(model, evaluation=stored.decode(storage.get(f"{name}/{LATE_EVALUATION}"), Evaluation))
    return model


def write_late_evaluation(storage: Storage, name: FolderName, evaluation: Evaluation) -> None:
    storage.put(f"{name}/{LATE_EVALUATION}", stored.encode(evaluation))


def best_model(evaluation: Evaluation, checkpoint: FolderName | None, log_upto: int) -> KeptModel:
    return KeptModel(
        step=evaluation.step,
        versions=evaluation.versions,
        checkpoint=checkpoint,
        log_upto=log_upto,
        evaluation=evaluation,
    )


def locate(evaluation: Evaluation, checkpoints: Sequence[KeptModel], log: Log, log_upto: int) -> KeptModel | None:
    """Return how to restore an evaluated model, or None if its log entries have been deleted. Raises OSError.

    `checkpoints` are sorted oldest first. The model must have been published by entry `log_upto`.
    """
    base = next((each for each in reversed(checkpoints) if all(map(le, each.versions, evaluation.versions))), None)
    needs_log = evaluation.versions != base.versions if base else any(evaluation.versions)
    model = best_model(evaluation, base.checkpoint if base else None, log_upto if needs_log else 0)
    return model if log.is_complete(model.log_upto, after=model.log_entries.start - 1) else None


def write_best(storage: Storage, best: KeptModel) -> None:
    checkpoint = str(best.checkpoint) if best.checkpoint else None
    record = BestRecord(evaluation=best.evaluation, checkpoint=checkpoint, log_upto=best.log_upto)
    storage.put(BEST, stored.encode(record))


def read_best(storage: Storage) -> KeptModel | None:
    """Return the model that best.json names; None if that file is missing or damaged. Raises OSError."""
    with suppress(FileNotFoundError, TypeError, ValueError):
        best = stored.decode(storage.get(BEST), BestRecord)
        checkpoint = FolderName(CHECKPOINT, *map(int, best.checkpoint.split("-")[1:])) if best.checkpoint else None
        return best_model(best.evaluation, checkpoint, best.log_upto) if best.evaluation else None
    return None


def kept_models(storage: Storage, evaluations: Sequence[Evaluation] = ()) -> list[KeptModel]:
    """List the models that a storage can restore, oldest first. Raises OSError, or SettingError for another format.

    Args:
        storage: The run's storage.
        evaluations: The evaluator's results. best.json lacks those that ended while no syncer was running.
    """
    names = list_folders(storage, CHECKPOINT)[0]
    best = read_best(storage)
    # A pause can save the same weights again. The newer checkpoint stands for both.
    models: dict[tuple[int, ...], KeptModel] = {}
    for each in filter(None, (read_checkpoint(storage, name) for name in names)):
        models[each.versions] = replace(each, due_step=each.due_step or models.get(each.versions, each).due_step)
    checkpoints = list(models.values())
    if best is not None and best.evaluation is not None and best.checkpoint in (None, *names):
        models.setdefault(best.versions, best)
        evaluations = [*(each for each in evaluations if each.is_comparable(best.evaluation)), best.evaluation]
    winner = min(evaluations, key=lambda each: each.loss, default=None)
    log = Log(storage)
    if winner and winner.versions not in models and (last_entry := log.last()):
        unmarked = locate(winner, checkpoints, log, last_entry)
        models |= {unmarked.versions: unmarked} if unmarked else {}
    for evaluation in evaluations:
        if evaluation.versions in models:
            models[evaluation.versions] = replace(models[evaluation.versions], evaluation=evaluation)
    ordered = sorted(models.values(), key=lambda model: (model.step, sum(model.versions)))
    losses = {model.versions: model.evaluation.loss for model in ordered if model.evaluation and model.is_evaluated}
    lowest = min(losses, key=losses.__getitem__, default=None)
    return [replace(model, is_best=model.versions == lowest) for model in ordered]


def find_model(models: Sequence[KeptModel], wanted: Wanted, run: str) -> KeptModel:
    """Return the model of the wanted step or the one that was due then, or the best one. Raises SettingError."""
    for model in reversed(models):
        is_wanted = model.is_best if wanted == "best" else model.step == wanted
        if is_wanted:
            return model
    for model in models:
        if model.due_step and model.due_step == wanted:
            return model
    problem = f"step {wanted} of {run} was not kept"
    if wanted == "best":
        problem = (
            f"{run} has no evaluated checkpoint, so none is the best (a script reports its evaluations with "
            "session.log(eval_loss=...))"
        )
    raise SettingError(f"{problem}; {list_steps(models)}")


def list_steps(models: Sequence[KeptModel]) -> str:
    """Describe which steps can be restored, for an error message."""
    steps = dict.fromkeys(f"{model.step} (best)" if model.is_best else str(model.step) for model in models)
    return f"the kept steps are {', '.join(steps)}" if steps else "it has no checkpoints"
