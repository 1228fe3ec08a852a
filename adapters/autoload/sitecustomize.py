"""Installs the hooks of auto_attach.py. Python imports this file at startup in every process of a launched command.

The command may use a different environment than the launcher, so this file needs only the standard library.
"""

import json
import os
import sys
from contextlib import suppress
from importlib import import_module
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

TRAINING_METHODS = {
    "transformers.trainer": ("Trainer", "train"),
    "lightning.pytorch.trainer.trainer": ("Trainer", "fit"),
    "pytorch_lightning.trainer.trainer": ("Trainer", "fit"),
    "accelerate.accelerator": ("Accelerator", "backward"),
}


class RefuseTraining:
    """An import hook that makes training fail if decoupled-diloco is missing, so that no learner trains alone."""

    def __init__(self, error: ImportError) -> None:
        self._message = (
            f"this script cannot join the run, because {sys.executable} cannot import decoupled-diloco ({error}); "
            "install the launcher's version of it in that environment"
        )

    def find_spec(self, name: str, path: Any, *_: object) -> Any:
        spec: Any = PathFinder.find_spec(name, path) if name in TRAINING_METHODS else None
        if spec is not None:
            execute = spec.loader.exec_module

            def execute_and_replace(module: Any) -> None:
                execute(module)
                owner, method = TRAINING_METHODS[name]
                setattr(getattr(module, owner), method, self._refuse)

            spec.loader.exec_module = execute_and_replace
        return spec

    def _refuse(self, *_: object, **__: object) -> None:
        with suppress(KeyError, OSError):  # in the format of common/process/outcome.py
            file = Path(os.environ["DECOUPLED_DILOCO_OUTCOMES"], str(os.getpid()))
            file.write_text(json.dumps([2, self._message, True]))
        raise SystemExit(self._message)


def install_hooks() -> None:
    try:
        import_module("decoupled_diloco.adapters.auto_attach").install()
    except ImportError as error:
        if os.environ.get("DILOCO_BROKER"):
            sys.meta_path.insert(0, RefuseTraining(error))


def run_hidden_sitecustomize() -> None:
    """Import the sitecustomize that Python would have found without this one."""
    folder = Path(__file__).parent
    this_module = sys.modules.pop(__name__)
    sys.path[:] = [each for each in sys.path if Path(each) != folder]
    try:
        import_module(__name__)
    except ModuleNotFoundError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, this_module)  # the import that is in progress expects an entry


if __name__ == "sitecustomize":
    try:
        run_hidden_sitecustomize()  # first, because it may extend sys.path
    finally:
        install_hooks()
