"""Crashes, reboots, damaged files and repeated runs.

Restarting the engine stops every container on the machine. So the test that does is skipped unless
TEST_RESTART_ENGINE has a command for it, such as `sudo systemctl restart docker`.
"""

from __future__ import annotations

import json
import os
import re
import shutil
from collections import defaultdict
from pathlib import Path

import pytest
from composed import FILE, FOR_EVER, ROOT, START_SECONDS, Project, no_engine, run
from facts import assert_mentions
from waiting import wait_for

pytestmark = [pytest.mark.compose, pytest.mark.timeout(1500)]

RESTART_ENGINE = os.environ.get("TEST_RESTART_ENGINE", "")


def restart_engine() -> None:
    run("sh", "-c", RESTART_ENGINE, seconds=300)
    wait_for(lambda: not no_engine(), "the engine is back", START_SECONDS)


def assert_stays_down_after_a_reboot(project: Project) -> None:
    assert project.wait_for_exit_codes() == {0}
    before = [row["State"]["StartedAt"] for row in project.containers()]
    restart_engine()  # it starts containers before it accepts requests
    assert [row["State"]["StartedAt"] for row in project.containers()] == before


def wait_for_new_learner(project: Project, known: set[str]) -> None:
    known |= wait_for(lambda: project.learners() - known, "a restarted learner has joined", START_SECONDS)


def with_command(place: Path, command: str, **variables: str) -> Project:
    place.chmod(0o777)
    files = [FILE, "compose/compose.command.yaml"]
    return Project(small=False, files=files, project=str(place), command=command, **variables)


@pytest.mark.skipif(not RESTART_ENGINE, reason="TEST_RESTART_ENGINE does not allow a restart of the engine")
def test_a_run_survives_twenty_kills_and_a_reboot_but_stays_down_when_paused_or_finished() -> None:
    with Project(steps=FOR_EVER) as project:
        project.up()
        wait_for(lambda: len(project.learners()) == 2, "both learners have joined", START_SECONDS)
        known = project.learners()
        for _ in range(10):
            project.kill(project.containers("syncer")[0]["Id"])
            project.kill(project.containers("learner")[0]["Id"])
            wait_for_new_learner(project, known)
            project.wait_for_merges()
        assert (project.restarts("syncer"), project.restarts("learner")) == (10, 10)

        restart_engine()
        wait_for(lambda: len(project.learners() - known) == 2, "redis-cli lists both learners", START_SECONDS)
        project.wait_for_merges()

        project.compose("stop")
        assert_stays_down_after_a_reboot(project)
        project.up()
        project.wait_for_merges()
        wait_for(lambda: len(project.learners()) == 2, "both learners have joined", START_SECONDS)
        project.compose("exec", "-T", "syncer", "diloco", "stop", "run")
        assert_stays_down_after_a_reboot(project)

        summary = json.loads(project.result("summary.json"))
        events = [json.loads(line) for line in project.result("logs/syncer.jsonl").splitlines()]
    assert summary["state"] == "finished"
    published = defaultdict(list)
    for event in events:
        if event["event"] == "merged":
            published[event["fragment"]].append(event["version"])
    for fragment, final_version in enumerate(summary["versions"]):
        assert published[fragment] == sorted(set(published[fragment])), "a published version was lost and merged again"
        assert published[fragment][-1] == final_version


def test_a_run_resumes_after_damage_to_the_files_of_redis() -> None:
    def in_volume(script: str) -> str:
        return project.compose("run", "--rm", "-T", "--entrypoint", "sh", "keys", "-c", script).stdout

    def resume_after(damage: str) -> None:
        project.compose("stop")
        in_volume(damage)
        project.up()
        project.wait_for_merges()

    with Project(steps=FOR_EVER, learners="1") as project:
        project.up()
        project.wait_for_merges()
        project.redis("SET", "witness", "kept")

        resume_after("head -c 4096 /dev/zero >> $(ls /data/appendonlydir/*.incr.aof)")
        assert project.redis("GET", "witness") == ["kept"]

        resume_after("echo garbage > $(ls /data/appendonlydir/*.manifest)")
        assert project.redis("GET", "witness") == []
        assert project.hash("dd:run:metrics")["term"] == "3"
        assert len(in_volume("grep -l witness /data/damaged-*/original/*").split()) == 2, "nothing is deleted"


def test_early_stopping_ends_the_run_and_a_second_up_is_refused(place: Path) -> None:
    shutil.copy(ROOT / "tests/support/stopping_learner.py", place / "train.py")
    with with_command(place, "python train.py", exit_when_idle_seconds="10") as project:
        first, second = re.findall(r"weights=\S+", project.compose("up", "--no-build").stdout)
        assert first == second
        assert project.wait_for_exit_codes() == {0}
        results = [project.result(name) for name in ("model.safetensors", "summary.json")]

        for _ in range(2):
            refused = project.compose("up", "--no-build", check=False)
            assert refused.returncode != 0
            assert_mentions(refused.stdout + refused.stderr, "DILOCO_RUN", "/results/run/model.safetensors")
            assert project.wait_for_exit_codes() == {0, 2}
        assert project.compose("logs", "learner").stdout.count("weights=") == 2
        assert [project.result(name) for name in ("model.safetensors", "summary.json")] == results

        project.environment["DILOCO_SERVE_FINISHED"] = "true"
        project.environment["DILOCO_COMMAND"] = "sh -c 'sleep 35; exec python train.py'"  # longer than drain_seconds
        assert set(re.findall(r"weights=\S+", project.compose("up", "--no-build").stdout)) == {first}


def test_a_command_that_always_crashes_runs_once_for_each_up(place: Path) -> None:
    with with_command(place, "sh -c 'echo start >> starts; exit 42'", learners="1") as project:
        for attempt in (1, 2):
            project.up()
            assert project.wait_for_exit_codes("learner") == {42}
            assert (place / "starts").read_text().split() == ["start"] * attempt
        assert_mentions(project.compose("logs", "--tail=1", "learner").stdout, "gave up", 42)
