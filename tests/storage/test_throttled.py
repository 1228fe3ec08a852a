"""A small model behind slow links stands in for a large one. All timeouts have their default values."""

from __future__ import annotations

import json
import math
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import slow_large_script
from decoupled_diloco.common.run.folder import RunFolder
from router import Router
from run import Process
from s3_server import BUCKET, running_s3
from safetensors.torch import load_file
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.throttled, pytest.mark.timeout(2400)]

MODEL_RATE = slow_large_script.MODEL_BYTES / 95
CHECKPOINT_RATE = 2 * MODEL_RATE
"""Bytes per second at which a model and a checkpoint take 95 s."""


def test_a_run_finishes_although_each_transfer_of_the_model_takes_over_90_seconds(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "runs/it")
    script = ["--", sys.executable, slow_large_script.__file__]
    port = free_port()
    seconds = {}

    def events(kind: str) -> list[dict[str, Any]]:
        log = folder.log("syncer")
        lines = log.read_text().split("\n")[:-1] if log.exists() else []
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def seconds_until(condition: Callable[[], object], what: str) -> float:
        began = time.monotonic()
        wait_for(lambda: condition() or up.child.poll() is not None, what, 600, pause_seconds=0.5)
        assert condition(), up.output[-3000:]
        return time.monotonic() - began

    with ExitStack() as stack:
        server = stack.enter_context(running_s3(tmp_path / "s3"))
        storage = stack.enter_context(Router(server.port))
        link = stack.enter_context(Router(port))
        storage.bytes_per_second = MODEL_RATE
        link.bytes_per_second = MODEL_RATE
        environment = server.environment | {"AWS_ENDPOINT_URL": storage.address.replace("tcp:", "http:")}
        options = ["--run=it", "--learners=1", "--steps=100000", "--checkpoint-every=20", "--no-dashboard"]
        options += [f"--broker-port={port}", f"--storage=s3://{BUCKET}/it"]
        up = stack.enter_context(Process(tmp_path, "up", *options, *script, environment=environment))
        seconds_until(lambda: events("seeding"), "the upload begins")
        seconds["first model"] = seconds_until(lambda: events("seeded"), "the first model is stored")

        storage.bytes_per_second = CHECKPOINT_RATE
        far = stack.enter_context(Process(tmp_path, "learner", f"--broker={link.address}", "--name=far", *script))
        seconds_until(lambda: len(events("joined")) == 2, "the far learner is admitted")
        seconds["join"] = seconds_until(lambda: "the script has joined" in far.output, "it has the model")
        seconds_until(lambda: events("checkpoint"), "a checkpoint is stored")
        seconds["checkpoint"] = events("checkpoint")[0]["seconds"]

        # The restarted learner has to wait for the whole recovery, which is longer than its join timeout.
        processes = folder.run_map()["processes"]
        os.kill(processes["syncer"], signal.SIGKILL)
        os.killpg(processes["learner-1"], signal.SIGKILL)
        seconds["recovery"] = seconds_until(lambda: len(events("syncer_started")) == 2, "the syncer has recovered")
        merges = len(events("merged"))
        seconds_until(lambda: len(events("merged")) >= merges + 5, "merging continues")

        stop = stack.enter_context(Process(tmp_path, "stop", "it"))
        seconds_until(lambda: events("finished"), "the run has finished")
        storage.bytes_per_second = MODEL_RATE
        stored = server.folder / "data" / BUCKET / "it"
        seconds["export"] = seconds_until(lambda: any(stored.glob("results-*/summary.json")), "the model is uploaded")
        storage.bytes_per_second = math.inf
        for process in (up, far, stop):
            assert process.wait(300) == 0, process.output[-3000:]

    print({name: round(value) for name, value in seconds.items()})
    assert min(seconds.values()) > 90
    assert folder.run_map()["faults"] == 2, "only the two kills"
    final_weights = slow_large_script.weights_hash(load_file(folder.model))
    assert final_weights in up.output
    assert final_weights in far.output
