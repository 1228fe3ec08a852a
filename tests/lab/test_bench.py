"""`diloco-lab bench`: each benchmark, with a tiny size, gives its documented metrics, and leaves nothing behind."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.process.limits import is_memory_backed
from facts import assert_mentions
from waiting import wait_for

SMALL = ("--million", "1", "--fragments", "1")
MACHINE = {"cores", "torch", "numba", "version", "load"}


@contextmanager
def start(*arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-m", "diloco_lab.cli", "bench", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def measured(*arguments: str) -> dict[str, Any]:
    with start(*arguments, "--json") as process:
        out, errors = process.communicate()
    assert process.returncode == 0, errors
    metrics: dict[str, Any] = json.loads(out)
    assert metrics.pop("bench") == arguments[0]
    assert set(metrics.pop("machine")) == MACHINE
    return metrics


def test_codec() -> None:
    metrics = measured("codec", "--million", "0.01")
    assert metrics["parameters"] == 9984
    assert {"copy", "digest", "int4 encode", "int4 decode", "int4 apply", "f32 encode"} <= set(metrics["work"])
    assert set(metrics["work"]["int4 encode"]) == {"ns_per_parameter", "copies", "floor_copies"}


@pytest.mark.bench
def test_merge() -> None:
    metrics = measured("merge", "--million", "1")
    assert metrics["parameters"] == 1_000_064
    assert {"2", "4", "8", "16", "2, torch", "4, flattened"} <= set(metrics["learners"])
    assert all(row["copies"] > row["floor_copies"] > 0 for row in metrics["learners"].values())


@pytest.mark.bench
def test_broker() -> None:
    rows = measured("broker", "--seconds", "0.001")["rows"]
    assert {(row["broker"], row["subscribers"]) for row in rows} == {
        (name, count) for name in ("zmq.proxy", "plain", "keyed") for count in (1, 16)
    }
    assert all(row["messages_per_second"] > 0 and row["cpu_ms_per_mib"] > 0 for row in rows)


@pytest.mark.slow
def test_wan() -> None:
    options = "--learners 2 --machines 2:rtt_ms=400,up_mbit=5 --million 0.1 --step-seconds 0.1 --steps 72"
    near, far = measured("wan", *options.split())["learners"]
    assert far["rtt_ms"] >= 400
    assert near["merged_share"] > 0
    assert near["planned_share"] == far["planned_share"] == 1, "the far learner keeps its steps during a merge"


@pytest.mark.slow
def test_sync() -> None:
    metrics = measured("sync", *SMALL, "--seconds", "0.1")
    assert metrics["seconds_per_sync"] > 0
    assert metrics["floor_seconds"] > 0
    assert set(metrics["ns_per_parameter"]) == {"syncer", "broker", "learner_network_thread", "session_step"}
    assert metrics["loopback_mb_per_sync"] > 0
    assert metrics["min_contributors"] == 2


@pytest.mark.bench
def test_stall() -> None:
    metrics = measured("stall", *SMALL, "--seconds", "0.1", "--slow-ms", "50")
    assert {"slower_s_per_cycle", "session_s_per_cycle", "session_copies", "tokens_per_second_share"} <= set(metrics)
    assert metrics["session_s_per_cycle"] > 0


@pytest.mark.bench
def test_join() -> None:
    metrics = measured("join", *SMALL)
    assert metrics["join_seconds"] > metrics["floor_seconds"] > 0


@pytest.mark.bench
def test_scale_draws_what_fits_and_names_what_does_not(tmp_path: Path) -> None:
    plot = tmp_path / "scale.png"
    metrics = measured("scale", "--sizes", "0.01,1e9", "--learners", "2,3", "--plot", str(plot))
    assert metrics["left_out_million"] == [1e9]
    assert [(row["parameters"], row["learners"]) for row in metrics["rows"]] == [(10_000, 2), (10_000, 3)]
    assert all(row["seconds"] > 0 and row["syncer_bytes"] > 0 for row in metrics["rows"])
    assert plot.read_bytes().startswith(b"\x89PNG")


@pytest.mark.bench
def test_scale_checkpoints_and_recovers_a_state_larger_than_the_syncers_memory() -> None:
    if is_memory_backed(Path(tempfile.gettempdir())):
        pytest.skip("the temporary folder is on a tmpfs")
    (row,) = measured("scale", "--sizes", "150", "--learners", "2", "--memory-gb", "1", "--recover-from", "0")["rows"]
    assert row["syncer_bytes"] < 8 * row["parameters"] < row["disk_bytes"]
    assert row["recovery_seconds"] > 0


def wait_for_stage(process: subprocess.Popen[str], stage: str) -> tuple[Path, dict[int, str]]:
    """Wait until all learners have reached `stage`; returns the benchmark's folder, and process id -> command line."""

    def children() -> dict[int, str]:
        assert process.poll() is None
        pids = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        return {int(pid): Path(f"/proc/{pid}/cmdline").read_text() for pid in pids}

    folder = wait_for(
        lambda: re.search(r"\0(/[^\0]*/diloco-bench-\w+)/run\0", "".join(children().values())), "it starts", 120
    )
    assert folder is not None
    wait_for(lambda: children() and Path(folder[1], stage).exists(), f"all learners have {stage}", 120)
    return Path(folder[1]), children()


@pytest.mark.parametrize("killed", ["syncer", "learner-1"])
@pytest.mark.bench
def test_a_dead_process_ends_the_benchmark_with_one_message(killed: str) -> None:
    with start("sync", *SMALL, "--seconds", "1000") as process:
        _, started = wait_for_stage(process, "joined")
        assert len(started) == 4
        victim = next(pid for pid, command in started.items() if f"\0{killed}\0" in command)
        os.kill(victim, signal.SIGKILL)
        out, errors = process.communicate()
    assert out == ""
    assert_mentions(errors, "diloco-lab", killed, "signal 9")
    assert errors.count("\n") == 1
    assert process.returncode == 1
    assert not any(Path(f"/proc/{pid}").exists() for pid in started)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.bench
def test_a_stop_ends_all_processes_and_removes_the_folder(number: signal.Signals) -> None:
    with start("stall", *SMALL, "--seconds", "1000") as process:
        folder, started = wait_for_stage(process, "built")
        process.send_signal(number)
        process.communicate()
    assert process.returncode == 128 + number
    assert not any(Path(f"/proc/{pid}").exists() for pid in started)
    assert not folder.exists()


def test_sizes_that_cannot_be_are_refused_before_anything_starts() -> None:
    with start("sync", "--million", "2", "--fragments", "3") as process:
        _, errors = process.communicate()
    assert process.returncode == 2
    assert "--fragments 3" in errors
    assert errors.count("\n") == 1


@pytest.mark.bench
@pytest.mark.skipif(sys.platform != "linux", reason="the soak reads /proc")
def test_soak(tmp_path: Path) -> None:
    out = tmp_path / "soak.jsonl"
    metrics = measured("soak", "--samples", "4", "--sample-seconds", "5", "--visit-steps", "5", "--out", str(out))
    assert len(out.read_text().splitlines()) == 5
    assert metrics["left"] > 0
    assert metrics["cpu_ratio"] > 0
    assert {"up", "dashboard", "redis", "broker", "syncer", "learner-3"} <= set(metrics["growth_mb"])
    assert 0 < metrics["summary_lines"] <= 60


@pytest.mark.bench
def test_ddp_survives_the_kill_of_a_race_with_the_model_of_one_machine(tmp_path: Path) -> None:
    from decoupled_diloco.common.errors import SettingError
    from diloco_lab.benchmarks.race.runner import check_requirements, read_results

    try:
        check_requirements(["ddp"])
    except SettingError as error:
        pytest.skip(str(error))
    options = "--method ddp --situation kill --seed 11 --steps 120 --cut 100"
    subprocess.run([sys.executable, "-m", "diloco_lab.cli", "race", *options.split(), "--out", tmp_path], check=True)
    alone, ddp = read_results(tmp_path / "race.jsonl").values()
    assert ddp.rejoin_seconds is not None
    assert ddp.distinct_rows == alone.distinct_rows == 120 * 64
    assert ddp.loss == pytest.approx(alone.loss, rel=0.005)
    assert (tmp_path / "race.png").exists()
