"""Result of one benchmark: figures for programs, and a table for people; and the machine that they are of."""

from __future__ import annotations

import os
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from typing import Any

from .. import __version__
from ..common.process.limits import usable_cores


@dataclass(frozen=True, kw_only=True)
class Result:
    """Figures by name, as `--json` prints them, and rows for a table that explains them."""

    bench: str
    title: str
    figures: dict[str, Any]
    columns: tuple[str, ...]
    rows: list[tuple[str, ...]]
    note: str = ""
    """What a reader of the table needs to know."""

    def to_json(self) -> dict[str, Any]:
        return {"bench": self.bench, "machine": machine(), **self.figures}


def machine() -> dict[str, Any]:
    """What figures depend on: usable cores, versions, and the load average of the last minute."""
    return {
        "cores": usable_cores(),
        "torch": version("torch"),
        "numba": find_spec("numba") is not None,
        "version": __version__,
        "load": round(os.getloadavg()[0], 2),
    }
