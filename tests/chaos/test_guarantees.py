"""The guarantees of docs/operate/failures.md, on real processes, with an observer on the brokers as the oracle.

`make test` runs the short cases. `make chaos` runs the full counts in four groups of similar length, checks the time
limits too, and prints the results.
"""

from __future__ import annotations

import json
import math
import random
import shutil
import signal
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import cycle, pairwise
from pathlib import Path
from statistics import median
from typing import Any

import pytest
from decoupled_diloco.common.errors import Superseded
from decoupled_diloco.common.process.signals import execute
from decoupled_diloco.common.run.folder import CHECKPOINT, MANIFEST
from decoupled_diloco.common.tensors.kernels import FROM_PARAMETERS, load_kernels
from diloco_lab.benchmarks.chaos.cluster import KEYS, TOKENS, Cluster, Task
from diloco_lab.benchmarks.settings import ChaosBench
from diloco_lab.cli.commands import run_command
from tripwire import Tripwire

USUAL = ChaosBench(learners=2, million=0.02, step_seconds=0.2, fragments=24)
"""The default schedule, and about the step time of `diloco up`."""
HURRIED = ("--lease-seconds", 1, "--checkpoint-every", 6)
APPEND, SAVE, RENEW, ANYWHERE = "Log.append", "Checkpoints.save", "Lease._renew", "anywhere"
RECOVERY = TAKE_OVER, RESTORE, REPLAY = "Log.take_over", "Checkpoints.restore", "Log.read"
FILE_OPERATIONS = {APPEND: 15, SAVE: 45, RENEW: 5, TAKE_OVER: 8, RESTORE: 8, REPLAY: 2, ANYWHERE: 1}
"""From how many file operations of each function the point of a fault is drawn."""


def full(*values: object, group: int) -> Any:
    return pytest.param(*values, marks=[pytest.mark.chaos, pytest.mark.xdist_group(str(group))])


@pytest.fixture
def plan(tmp_path: Path) -> ChaosBench:
    return ChaosBench(learners=2, million=0.004, sync_every=6, fragments=3, logs=tmp_path)


def events(cluster: Cluster, name: str, kind: str) -> list[dict[str, Any]]:
    path = cluster.log_file(name)
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in lines if f'"event":"{kind}"' in line]


def start_spare(cluster: Cluster, name: str, prepare: Task | None = None) -> None:
    before = len(events(cluster, name, "spare_waiting"))
    cluster.launch(name, prepare)
    cluster.until(lambda: len(events(cluster, name, "spare_waiting")) > before, f"{name} to wait as a spare")


def cold_start(cluster: Cluster, site: int) -> Task:
    """Replace the forked process with a new interpreter, which has to import torch."""
    arguments = ["--log-file", cluster.log_file(f"syncer-{site}"), *cluster.syncer_arguments(site)]
    return partial(execute, [sys.executable, "-m", "decoupled_diloco.cli", *map(str, arguments)])


def finish_and_verify(cluster: Cluster, site: int = 1) -> dict[str, Any]:
    cluster.wait_for_new_work()
    summary, history = cluster.finish(site), cluster.history
    assert list(history.violations()) == []
    assert not history.keyframes
    assert history.missed == 0
    assert list(history.ledger_violations(summary, cluster.trained())) == []
    print(
        f"{len(history.updates)} versions, none lost or changed; no keyframe fetched; "
        f"the ledger is exact: {summary['tokens_merged']} of {summary['tokens_reported']} tokens merged"
    )
    return summary


def spread(seconds: list[float]) -> str:
    return f"median {median(seconds):.1f} s, maximum {max(seconds):.1f} s"


# --- kills -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("kills", [6, full(200, group=1)])
def test_a_killed_syncer_loses_nothing_that_it_published(plan: ChaosBench, kills: int) -> None:
    chance, order = random.Random(kills), (SAVE, APPEND, TAKE_OVER, RESTORE, REPLAY, ANYWHERE, APPEND, SAVE)
    functions = [order[kill % len(order)] for kill in range(kills)]
    functions[len(order) :] = chance.sample(functions[len(order) :], len(functions[len(order) :]))
    with Cluster(plan, *HURRIED) as cluster:
        hits: list[tuple[str, str]] = []
        for kill, function in enumerate(functions):
            skip = chance.randrange(FILE_OPERATIONS[function])
            wire = Tripwire(cluster.folder / f"wire-{kill}", function, skip, signal.SIGKILL)
            if kill:
                wire.arm()
                cluster.launch("syncer-1", wire.install)
            else:
                cluster.start_all(wire.install)
                wire.arm()
            hits.append(await_kill(cluster, wire, chance.random()))
        cluster.launch("syncer-1")
        finish_and_verify(cluster)
        assert not events(cluster, "syncer-1", "checkpoint_damaged")
    counts = Counter(function for function, _ in hits)
    print(f"{len(hits)} kills at {len(set(hits))} different points: {dict(counts)}")
    assert all(counts[function] >= max(1, kills // 16) for function in order)


def await_kill(cluster: Cluster, wire: Tripwire, delay_seconds: float) -> tuple[str, str]:
    """Return where the syncer died. One that can no longer reach its tripwire is killed at a random time."""
    cluster.may_exit.add("syncer-1")
    term = cluster.history.term
    if wire.function in (*RECOVERY, ANYWHERE):
        cluster.until(lambda: wire.tripped_at or cluster.history.term > term, "the syncer to recover or die")
        if not wire.tripped_at:
            cluster.observe(delay_seconds)
            cluster.send("syncer-1", signal.SIGKILL)
    assert cluster.exit_code("syncer-1") == -signal.SIGKILL
    return wire.function if wire.tripped_at else ANYWHERE, wire.tripped_at


@pytest.mark.parametrize("kills", [full(20, group=3)])
def test_merging_continues_while_a_learner_is_killed_every_15_seconds(tmp_path: Path, kills: int) -> None:
    chance = random.Random(0)
    plan = replace(USUAL, learners=4, logs=tmp_path)
    with Cluster(plan) as cluster:
        cluster.start_all()
        began = time.monotonic()
        for kill in range(1, kills + 1):
            cluster.send(name := chance.choice(cluster.learners), signal.SIGKILL)
            cluster.observe(5)
            cluster.launch(name)
            cluster.observe(began + 15 * kill - time.monotonic())
        times = [at for at in cluster.history.merged_at if at >= began]
        summary = finish_and_verify(cluster)
    gaps = [later - earlier for earlier, later in pairwise(times)]
    observed = 1 - sum(max(0.0, gap - 2 * plan.step_seconds) for gap in gaps) / sum(gaps)
    print(f"{kills} kills: uptime {summary['uptime']}, by the observer {observed:.4f}; longest pause {max(gaps):.2f} s")
    assert min(summary["uptime"], observed) >= 0.99


# --- failover --------------------------------------------------------------------------------------------------------
def lose_site(cluster: Cluster, site: int) -> None:
    cluster.send(f"syncer-{site}", signal.SIGKILL)
    cluster.send(f"broker-{site}", signal.SIGKILL)
    shutil.rmtree(cluster.folder / f"syncer-{site}")


@pytest.mark.parametrize("million", [full(10, group=3)])
def test_a_spare_merges_soon_after_the_leader_its_broker_and_its_disk_are_lost(tmp_path: Path, million: int) -> None:
    """With the default lease and checkpoint interval, shortly before a checkpoint, so that the log is long."""
    plan = replace(USUAL, million=million, logs=tmp_path)
    with Cluster(plan, sites=2) as cluster:
        load_kernels(FROM_PARAMETERS)  # or every process would compile them on a fresh checkout
        cluster.start_all()
        start_spare(cluster, "syncer-2", cold_start(cluster, 2))
        cluster.until(lambda: (step := int(cluster.status()["step"])) > 100 and step % 100 >= 85, "a long log")
        lost_at = time.monotonic()
        lose_site(cluster, 1)
        cluster.wait_for_new_work()
        seconds = time.monotonic() - lost_at
        print(f"{million} M parameters: the spare merged new work of every learner {seconds:.1f} s after the loss")
        finish_and_verify(cluster, 2)
        assert len(cluster.trained()) == plan.learners
    assert seconds <= 15


@pytest.mark.parametrize("trials", [2, full(50, group=2)])
def test_a_frozen_leader_commits_nothing_after_the_takeover(plan: ChaosBench, trials: int) -> None:
    """Each syncer has its own broker, so that the old leader cannot learn of the takeover from a heartbeat."""
    chance, order = random.Random(trials), (APPEND, SAVE, APPEND, RENEW)
    with Cluster(plan, *HURRIED, sites=2) as cluster:
        wires = [
            Tripwire(
                cluster.folder / f"wire-{n}", function, chance.randrange(FILE_OPERATIONS[function]), signal.SIGSTOP
            )
            for n, function in zip(range(trials + 1), cycle(order), strict=False)
        ]
        cluster.start_all(wires[0].install)
        old, new, seconds = "syncer-1", "syncer-2", []
        for trial in range(trials):
            start_spare(cluster, new, wires[trial + 1].install)
            wires[trial].arm()
            cluster.until(partial(is_frozen, cluster.pid(old)), "the leader to freeze")
            frozen_at = time.monotonic()
            cluster.wait_for_new_work()
            seconds.append(time.monotonic() - frozen_at)
            for _ in range(0 if trial % 5 else 2):
                wait_for_truncation(cluster)
            wake_deposed_leader(cluster, old, new)
            old, new = new, old
        finish_and_verify(cluster, 1 + trials % 2)
        assert cluster.history.term == trials + 1
    counts = dict(Counter(wire.function for wire in wires[:trials]))
    print(f"{trials} leaders frozen in {counts} committed nothing; {math.ceil(trials / 5)} woke after two truncations")
    print(f"from the freeze to a merge, with a lease of 1 s: {spread(seconds)}")


def is_frozen(pid: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError):  # a thread has just exited
        return all("\nState:\tT" in path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/status"))
    return False


def wait_for_truncation(cluster: Cluster) -> None:
    newest = max(cluster.storage.glob("log/*"))
    cluster.until(lambda: not newest.exists(), f"the truncation of entry {newest.name}")


def wake_deposed_leader(cluster: Cluster, old: str, new: str) -> None:
    """The new leader is frozen meanwhile, so every change to the storage or to Redis is the old leader's."""
    cluster.until(lambda: cluster.status().get("term") == str(cluster.history.term), "the new leader's status")
    cluster.send(new, signal.SIGSTOP)
    cluster.until(partial(is_frozen, cluster.pid(new)), "the new leader to freeze")
    log, shown = set(cluster.storage.glob("log/*")), redis_contents(cluster)
    # The old leader may finish deleting what was obsolete before the takeover.
    complete = sorted(path.parent for path in cluster.storage.glob(f"{CHECKPOINT}*/{MANIFEST}"))
    kept = [path for path in complete if int(path.name.split("-")[1]) == cluster.history.term] or complete[-1:]
    covered = int(kept[0].name.split("-")[-1]) if kept else 0
    files = [path for folder in kept for path in folder.iterdir()] + [path for path in log if int(path.name) > covered]
    contents = [path.read_bytes() for path in files]
    cluster.send(old, signal.SIGCONT)
    assert cluster.exit_code(old) == Superseded.exit_code
    assert set(cluster.storage.glob("log/*")) <= log
    assert [path.read_bytes() for path in files] == contents
    assert redis_contents(cluster) == shown
    cluster.send(new, signal.SIGCONT)


def redis_contents(cluster: Cluster) -> dict[str, object]:
    client = cluster.redis
    readers = {
        "hash": client.hgetall,
        "string": client.get,
        "stream": partial(client.xrevrange, count=1),
        "zset": partial(client.zrange, start=0, end=-1, withscores=True),
    }
    return {key: readers[client.type(key)](key) for key in client.keys(KEYS.all)}


# --- Redis and new learners ------------------------------------------------------------------------------------------
@pytest.mark.parametrize("limit_seconds", [full(5, group=3)])
def test_redis_is_right_and_a_learner_joins_after_a_restart_and_a_takeover(
    plan: ChaosBench, limit_seconds: float
) -> None:
    with Cluster(plan, *HURRIED, sites=2) as cluster:
        cluster.start_all()
        cluster.send("syncer-1", signal.SIGKILL)
        cluster.launch("syncer-1")
        assert seconds_until_ready(cluster, "syncer-1", "restart") <= limit_seconds
        cluster.send("syncer-1", signal.SIGKILL)
        cluster.launch("syncer-1", cold_start(cluster, 1))
        seconds_until_ready(cluster, "syncer-1", "restart, including the import of torch")

        start_spare(cluster, "syncer-2")
        lose_site(cluster, 1)
        assert seconds_until_ready(cluster, "syncer-2", "takeover, including a lease of 1 s") <= limit_seconds
        finish_and_verify(cluster, 2)


def seconds_until_ready(cluster: Cluster, leader: str, what: str) -> float:
    """Return the time until Redis is right and a new learner holds the model."""
    began, known, name = time.monotonic(), len(cluster.trained()), f"learner-{len(cluster.trained()) + 1}"
    cluster.launch(name)
    cluster.until(partial(is_redis_right, cluster, leader), f"Redis to agree with the observer after the {what}")
    agreed = time.monotonic() - began
    cluster.until(lambda: len(cluster.trained()) > known, f"a learner to join after the {what}")
    joined = time.monotonic() - began
    print(f"{what}: Redis was right after {agreed:.1f} s, and a new learner had joined after {joined:.1f} s")
    cluster.learners.append(name)
    cluster.wait_for_new_work()
    cluster.wait_for_cycle()
    return joined


def is_redis_right(cluster: Cluster, leader: str) -> bool:
    transaction, history = cluster.redis.pipeline(), cluster.history
    for key in (KEYS.metrics, *map(KEYS.learner_metrics, cluster.learners)):
        transaction.hgetall(key)
    run, *learners = transaction.execute()
    if not run.get("leader", "").endswith(f":{cluster.pid(leader)}") or not run.get("durable_version"):
        return False
    version, heartbeat = int(run["durable_version"]), history.first_heartbeats[history.term]
    merged = history.merged_tokens(version)
    return (
        int(run["term"]) == heartbeat.term
        and int(run["step"]) >= heartbeat.t
        and sum(heartbeat.versions) <= version <= sum(history.versions)
        and int(run["tokens_merged"]) == merged.total()
        and [(row.get("state"), row.get("tokens_merged")) for row in learners]
        == [("live", str(merged[name])) for name in cluster.learners]
    )


# --- storage ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("seconds", [full(60, group=4)])
def test_learners_train_on_while_the_storage_is_away_and_merging_resumes(tmp_path: Path, seconds: int) -> None:
    plan = replace(USUAL, logs=tmp_path)
    with Cluster(plan, sites=2) as cluster:
        cluster.start_all()
        start_spare(cluster, "syncer-2")
        history, away = cluster.history, cluster.storage.rename(cluster.folder / "away")
        cluster.until(lambda: str(cluster.storage) in cluster.status()["blocked"], "the status to name the storage")
        versions, before = list(history.versions), cluster.trained()
        cluster.observe(seconds)
        assert history.versions == versions
        after, back_at = cluster.trained(), time.monotonic()
        away.rename(cluster.storage)
        cluster.wait_for_new_work()
        resumed = time.monotonic() - back_at
        cluster.wait_for_cycle()
        assert history.term == 1, "the spare must not depose a healthy leader"
        finish_and_verify(cluster)
    trained, lost = sum(after.values()) - sum(before.values()), history.lost_tokens(before, after)
    print(f"away for {seconds} s: merging resumed after {resumed:.1f} s; {lost} of {trained} tokens were lost")
    assert trained >= 0.8 * plan.learners * TOKENS * seconds / plan.step_seconds
    assert lost <= trained / 10, "delayed updates must not overwrite the work of the outage"


# --- the command -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("faults", "options"),
    [
        pytest.param(2, "--learners 1 --outage-seconds 0.5 --sync-every 3 --fragments 3", marks=pytest.mark.slow),
        full(12, "", group=4),
    ],
)
def test_bench_chaos_reports_each_fault(
    faults: int, options: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code = run_command(["bench", "chaos", "--json", "--faults", str(faults), "--logs", str(tmp_path), *options.split()])
    output = capsys.readouterr()
    assert code == 0, output
    rows = json.loads(output.out)["faults"]
    print(*rows, sep="\n")
    assert f"fault {faults} of {faults}: " in output.err
    assert len({(row["fault"], row["target"].partition("-")[0]) for row in rows[1:]}) == faults
    assert not any(row["keyframes"] for row in rows)
    assert all(0 <= row["tokens_lost"] < row["tokens_trained"] for row in rows)
    assert all(row["merge_pause_seconds"] >= 0.4 for row in rows if row["target"] in ("syncer-1", "broker-1"))
