"""The tables of docs/reference/redis.md, beside the metrics that the syncer publishes."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

import pytest
from decoupled_diloco.common.run.metrics import LearnerMetrics, RunMetrics

PAGE = (Path(__file__).parents[3] / "docs" / "reference" / "redis.md").read_text(encoding="utf-8")
RUN = {f.name for f in fields(RunMetrics)}
LEARNER = {f.name for f in fields(LearnerMetrics)}


@pytest.mark.parametrize(
    ("key", "names"),
    [
        ("dd:RUN:metrics", RUN - {"warnings"} | {"updated_at"}),  # the registry's own
        ("dd:RUN:metrics:NAME", LEARNER - {"name", "logged"}),
    ],
)
def test_the_page_lists_each_figure_and_no_other(key: str, names: set[str]) -> None:
    section = PAGE.partition(f"### `{key}`")[2].partition("\n### ")[0]
    first_column = [row.split("|")[1] for row in section.splitlines() if row.startswith("| `")]
    assert sorted(re.findall(r"`(\w+)`", " ".join(first_column))) == sorted(names)
