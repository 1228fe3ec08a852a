"""Unchanged Trainers that read a stream, under `diloco up`."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import streaming_script
from decoupled_diloco.common.run.folder import RunFolder
from run import Process
from streaming_script import ACCUMULATION, BATCH, EVALUATE_EVERY, STEPS, rows_of, stream
from torch.utils.data import DataLoader

pytestmark = [pytest.mark.extras, pytest.mark.timeout(600)]

BUDGET = STEPS * ACCUMULATION * BATCH
CHECKPOINT = f"out/checkpoint-{STEPS // 2}"


def train(
    folder: Path, library: str, kind: str, *, learners: int = 2, workers: int = 0, ranks: int = 1, **environment: Any
) -> tuple[list[list[int]], set[str], str]:
    """Return the rows of each process, the kinds of the run's warnings, and its output."""
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    command = [sys.executable, *(torchrun if ranks > 1 else ()), streaming_script.__file__, library, kind, str(workers)]
    options = ["--run=it", "--no-dashboard", f"--learners={learners}", f"--wait-for={learners}"]
    with Process(folder, "up", *options, "--", *command, environment=environment) as up:
        assert up.wait(500) == 0, up.output[-5000:]
    rows = [list(map(int, file.read_text().split())) for file in sorted(folder.glob("rows-learner-*.txt"))]
    return rows, set(RunFolder(folder / "runs/it").summary()["warnings"]), up.output


@pytest.mark.parametrize(
    ("library", "kind", "workers", "ranks", "plan"),
    [
        pytest.param("huggingface", "files", 0, 1, "16 shards", marks=pytest.mark.smoke),
        ("huggingface", "files", 2, 2, "8 shards"),
        ("huggingface", "held-out", 0, 1, "skipping"),
        ("lightning", "shuffled", 0, 1, "2 shards"),
        ("lightning", "by-rank", 1, 2, "skipping"),
        ("huggingface", "shards", 2, 2, "16 shards"),
        ("lightning", "shards", 0, 2, "16 shards"),
        ("lightning", "webdataset-shards", 2, 1, "16 shards"),
        ("huggingface", "litdata-shards", 0, 1, "16 shards"),
        ("huggingface", "seeded-mixture", 0, 1, "skipping"),
    ],
)
def test_two_learners_divide_a_stream(
    tmp_path: Path, library: str, kind: str, *, workers: int, ranks: int, plan: str
) -> None:
    by_process, warnings, output = train(tmp_path, library, kind, workers=workers, ranks=ranks)
    rows = [row for own in by_process for row in own]
    assert len(rows) == pytest.approx(BUDGET * ranks, rel=0.1)
    assert len(set(rows)) >= 0.97 * len(rows)
    assert min(map(len, by_process)) >= 0.6 * len(rows) / len(by_process)
    assert (min(rows) >= 100) == (kind == "held-out")
    assert plan in output
    assert not warnings & {"data_repeated", "rows_repeated"}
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
    assert "rows_repeated" not in warnings


@pytest.mark.parametrize(("library", "kind"), [("lightning", "webdataset"), ("huggingface", "mixture")])
def test_a_random_stream_that_repeats_rows_gets_a_warning_with_the_figure(
    tmp_path: Path, library: str, kind: str
) -> None:
    by_process, warnings, output = train(tmp_path, library, kind)
    rows = [row for own in by_process for row in own]
    reported = RunFolder(tmp_path / "runs/it").summary()["distinct_rows"]
    assert reported == pytest.approx(len(set(rows)) / len(rows), abs=0.06)
    # Two random mixtures may begin alike by chance, and are then divided.
    assert ("rows_repeated" in warnings) == ("decoupled_diloco.Shards" in output) == (reported < 0.9)


def test_each_learner_mixes_about_as_many_files_as_the_script_alone(tmp_path: Path) -> None:
    by_process, *_ = train(tmp_path, "huggingface", "mixing")
    alone = len({each["row"] // 1000 for each in stream("mixing").take(400)})
    assert min(len({row // 1000 for row in rows[:400]}) for rows in by_process) >= alone / 2


def train_half_alone(folder: Path, kind: str, **environment: str) -> list[int]:
    """Save the checkpoint of half of the steps, and return the rows that it has trained on."""
    command = [sys.executable, streaming_script.__file__, "huggingface", kind, "0"]
    subprocess.run(command, cwd=folder, env=os.environ | environment | {"SAVE": "1"}, check=True, capture_output=True)
    rows = list(map(int, (folder / "rows-alone-0.txt").read_text().split()))
    return rows[: len(rows) // 2]


def test_a_short_job_that_resumes_a_shuffled_stream_repeats_nothing(tmp_path: Path) -> None:
    before = train_half_alone(tmp_path, "shuffled", ACCUMULATION="1")
    by_process, *_ = train(tmp_path, "huggingface", "shuffled", ACCUMULATION="1", RESUME=CHECKPOINT)
    assert all(by_process)
    assert not {row for rows in by_process for row in rows} & {*before}


def test_ignore_data_skip_starts_a_resumed_stream_over(tmp_path: Path) -> None:
    train_half_alone(tmp_path, "files")
    (rows,), *_ = train(tmp_path, "huggingface", "files", learners=1, RESUME=CHECKPOINT, NO_SKIP="1")
    assert rows[0] == 0
