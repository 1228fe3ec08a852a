"""Accelerate and Fabric scripts that keep their loop over epochs, on real processes."""

from __future__ import annotations

from pathlib import Path

import pytest
from epochs_runs import check_two_equal_learners

pytestmark = [pytest.mark.extras, pytest.mark.timeout(900)]


@pytest.mark.parametrize(
    ("framework", "ranks"), [pytest.param("accelerate", 1, marks=pytest.mark.smoke), ("accelerate", 2), ("fabric", 1)]
)
def test_two_learners_keep_the_accumulation_and_report_the_loss(tmp_path: Path, framework: str, ranks: int) -> None:
    check_two_equal_learners(tmp_path, framework, ranks)
