"""The result of one benchmark, as JSON and as a table, and a description of the machine."""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from decoupled_diloco import __version__
from decoupled_diloco.common.process.limits import usable_cores


@dataclass(frozen=True, kw_only=True)
class Result:
    """Named measurements for `--json`, and the rows of a table that explains them."""

    bench: str
    title: str
    metrics: dict[str, Any]
    columns: tuple[str, ...]
    rows: list[tuple[str, ...]]
    note: str = ""
    """The table's caption."""

    def to_json(self) -> dict[str, Any]:
        return {"bench": self.bench, "machine": machine(), **self.metrics}


def machine() -> dict[str, Any]:
    """Describe what the results depend on: usable cores, versions and the one-minute load average."""
    return {
        "cores": usable_cores(),
        "torch": version("torch"),
        "numba": find_spec("numba") is not None,
        "version": __version__,
        "load": round(os.getloadavg()[0], 2),
    }


def current_commit() -> str | None:
    """Return the checkout's commit, with "-dirty" if tracked files have changed, or None if git cannot tell."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]
    try:
        process = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        return None
    return process.stdout.strip()
