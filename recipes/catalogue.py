"""Looks up a task by name, among the built-in tasks and those of installed packages."""

from __future__ import annotations

import traceback
from importlib.metadata import entry_points
from pathlib import Path

from ..common.config import TaskSettings
from ..common.errors import SettingError
from ..common.net.messages import SyncerHeartbeat
from .task import Task
from .text_task import TextTask

TASKS: dict[str, type[Task]] = {"text": TextTask}
ENTRY_POINTS = "decoupled_diloco.tasks"
"""The entry point group in which packages register tasks."""


def make_task(settings: TaskSettings, data: Path | None = None) -> Task:
    """Create the task that `settings` names, with the file or folder `data`.

    Raises SettingError if the task is not installed, or cannot be imported.
    """
    return _task_class(settings.task)(settings, data)


def _task_class(name: str) -> type[Task]:
    installed = {point.name: point for point in entry_points(group=ENTRY_POINTS)}
    if name in TASKS:
        return TASKS[name]
    if name not in installed:
        raise SettingError(
            f"task {name} is not installed; choose one of {', '.join([*TASKS, *sorted(installed)])}, or install the "
            "package that provides it"
        )
    try:
        found: type[Task] = installed[name].load()
    except Exception as error:
        traceback.print_exc()  # the error is in the user's own code
        raise SettingError(
            f"task {name} cannot be imported from {installed[name].value}: {type(error).__name__}: {error}"
        ) from error
    return found


def task_of(heartbeat: SyncerHeartbeat, data: Path | None) -> Task:
    """Create the task of the run that sent `heartbeat`.

    Raises SettingError if `make_task` does, if the run's learners bring their own model, or if `data` is missing.
    """
    if not heartbeat.task:
        raise SettingError(
            f"run {heartbeat.run} trains its owner's script; add that command, as in `-- python train.py`, or call "
            "decoupled_diloco.join() in a script"
        )
    settings = TaskSettings.from_map(heartbeat.task)
    settings.check_supported(heartbeat.run)
    if heartbeat.needs_data and data is None:
        raise SettingError(f"run {heartbeat.run} trains on its owner's text; copy that here, and pass it as --data")
    return make_task(settings, data)
