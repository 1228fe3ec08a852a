"""Runs a module like `python -m`, but without the working directory on `sys.path`.

A user's own modules and folders would otherwise shadow libraries in our child processes. `python -P` does the same,
but needs Python 3.11. `python -I` would also ignore PYTHONPATH and packages installed with `pip install --user`.
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path


def module_command(module: str) -> list[str]:
    """Return the command that runs `module` with this interpreter."""
    return [sys.executable, __file__, module]


if __name__ == "__main__":
    # Python adds a script's own folder to the path, unless PYTHONSAFEPATH is set.
    sys.path[:] = [entry for entry in sys.path if Path(entry) != Path(__file__).resolve().parent]
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
