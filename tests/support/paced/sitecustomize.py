"""Makes the built-in learners of the tests wait after each step, as they would for a GPU. See `Process` in run.py.

Most of these learners train until a test has made its point. At full speed they would starve the other tests.
"""

import sys
import time

STEP_SECONDS = 0.025


class AfterTorchIsLoaded:
    """An import hook that finds nothing. Importing torch here would change how the process starts."""

    @staticmethod
    def find_spec(name: str, *_: object) -> None:
        if name == "decoupled_diloco.recipes.transformer":
            from torch.optim.optimizer import register_optimizer_step_post_hook

            register_optimizer_step_post_hook(wait)


def wait(*_: object) -> None:
    time.sleep(STEP_SECONDS)


if "learner" in sys.orig_argv:
    sys.meta_path.insert(0, AfterTorchIsLoaded)
