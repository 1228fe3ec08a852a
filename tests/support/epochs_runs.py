"""Runs of epochs_script.py on real processes, and the checks of what it has recorded."""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from itertools import groupby
from pathlib import Path
from statistics import mode
from typing import Any

import epochs_script
import pytest
from epochs_script import ACCUMULATION, BATCH, EPOCHS, ROWS, records, visits
from run import START_SECONDS, Process
from transport import free_port

RUN_SECONDS = 4 * START_SECONDS


def command(*arguments: str, ranks: int = 1) -> list[str]:
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    return ["--", sys.executable, *(torchrun if ranks > 1 else ()), epochs_script.__file__, *arguments]


def start(place: Path, *arguments: str, port: int = 0) -> Process:
    options = ["--run=it", "--learners=2", "--device=cpu", "--no-dashboard", f"--broker-port={port or free_port()}"]
    return Process(place, "up", *options, *arguments)


def check_job(place: Path, *, finishers: int) -> list[list[dict[str, Any]]]:
    """Check the rows, the epochs, the decay and the final weights. Return the micro-batches of each process."""
    counts = visits(place)
    assert len(counts) == ROWS
    assert sum(abs(count - EPOCHS) for count in counts.values()) <= 0.02 * EPOCHS * ROWS
    logs = records(place)
    for log in logs:
        epochs = [epoch for epoch, _ in groupby(batch["epoch"] for batch in log)]
        assert epochs == list(range(epochs[0], epochs[-1] + 1))
        assert max(Counter(batch["epoch"] for batch in log).values()) <= ROWS / BATCH, "at most len(loader) batches"
    finished = [log for log in logs if log[-1]["epoch"] == EPOCHS - 1]
    assert len(finished) == finishers
    for log in finished:
        assert log[-1]["lr"] < 0.03 * 0.1
        first_of_last_epoch = next(batch for batch in log if batch["epoch"] == EPOCHS - 1)
        epochs_left = first_of_last_epoch["lr"] / 0.1 * EPOCHS
        assert 0.8 <= epochs_left <= 1.6, "a fast learner may be up to about half an epoch ahead"
    finals = [json.loads(file.read_text()) for file in place.glob("final-*")]
    assert finals == [finals[0]] * finishers, "the last validation sees the same final weights everywhere"
    return logs


def check_two_equal_learners(place: Path, arguments: str, ranks: int) -> None:
    with start(place, *command(*arguments.split(), ranks=ranks)) as up:
        assert up.wait(RUN_SECONDS) == 0, up.output
    for log in check_job(place, finishers=2 * ranks):
        assert mode(len(batch["rows"]) for batch in log) == BATCH // 2
        assert len(log) % ACCUMULATION == 0
        assert len(log) == pytest.approx(EPOCHS * ROWS / BATCH / ranks, rel=0.1)
    has_loss = re.search(r"loss \d", up.output) is not None
    assert has_loss == (not arguments.startswith("torch"))
