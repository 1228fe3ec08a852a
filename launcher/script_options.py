"""Options for the script in `-- COMMAND`, and the environment through which they reach it."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..common.config import JOIN_OPTIONS_VARIABLE, Settings, variable
from ..common.errors import SettingError

AUTOLOAD = Path(__file__).parents[1] / "adapters" / "autoload"
"""The folder whose sitecustomize.py makes Trainers join."""
_GROUPS = ("job", "data", "tensors")


@dataclass(frozen=True, kw_only=True)
class ScriptOptions(Settings):
    """How a launched script joins the run. These options override the script's arguments to join() and attach()."""

    private_data: bool = False
    """Each learner has its own training data. Learners then do not divide the epochs, and are weighted by the
    sizes of their datasets."""
    local: str = ""
    """Comma-separated name patterns of the parameters and buffers that each learner keeps to itself, such as
    'classifier.*,*.running_*'."""
    join_options: str = ""
    """Other arguments of join() or attach(), and the script's timeouts and folders, as a JSON object, such as
    '{"tensors": {"send_frozen": true}, "notice_seconds": 60}'. With --resume, they replace the earlier ones."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self._arguments()

    def script_environment(self, run: str = "", *, share_model: bool = True) -> dict[str, str]:
        """Return the variables to add to the command's environment.

        Args:
            run: The run's name, if it is known.
            share_model: If False, the script does not upload its initial weights.
        """
        arguments = self._arguments() if share_model else {"share_model": False} | self._arguments()
        # Each learner opens its own W&B run. A group that the script passes to wandb.init() takes precedence.
        group = {"WANDB_RUN_GROUP": os.environ.get("WANDB_RUN_GROUP") or run} if run else {}
        return group | {
            "PYTHONPATH": os.pathsep.join(filter(None, [str(AUTOLOAD), os.environ.get("PYTHONPATH")])),
            JOIN_OPTIONS_VARIABLE: json.dumps(arguments),
        }

    def script_flags(self) -> list[str]:
        """Return the options that a joining machine must repeat. --join-options is left out: it may hold a key."""
        return [*(["--private-data"] if self.private_data else []), *(["--local", self.local] if self.local else [])]

    def _arguments(self) -> dict[str, Any]:
        arguments = _parse(self.join_options)
        if self.private_data:
            arguments.setdefault("data", {})["private"] = True
        if self.local:
            arguments.setdefault("tensors", {})["local"] = [pattern.strip() for pattern in self.local.split(",")]
        return arguments


def logging_environment(logging: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables that pass the global logging options to a script (see learner/terminal.py)."""
    return {variable(name): str(logging.get(name) or "") for name in ("log_file", "log_level", "verbose")}


def dropped_join_options(earlier: str, later: str) -> list[str]:
    """Return the names that only the earlier --join-options set, such as "tensors.local". Raises SettingError."""

    def names(join_options: str) -> set[str]:
        options = _parse(join_options)
        grouped = {f"{group}.{name}" for group in _GROUPS for name in options.pop(group, ())}
        return grouped | options.keys()

    return sorted(names(earlier) - names(later))


def _parse(join_options: str) -> dict[str, Any]:
    try:
        arguments = json.loads(join_options or "{}")
    except ValueError:
        arguments = None
    if not isinstance(arguments, dict):
        raise SettingError("""--join-options must be a JSON object, such as '{"loss_should_fall": true}'""")
    for group in _GROUPS:
        if not isinstance(arguments.get(group, {}), dict):
            raise SettingError(f'"{group}" in --join-options must be a JSON object of the fields to change')
    return arguments
