"""One private Slurm cluster for all tests of this folder."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from slurm_cluster import Cluster, missing_programs, running_cluster


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    if missing := missing_programs():
        pytest.skip(f"{missing[0]} is missing; on Debian or Ubuntu: apt install slurmctld slurmd slurm-client munge")
    with running_cluster() as started:
        yield started


@pytest.fixture
def slurm(cluster: Cluster, tmp_path: Path) -> Iterator[Cluster]:
    """The cluster. Afterwards, prints the jobs' output for pytest's failure report, and cancels what is left."""
    yield cluster
    for path in sorted(tmp_path.glob("*.out")):
        print(f"--- {path.name}\n{path.read_text('utf-8', 'replace')[-6000:]}")
    cluster.cancel_all()
