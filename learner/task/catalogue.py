"""The tasks that a run can train, by the name in its settings: the built-in ones, and those of installed packages."""

from __future__ import annotations

import traceback
from importlib.metadata import entry_points
from pathlib import Path

from ...common.config import NO_OPTIONS, LocalOptions, TaskSettings
from ...common.errors import SettingError
from ...common.net.messages import Beat
from .huggingface_task import HuggingFaceTask
from .task import Task
from .text_task import TextTask

TASKS: dict[str, type[Task]] = {"text": TextTask}
ENTRY_POINTS = "decoupled_diloco.tasks"
"""Group of entry points in which packages name their own tasks."""


def make_task(settings: TaskSettings, data: Path | None = None, local: LocalOptions = NO_OPTIONS) -> Task:
    """The task that `settings` name, on the file or folder `data`; SettingError if it is not installed, or cannot work
    with its settings and files.
    """
    kind = HuggingFaceTask if settings.model else _task_class(settings.task)
    task = kind(settings, data, local)
    task.check()
    return task


def _task_class(name: str) -> type[Task]:
    installed = {point.name: point for point in entry_points(group=ENTRY_POINTS)}
    if name in TASKS:
        return TASKS[name]
    if name not in installed:
        raise SettingError(
            f"there is no task {name} here, only {', '.join([*TASKS, *sorted(installed)])}; choose one of them, or "
            "install the package that has it"
        )
    try:
        found: type[Task] = installed[name].load()
    except Exception as error:
        traceback.print_exc()  # the error is in the user's own code
        raise SettingError(
            f"task {name} cannot be imported from {installed[name].value}: {type(error).__name__}: {error}"
        ) from error
    return found


def task_of(beat: Beat, data: Path | None, local: LocalOptions = NO_OPTIONS, name: str = "") -> Task:
    """The run's task, on `data`; errors as of `make_task`, and SettingError if the task is not the one called `name`
    ("" = any), or if learners bring their own model.
    """
    if not beat.task:
        raise SettingError(
            f"run {beat.run} trains a model of its learners' own; join it from your own script with "
            "decoupled_diloco.join()"
        )
    settings = TaskSettings.from_map(beat.task)
    if name not in ("", settings.task):
        raise SettingError(
            f"run {beat.run} trains task {settings.task}, not {name}; omit --task, or choose another --run"
        )
    return make_task(settings, data, local)
