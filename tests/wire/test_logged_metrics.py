"""session.log(), from a real session through a real broker to the syncer's files and Redis."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from decoupled_diloco import Job, join
from decoupled_diloco.common.net.messages import MAX_METRIC_NAMES, Metrics
from decoupled_diloco.common.registry.client import connect
from decoupled_diloco.common.registry.registry import list_runs
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.common.run.metrics import LoggedValue
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.monitor.read_status import RunSource
from decoupled_diloco.syncer.protocol.end_of_run import LINGER_SECONDS
from decoupled_diloco.syncer.status.telemetry import LOGGED_FILE_BYTES
from logged import logged
from safetensors.torch import load_file
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for


def newest(folder: Path) -> dict[str, float | None]:
    return {row["name"]: row["value"] for row in RunFolder(folder).logged()}


def test_values_reach_the_folder_and_redis_and_invalid_ones_are_only_warnings(tmp_path: Path) -> None:
    redis = EmbeddedRedis(tmp_path / "redis")
    redis.start()
    invalid: dict[str, Any] = {"text": "1.0", "vector": torch.ones(2, device="cpu"), "nothing": None, "n" * 65: 1}
    try:
        with logged(tmp_path) as events, syncer_run(tmp_path, redis.url, fragments=2, overlap=1) as run:
            RunFolder(tmp_path).logged_file.write_text('{"at": 1.0, "learner": "a", "na')
            with join(nn.Linear(4, 4), None, address=run.address, run="run", name="a") as session:
                began = time.monotonic()
                for count in range(1000):
                    session.log(count=count, **invalid)
                session.log({"<b>val loss": np.float32(0.5)}, nan=math.nan, huge=10**400)
                session.log(0.5)  # type: ignore[arg-type]
                wait_for(lambda: "run" in list_runs(redis.url), "Redis has the run")
                source = RunSource("run", redis.url)
                wait_for(lambda: any(len(each.logged) == 4 for each in source.read().learners), "Redis has them")
                session.log(last=torch.tensor([2.0], requires_grad=True, device="cpu"))
            seconds = time.monotonic() - began
            session.log(late=1)
            wait_for(lambda: "last" in newest(tmp_path), "close() has sent the last value")
            assert newest(tmp_path) == {"count": 999, "_b_val_loss": 0.5, "nan": None, "huge": None, "last": 2}
            assert sum(row["name"] == "count" for row in RunFolder(tmp_path).logged()) <= seconds + 1
            (learner,) = source.read().learners
            assert (learner.logged["count"], learner.logged["nan"]) == (LoggedValue(0, 999), LoggedValue(0, None))
            ignored = [event["message"].split("'")[1] for event in events("metric_ignored")]
            assert ignored == ["text", "vector", "nothing", "n" * 64, "float", "late"]
    finally:
        redis.stop()


def test_the_overview_shows_a_logged_validation_loss_even_after_a_restart(tmp_path: Path) -> None:
    with (
        EmbeddedRedis(tmp_path / "redis") as redis,
        connect(redis.url) as client,
        syncer_run(tmp_path, redis.url, fragments=2, overlap=1) as run,
    ):
        with join(nn.Linear(4, 4), None, address=run.address, run="run", name="a") as session:
            session.log(accuracy=0.9, eval_loss=1.23456)
        wait_for(lambda: client.hget("dd:run:run", "validation_loss") == "1.235 (step 0)", "the loss is shown")
        run.stop()
        client.flushall()
        run.start()
        wait_for(lambda: client.hget("dd:run:run", "validation_loss") == "1.235 (step 0)", "the loss is back")


def test_the_syncer_waits_for_an_evaluation_of_the_final_model(tmp_path: Path) -> None:
    model = nn.Linear(4, 4)
    with syncer_run(tmp_path, steps=6, fragments=2, overlap=1) as run:
        run.stop()
        run.start(drain_seconds=600.0)
        with join(model, None, address=run.address, run="run", job=Job(steps=6)) as session:
            while session.step(1):
                model.weight.data += 1
            finished_at = run.syncer.clock.now()
            wait_for(lambda: run.syncer.clock.now() > finished_at + LINGER_SECONDS + 0.5, "it would have exited")
            session.log(eval_loss=1.5)
        wait_for(lambda: run.leader.ended, "the syncer exits without waiting for its timeout")
    assert [(row["step"], row["value"]) for row in RunFolder(tmp_path).logged()] == [(6, 1.5)]
    assert RunFolder(tmp_path).summary()["logged"] == {"eval_loss": {"step": 6, "value": 1.5}}


def test_a_script_that_has_logged_before_may_evaluate_for_longer_than_the_quiet_period(tmp_path: Path) -> None:
    model, quiet_seconds = nn.Linear(4, 4), 4.0
    with syncer_run(tmp_path, steps=6, fragments=2, overlap=1) as run:
        run.stop()
        run.start(drain_seconds=quiet_seconds)
        with join(model, None, address=run.address, run="run", job=Job(steps=6)) as session:
            session.log(lr=0.1)
            while session.step(1):
                model.weight.data += 1
            finished_at = run.syncer.clock.now()
            wait_for(lambda: run.syncer.clock.now() > finished_at + quiet_seconds + 1.5, "it would have exited")
            session.log(eval_loss=1.5)
        wait_for(lambda: run.leader.ended, "the syncer exits")
    assert RunFolder(tmp_path).summary()["logged"]["eval_loss"] == {"step": 6, "value": 1.5}


def test_the_results_do_not_wait_for_a_script_that_hangs(tmp_path: Path) -> None:
    model, folder, storage = nn.Linear(4, 4), RunFolder(tmp_path), tmp_path / "storage"
    storage.mkdir()
    with logged(tmp_path) as events, syncer_run(tmp_path, steps=6, fragments=2, overlap=1) as run:
        run.stop()
        run.start(drain_seconds=600.0, storage=str(storage))
        with join(model, None, address=run.address, run="run", name="sleeper", job=Job(steps=6)) as session:
            while session.step(1):
                model.weight.data += 1
            summary = wait_for(folder.summary, "the summary is written")
            assert (summary["state"], summary["tokens_pending"]) == ("finished", 0)
            assert torch.equal(load_file(folder.model)["weight"], model.weight)
            session.log(eval_loss=1.5)
            wait_for(
                lambda: any("eval_loss" in path.read_text() for path in storage.glob("results-*/summary.json")),
                "the storage has the updated summary",
            )
            assert "sleeper" in wait_for(lambda: events("awaiting_learners"), "it is named")[0]["message"]
            assert not run.leader.ended


def test_a_script_that_has_logged_and_then_hangs_cannot_keep_the_syncer_from_exiting(tmp_path: Path) -> None:
    model = nn.Linear(4, 4)
    with syncer_run(tmp_path, steps=6, fragments=2, overlap=1) as run:
        run.stop()
        run.start(drain_seconds=600.0, drain_most_seconds=2.0)
        with join(model, None, address=run.address, run="run", job=Job(steps=6)) as session:
            session.log(lr=0.1)
            while session.step(1):
                model.weight.data += 1
            wait_for(lambda: run.has_exited, "the syncer exits while the session is open")
    assert RunFolder(tmp_path).summary()["state"] == "finished"


def test_the_syncer_limits_senders_names_steps_and_rate_and_survives_a_full_disk(tmp_path: Path) -> None:
    with logged(tmp_path) as events, syncer_run(tmp_path) as run:
        learner = run.learner("a", merges=0)
        own = learner.wait_joined().adapter.incarnation

        def send(*names: str, step: int = 1, value: float = 1.0, incarnation: int = own) -> None:
            values = tuple((name, step, value) for name in names)
            learner.forge(Metrics(run="run", name="a", incarnation=incarnation, values=values))

        send("stranger", incarnation=own + 1)
        send("<script>")
        send("nan", value=math.nan)
        send(*(f"many{number}" for number in range(MAX_METRIC_NAMES + 1)))
        names = [f"m{number}" for number in range(MAX_METRIC_NAMES)]
        send(*names, step=2**53)
        send("another", "m0", value=2.0)
        wait_for(lambda: run.rejected["names"], "the last message is handled")
        assert (run.rejected["stranger"], run.rejected["field"]) == (1, 3)
        wait_for(lambda: newest(tmp_path).get("m0") == 2.0, "its valid part is recorded")
        assert newest(tmp_path) == dict.fromkeys(names, 1.0) | {"m0": 2.0}
        assert max(row["step"] for row in RunFolder(tmp_path).logged()) == run.settings.steps

        os.truncate(RunFolder(tmp_path).logged_file, LOGGED_FILE_BYTES)
        send("m1", value=3.0)
        wait_for(lambda: (tmp_path / "logged.1.jsonl").exists() and newest(tmp_path) == {"m1": 3.0}, "it is rotated")

        RunFolder(tmp_path).logged_file.unlink()
        RunFolder(tmp_path).logged_file.symlink_to("/dev/full")
        for _ in range(200):
            send("m0")
        wait_for(lambda: run.rejected["rate"] > 100, "the flood is rejected")
        assert len(events("metrics_not_saved")) == 1
        learner.merge()


def test_a_learner_with_too_many_names_can_still_log_its_evaluation_loss(tmp_path: Path) -> None:
    with syncer_run(tmp_path, fragments=2, overlap=1) as run:
        with join(nn.Linear(4, 4), None, address=run.address, run="run") as session:
            session.log({f"grad_norm/{layer}": 1.0 for layer in range(100)})
            wait_for(lambda: len(newest(tmp_path)) == MAX_METRIC_NAMES, "the names are used up")
            session.log(eval_loss=0.1)
        run.stop()
    assert RunFolder(tmp_path).summary()["logged"]["eval_loss"]["value"] == 0.1


WITHOUT_CLOSE = """
import sys, torch, decoupled_diloco
model = torch.nn.Linear(4, 4)
session = decoupled_diloco.join(model, None, address=sys.argv[1], run="run", job=decoupled_diloco.Job(steps=6))
while session.step(1):
    model.weight.data += 1
session.log(eval_loss=1.5)
"""


def test_a_script_that_exits_without_close_leaves_the_finished_run(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=6, fragments=2, overlap=1) as run:
        run.stop()
        run.start(drain_seconds=600.0)
        subprocess.run([sys.executable, "-c", WITHOUT_CLOSE, run.address], check=True, timeout=120)
        wait_for(lambda: run.leader.ended, "the syncer exits without waiting for its timeout")
    assert RunFolder(tmp_path).summary()["logged"] == {"eval_loss": {"step": 6, "value": 1.5}}
