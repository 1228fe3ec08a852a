"""A suite is a list of cells and the contrasts between them. The suites themselves are in catalogue.py."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal

from decoupled_diloco.common.config import InnerOptimizerName, TaskSettings

from .methods import Cell

SMALL = TaskSettings(layers=1, width=32, sequence_length=64, batch_sequences=8, inner_lr=0.024)
"""The small model, with 43,200 parameters."""
T = 480
"""Steps of each learner in most suites."""
NOT_FLATTENED: Mapping[str, Any] = {"flatten_gain": 0.0}

Equal = Literal["trained", "merged", "neither"]


@dataclass(frozen=True, kw_only=True)
class Contrast:
    """One claim: the loss of `cell` relative to `against`, optionally with an upper bound `within` (a share)."""

    cell: str
    against: str
    within: float | None = None
    equal: Equal = "trained"
    """Which token count must be equal in both cells. neither: unequal counts are intended."""
    alone: str = ""
    """A lone learner's cell. The table then shows the share of the gain of `against` over it that `cell` keeps."""


@dataclass(frozen=True, kw_only=True)
class Suite:
    """The trainings that answer one question."""

    name: str
    asks: str
    """The question, in one sentence."""
    cells: tuple[Cell, ...]
    contrasts: tuple[Contrast, ...] = ()
    seeds: int = 3
    first_seed: int = 1
    """First of the reported seeds. Seed 0 is reserved for tuning."""
    tunes: bool = True
    """Search each cell's inner learning rate (tuning.py), starting from the rate in its task."""
    columns: tuple[str, ...] = ()
    """Metrics to show in the table."""
    core_hours: float = 0.0
    """Approximate CPU time, including the tuning."""

    def __post_init__(self) -> None:
        names = {cell.name for cell in self.cells}
        tuned = {cell.name for cell in self.cells if not cell.rate_from}
        used = {name for c in self.contrasts for name in (c.cell, c.against, c.alone) if name}
        if len(names) < len(self.cells) or used - names or {cell.rate_from for cell in self.cells} - tuned - {""}:
            raise ValueError(f"suite {self.name} names a cell twice, or refers to a missing cell")

    def with_inner_optimizer(self, name: InnerOptimizerName) -> Suite:
        """Return this suite with `name` in every cell, baselines included, and with its own result files."""
        if name == TaskSettings.inner_optimizer:
            return self
        cells = tuple(replace(cell, task=replace(cell.task, inner_optimizer=name)) for cell in self.cells)
        return replace(self, name=f"{self.name}-{name}", cells=cells)
