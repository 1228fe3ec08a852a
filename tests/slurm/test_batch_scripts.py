"""The batch scripts in deploy/slurm/, on real Slurm."""

from __future__ import annotations

import json
import re
import socket
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.net.auth_keys import new_key
from decoupled_diloco.common.net.connection_monitor import Refusal
from decoupled_diloco.common.run.folder import RunFolder
from facts import assert_mentions
from run import FOR_EVER, MODEL, SCHEDULE, TEXT
from slurm_cluster import SCRIPTS, Cluster, Job, eventually

pytestmark = [pytest.mark.slurm, pytest.mark.timeout(900)]

BUILT_IN = [*MODEL, *SCHEDULE, "--data", TEXT, "--no-evaluator"]
DELIVERED = "last_deltas_delivered"
STARTED = "starting slurm-"
"""Printed with the name of the learner each time that a job starts it."""


def events(cwd: Path, kind: str) -> list[dict[str, Any]]:
    """The syncer's events of one kind, in run `it`."""
    log = RunFolder(cwd / "runs" / "it").log("syncer")
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return [row for row in map(json.loads, lines) if row["event"] == kind]


def wait_for_merges(cwd: Path, *learners: Job) -> None:
    """Wait for a new merge with a delta of each of `learners`."""
    names, before = {f"slurm-{job.id.replace('_', '-')}" for job in learners}, len(events(cwd, "merged"))

    def merged() -> set[str]:
        return {name for row in events(cwd, "merged")[before:] for name in row["learners"].split(",")}

    eventually(lambda: names <= merged(), f"deltas of {names} are merged")


def wait_for_cycle(cwd: Path, fragments: int) -> None:
    """Wait for a new merge of every fragment. Until then, the syncer may still hold a learner's earlier last deltas."""
    before = len(events(cwd, "merged"))
    eventually(lambda: len({row["fragment"] for row in events(cwd, "merged")[before:]}) == fragments, "a cycle passes")


def approach_time_limit(job: Job) -> None:
    """Lower the time limit until Slurm has sent the signal that the script asks for. It checks every 30 s."""
    _, minutes_used, _ = job.field("RunTime").split(":")
    job.update(f"TimeLimit={int(minutes_used) + 2}")  # a limit that has already passed would end the job at once
    job.wait_for_output("the time limit is near")
    eventually(lambda: job.field("Restarts") == "1", f"job {job.id} is requeued")
    job.update("TimeLimit=60")


def test_a_requeued_learner_hands_in_its_last_deltas_and_rejoins(slurm: Cluster, tmp_path: Path) -> None:
    array = slurm.submit(tmp_path, "learners.sbatch it", DILOCO_DATA=TEXT)
    requeued, other = array.task(1), array.task(2)
    requeued.wait_for_output("waiting for the hub")
    # With this quorum, the run cannot finish unless the learner returns.
    hub = slurm.submit(tmp_path, "hub.sbatch it --steps 360 --quorum 2", *BUILT_IN)
    wait_for_merges(tmp_path, requeued, other)

    slurm.call("scontrol", "requeue", requeued.id)

    assert [job.wait() for job in (requeued, other, hub)] == [("COMPLETED", 0, 1), *[("COMPLETED", 0, 0)] * 2]
    assert DELIVERED in requeued.output
    assert any(row["contributors"] == 3 for row in events(tmp_path, "merged")), "no last delta was merged"
    folder = RunFolder(tmp_path / "runs" / "it")
    assert folder.has_finished(360)
    assert folder.model.is_file()

    late = slurm.submit(tmp_path, "--array=1 learners.sbatch it").task(1)
    assert late.wait() == ("COMPLETED", 0, 0)
    assert STARTED not in late.output
    assert_mentions(late.output, "run it", "finished")


def test_learners_follow_a_hub_that_is_requeued_to_a_different_address(slurm: Cluster, tmp_path: Path) -> None:
    hub = slurm.submit(tmp_path, f"hub.sbatch it --steps {FOR_EVER} --preset paper", *BUILT_IN)
    learner = slurm.submit(tmp_path, "--array=1 learners.sbatch it --data", TEXT).task(1)
    wait_for_merges(tmp_path, learner)
    node, address = hub.field("NodeList"), (tmp_path / "runs" / "it" / "address").read_text()

    slurm.call("scontrol", "requeuehold", hub.id)
    eventually(lambda: hub.field("JobState") == "PENDING", "the hub has stopped")
    assert events(tmp_path, "syncer_stopped")
    # All nodes have this machine's name, so only a taken port changes the address.
    with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))):
        hub.update(f"ExcNodeList={node}")
        slurm.call("scontrol", "release", hub.id)
        learner.wait_for_output(STARTED, times=2)
        wait_for_merges(tmp_path, learner)
    assert hub.field("NodeList") != node

    slurm.call("diloco", "stop", "it", "--timeout", "60", cwd=tmp_path)
    assert [learner.wait(), hub.wait()] == [("COMPLETED", 0, 0), ("COMPLETED", 0, 1)]
    versions = [(row["fragment"], row["version"]) for row in events(tmp_path, "merged")]
    assert len(set(versions)) == len(versions), "a merge was undone"


def test_learners_and_the_hub_requeue_themselves_before_the_time_limit(slurm: Cluster, tmp_path: Path) -> None:
    hub = slurm.submit(tmp_path, f"hub.sbatch it --steps {FOR_EVER}", *BUILT_IN)
    array = slurm.submit(tmp_path, "learners.sbatch it", DILOCO_DATA=TEXT)
    other, last = array.task(1), array.task(2)
    wait_for_merges(tmp_path, other, last)
    assert last.field("ArrayJobId") == slurm.call("squeue", "-h", "-j", last.id, "-o", "%A")

    approach_time_limit(last)
    assert DELIVERED in last.output
    approach_time_limit(hub)
    assert events(tmp_path, "syncer_stopped")
    wait_for_merges(tmp_path, other, last)

    slurm.call("scancel", other.id)
    state, _, requeues = other.wait()
    assert (state, requeues) == ("CANCELLED", 0)
    assert DELIVERED in other.output
    slurm.call("diloco", "stop", "it", "--timeout", "60", cwd=tmp_path)
    assert [last.wait(), hub.wait()] == [("COMPLETED", 0, 1)] * 2


def test_a_learner_of_two_nodes_hands_in_its_last_deltas_and_rejoins(slurm: Cluster, tmp_path: Path) -> None:
    example = SCRIPTS.parents[1] / "examples" / "fsdp.py"
    hub = slurm.submit(tmp_path, f"hub.sbatch it --steps {FOR_EVER}")
    learner = slurm.submit(tmp_path, "torchrun.sbatch it", str(example))
    wait_for_merges(tmp_path, learner)
    assert learner.field("NumNodes") == "2"

    slurm.call("scontrol", "requeue", learner.id)
    learner.wait_for_output(STARTED, times=2)
    assert learner.output.count(DELIVERED) == 1
    wait_for_cycle(tmp_path, events(tmp_path, "seeded")[0]["fragments"])

    slurm.call("scancel", "--batch", "--signal=USR1", learner.id)  # as before the time limit
    learner.wait_for_output(STARTED, times=3)
    assert learner.output.count(DELIVERED) == 2
    wait_for_merges(tmp_path, learner)

    slurm.call("diloco", "stop", "it", "--timeout", "60", cwd=tmp_path)
    assert [learner.wait(), hub.wait()] == [("COMPLETED", 0, 2), ("COMPLETED", 0, 0)]
    *_, first_rank, second_rank = (line for line in learner.output.splitlines() if ": loss " in line)
    assert first_rank == second_rank


def test_failing_jobs_end_instead_of_restarting_forever(slurm: Cluster, tmp_path: Path) -> None:
    def learner(*arguments: str, **variables: str) -> Job:
        return slurm.submit(tmp_path, "--array=1 learners.sbatch", *arguments, **variables).task(1)

    slurm.submit(tmp_path, "hub.sbatch it")
    misspelled = slurm.submit(tmp_path, "hub.sbatch other --stpes 5")
    rejected = learner("it")  # the hub expects a script, not the built-in learner
    crashing = learner("it", "--", "sh", "-c", "echo crash of {learner}; exit 1", ARRAY_NAME="spot")
    without_hub = learner("other", HUB_WAIT_SECONDS="1")

    assert misspelled.wait() == ("FAILED", 2, 0)
    assert rejected.wait() == ("FAILED", 2, 0)
    assert rejected.output.count(STARTED) == 1
    assert crashing.wait() == ("FAILED", 1, 0)
    assert crashing.output.count("crash of slurm-spot-1\n") == 3
    assert without_hub.wait() == ("FAILED", 3, 0)

    new_key(tmp_path / "keys", role="learner", run="it", name="remote").save(tmp_path / "wrong.key")
    address = (tmp_path / "runs/it/address").read_text().strip()
    wrong_key = learner("it", DILOCO_BROKER=address, DILOCO_KEY=str(tmp_path / "wrong.key"))
    assert wrong_key.wait() == ("FAILED", 2, 0)
    assert Refusal.OTHER_BROKER.value.format(file=tmp_path / "wrong.key") in wrong_key.output


def test_a_learner_frees_its_node_while_the_hub_is_queued(slurm: Cluster, tmp_path: Path) -> None:
    slurm.submit(tmp_path, "--hold hub.sbatch it")
    learner = slurm.submit(tmp_path, "--array=1 learners.sbatch it", HUB_WAIT_SECONDS="1").task(1)
    learner.wait_for_output("the hub is queued")
    eventually(lambda: learner.field("Restarts") != "0", "the learner is requeued")


def test_a_command_that_ignores_sigterm_is_still_requeued(slurm: Cluster, tmp_path: Path) -> None:
    slurm.submit(tmp_path, "hub.sbatch it")
    command = ["--", "sh", "-c", "trap '' TERM; echo stubborn; sleep 900"]
    learner = slurm.submit(tmp_path, "--array=1 learners.sbatch it", *command, STOP_SECONDS="1").task(1)
    learner.wait_for_output("stubborn")
    slurm.call("scancel", "--batch", "--signal=USR1", learner.id)
    eventually(lambda: learner.field("Restarts") != "0", "the learner is requeued")


def test_a_preempted_hub_is_requeued_and_a_cancelled_one_is_not(slurm: Cluster, tmp_path: Path) -> None:
    preempted, cancelled = (slurm.submit(tmp_path, "hub.sbatch", run) for run in ("one", "two"))
    for hub in (preempted, cancelled):
        hub.wait_for_output("join:")
    slurm.call("scancel", "--signal=TERM", preempted.id)  # as at the start of a preemption's grace time
    slurm.call("scancel", cancelled.id)
    eventually(lambda: preempted.field("Restarts") == "1", "the hub is requeued")
    state, _, requeues = cancelled.wait()
    assert (state, requeues) == ("CANCELLED", 0)


def test_early_stopping_ends_the_run_and_a_second_hub_has_no_work(slurm: Cluster, tmp_path: Path) -> None:
    script = Path(__file__).parents[1] / "support" / "stopping_learner.py"
    hub = slurm.submit(tmp_path, "hub.sbatch it --wait-for 2")
    array = slurm.submit(tmp_path, "learners.sbatch it -- python", str(script))
    learners = [array.task(1), array.task(2)]
    assert [job.wait() for job in (*learners, hub)] == [("COMPLETED", 0, 0)] * 3
    first, second = re.findall(r"weights=\S+", "".join(job.output for job in learners))
    assert first == second

    again = slurm.submit(tmp_path, "hub.sbatch it")
    assert again.wait() == ("COMPLETED", 0, 0)
    assert_mentions(again.output, "model.safetensors", "already finished", "--run")
