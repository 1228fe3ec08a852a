"""Unchanged Trainers that read a stream, under `diloco up`."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import streaming_script
from decoupled_diloco.common.run.folder import RunFolder
from run import Process
from streaming_script import ACCUMULATION, BATCH, EVALUATE_EVERY, STEPS, rows_of, stream
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.extras, pytest.mark.timeout(600)]

BUDGET = STEPS * ACCUMULATION * BATCH


def train(
    folder: Path, library: str, kind: str, *, learners: int = 2, workers: int = 0, ranks: int = 1
) -> tuple[list[list[int]], set[str], str]:
    """Return the rows of each process, the kinds of the run's warnings, and its output."""
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    command = [sys.executable, *(torchrun if ranks > 1 else ()), streaming_script.__file__, library, kind, str(workers)]
    options = ["--run=it", "--no-dashboard", f"--learners={learners}", f"--wait-for={learners}"]
    with Process(folder, "up", *options, "--", *command) as up:
        assert up.wait(500) == 0, up.output[-5000:]
    rows = [list(map(int, file.read_text().split())) for file in sorted(folder.glob("rows-*.txt"))]
    return rows, set(RunFolder(folder / "runs/it").summary()["warnings"]), up.output


@pytest.mark.parametrize(
    ("library", "kind", "workers", "ranks", "plan"),
    [
        pytest.param("huggingface", "files", 0, 1, "16 shards", marks=pytest.mark.smoke),
        ("huggingface", "files", 2, 2, "8 shards"),
        ("huggingface", "held-out", 0, 1, "skipping"),
        ("lightning", "shuffled", 0, 1, "2 shards"),
        ("lightning", "by-rank", 1, 2, "skipping"),
    ],
)
def test_two_learners_divide_a_stream(
    tmp_path: Path, library: str, kind: str, *, workers: int, ranks: int, plan: str
) -> None:
    by_process, warnings, output = train(tmp_path, library, kind, workers=workers, ranks=ranks)
    rows = [row for own in by_process for row in own]
    assert len(rows) == pytest.approx(BUDGET * ranks, rel=0.1)
    assert len(set(rows)) >= 0.97 * len(rows)
    assert (min(rows) >= 100) == (kind == "held-out")
    assert plan in output
    assert not warnings & {"streams_differ", "data_repeated", "duplicate_batches", "stream_not_shared"}
    evaluations = (tmp_path / "evaluations-learner-1-0.txt").read_text().splitlines()
    assert len(evaluations) == pytest.approx(STEPS / EVALUATE_EVERY, abs=1)


@pytest.mark.parametrize(
    ("library", "kind", "workers"),
    [("huggingface", "files", 0), ("huggingface", "files", 2), ("lightning", "plain", 0)],
)
def test_a_lone_learner_keeps_the_order_of_its_script(tmp_path: Path, library: str, kind: str, workers: int) -> None:
    (rows,), *_ = train(tmp_path, library, kind, learners=1, workers=workers)
    alone = [row for batch in DataLoader(stream(kind), BATCH, num_workers=workers) for row in batch["row"].tolist()]
    assert rows == alone[:BUDGET]


def test_a_stream_that_is_split_by_site_loses_nothing(tmp_path: Path) -> None:
    by_site, warnings, _ = train(tmp_path, "huggingface", "by-site")
    for site, rows in enumerate(by_site):
        assert rows == [each["row"] for each in rows_of(list(range(site, 16, 2)))][: len(rows)]
    assert "streams_differ" in warnings
