"""`diloco rescue` as a user runs it: separate processes, built-in learners, and a broker with keys."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from decoupled_diloco.common.registry.registry import read_status
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from keyed import RUN, START_SECONDS, KeyedRun
from run import TEXT, Process
from waiting import wait_for


@pytest.mark.chaos
@pytest.mark.xdist_group("4")
def test_the_command_that_the_error_names_finishes_the_run(tmp_path: Path, request: pytest.FixtureRequest) -> None:
    redis, folder = EmbeddedRedis(tmp_path), RunFolder(tmp_path / "runs" / RUN)
    redis.start()
    request.addfinalizer(redis.stop)
    with KeyedRun(tmp_path) as run:
        setup, options = folder.setup(), ["--broker", str(run.address), "--key", str(run.files["syncer"])]
        run.processes["syncer"].child.kill()
        run.processes["syncer"].wait()
        shutil.rmtree(folder.path)
        steps = [row["step"] for row in run.events("merged")]
        with Process(tmp_path, "syncer", *options, "--data", TEXT) as restarted:  # it leaves default settings behind
            assert restarted.wait(START_SECONDS) == 2
            assert "`diloco rescue`" in restarted.output

        folder.log("syncer").parent.mkdir(parents=True, exist_ok=True)
        folder.log("syncer").symlink_to(tmp_path / "syncer.jsonl")  # the rescue continues the log that `up` reads
        environment = {"DILOCO_REDIS": redis.url}
        with Process(tmp_path, "rescue", *options, environment=environment) as rescue:
            run.processes["syncer"] = rescue
            rescue.wait_for_output("syncer_started", START_SECONDS)
            wait_for(lambda: len(read_status(redis.url, RUN)["learners"]) == 2, "Redis has the ledger", 5)
            assert run.events("rescued")[0]["step"] >= steps[-2], "the last update may not have left the syncer"
            assert folder.setup() == setup
            run.wait_for_merges(4, "the run continues")
            with Process(tmp_path, "stop", RUN, *options) as stop:
                assert stop.wait(START_SECONDS) == 0
            assert [run.processes[name].wait() for name in ("syncer", *run.names)] == [0, 0, 0]
        assert folder.model.is_file()
