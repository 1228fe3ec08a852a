"""Finds the run that `--init` continues: RUN@STEP, or an orphaned learner's file. Only reads, and imports no torch."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from ...common.errors import SettingError
from ...common.run.evaluation import from_evaluator
from ...common.run.folder import RUNS, RunFolder, Setup
from ...common.run.orphan_file import read_orphan
from .backend import open_storage, reported
from .catalog import KeptModel, Wanted, find_model, kept_models
from .run_setup import read_setup


class Origin(NamedTuple):
    """The run and the model from which a new run starts."""

    setup: Setup
    step: int
    folder: RunFolder | None
    checkpoint: tuple[str, KeptModel] | None
    """(storage location, stored model) to start from; None for a file saved by a learner that had lost its syncer."""
    init: Path
    """The value of --init that names the same model from any working directory."""


def split_init(init: Path | None) -> tuple[str, Wanted] | None:
    """Return RUN and STEP if --init has the form RUN@STEP, and None if it is a file.

    >>> split_init(Path("s3://bucket/my-run@200")), split_init(Path("my-run@best")), split_init(Path("a.safetensors"))
    (('s3://bucket/my-run', 200), ('my-run', 'best'), None)
    """
    found = re.fullmatch(r"(.+)@([0-9]{1,15}|best)", str(init or ""))
    if init is None or found is None or init.exists():
        return None
    run = re.sub(r"^(\w+):/+", r"\1://", found[1])  # Path has joined the slashes of a URL
    return run, "best" if found[2] == "best" else int(found[2])


def find_origin(init: Path | None, neighbors: Iterable[str | Path | None] = ()) -> Origin | None:
    """Find the earlier run that --init continues. Returns None if `init` holds only weights.

    `init` may be RUN@STEP, or the file saved by a learner that had lost its syncer (an orphan).

    Args:
        init: The option's value. RUN is a run's folder, its storage, or its name.
        neighbors: The new run's folder and storage. A name is looked up next to them, and in runs/.

    Raises:
        SettingError: There is no such run or step.
    """
    if init is None:
        return None
    if (parts := split_init(init)) is None:
        orphan = read_orphan(init)
        return None if orphan is None else Origin(*orphan, folder=None, checkpoint=None, init=init.absolute())
    run, wanted = parts
    places = [run]
    if "/" not in run:
        parents = [str(each).rstrip("/").rpartition("/")[0] or "." for each in neighbors if each]
        places += [f"{parent}/{run}" for parent in (*parents, str(RUNS)) if not parent.endswith(":/")]
    places = list(dict.fromkeys(places))
    for place in places:
        candidate = RunFolder(Path(place).absolute())
        # A storage has a settings.json too, but no logs.
        folder = candidate if candidate.holds_run and (candidate.path / "logs").is_dir() else None
        with reported(open_storage(folder.storage_location if folder else place)) as storage:
            if (setup := read_setup(storage)) is None and folder is None:
                continue
            models = kept_models(storage, from_evaluator(folder.evaluations()) if folder else ())
        model = find_model(models, wanted, run)
        absolute = Path(f"{folder.path if folder else storage}@{wanted}")
        return Origin(setup or candidate.setup(), model.step, folder, (str(storage), model), absolute)
    raise SettingError(f"--init finds no run at {' or '.join(places)}; pass the run's folder or storage")
