"""The result of one benchmark, as JSON and as a table, and a description of the machine."""

from __future__ import annotations

import os
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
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
