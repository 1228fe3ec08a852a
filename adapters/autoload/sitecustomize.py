"""Python imports this file at startup in every process of a launched command. See adapters/auto_attach.py.

The command may use a different environment than the launcher, so this file needs only the standard library.
"""

import json
import os
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path

TRAINER_MODULES = ("transformers.trainer", "lightning.pytorch.trainer.trainer", "pytorch_lightning.trainer.trainer")


class RefuseTrainers:
    """An import finder for an environment without decoupled-diloco, in which each copy would train separately."""

    def __init__(self, error: ImportError) -> None:
        self._error = error

    def find_spec(self, name: str, *_: object) -> None:
        if name not in TRAINER_MODULES:
            return
        message = (
            f"this Trainer cannot join the run, because {sys.executable} cannot import decoupled-diloco "
            f"({self._error}); install the launcher's version of it in that environment"
        )
        with suppress(KeyError, OSError):  # in the format of common/process/outcome.py
            Path(os.environ["DECOUPLED_DILOCO_OUTCOMES"], str(os.getpid())).write_text(json.dumps([2, message, True]))
        raise SystemExit(message)  # transformers would hide an ImportError behind one of its own


def install_hooks() -> None:
    try:
        import_module("decoupled_diloco.adapters.auto_attach").install()
    except ImportError as error:
        sys.meta_path.insert(0, RefuseTrainers(error))


def run_hidden_sitecustomize() -> None:
    """Import the sitecustomize that Python would have found without this one."""
    folder, this_module = Path(__file__).parent, sys.modules.pop(__name__)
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
