"""The rules, bookkeeping and report of `diloco-lab race`. test_bench.py runs a real race."""

from __future__ import annotations

import copy
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import astuple, replace
from operator import eq
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import DilocoError
from diloco_lab.benchmarks.delay_line import forward
from diloco_lab.benchmarks.race import report
from diloco_lab.benchmarks.race.events import Event, result_of
from diloco_lab.benchmarks.race.runner import Race, read_results
from diloco_lab.benchmarks.race.trials import (
    METHODS,
    SITUATIONS,
    TUNING_SEED,
    OuterStep,
    Result,
    Trial,
    Tuning,
    best_of,
)
from diloco_lab.benchmarks.result import current_commit
from diloco_lab.cli.commands import run_command
from diloco_lab.experiments.pretraining_recipe import MuonWithAdamW, Transformer

TRIAL = Trial(method="decoupled", situation="kill", seed=11, steps=120)
BEST = OuterStep(lr=1.0, momentum=0.3, sync_every=60, delay=10, alpha=0.5)


def result(seconds: float, loss: float = 2.0, *, is_cut: bool = False) -> Result:
    return Result(
        trial=TRIAL,
        is_cut=is_cut,
        training_seconds=seconds,
        command_seconds=seconds + 5,
        rows={"near": 60, "far": 40},
        distinct_rows=90,
        kill_seconds=None,
        rejoin_seconds=None,
        curve=[(0.0, 5.0), (seconds, loss)],
    )


def race(folder: Path, **options: Any) -> tuple[list[Result], list[Trial]]:
    """Return the results of a made-up race in which DDP is very slow, and the trials that it had to measure."""
    measured = []

    def measure(trial: Trial, limit_seconds: float) -> Result:
        measured.append(trial)
        seconds = 100 if trial.method == "ddp" else trial.seed
        right_settings = sum(map(eq, astuple(trial.outer), astuple(BEST))) if trial.outer else 0
        loss = 2.0 - 0.1 * right_settings
        return replace(result(min(seconds or 1, limit_seconds), loss, is_cut=seconds > limit_seconds), trial=trial)

    defaults = {"methods": list(METHODS), "situations": list(SITUATIONS), "seeds": [11, 12, 13], "steps": 120, "cut": 4}
    arguments: dict[str, Any] = defaults | options
    return Race(folder / "race.jsonl", measure).run(**arguments), measured


def test_torchft_races_with_the_best_settings_of_another_seed(tmp_path: Path) -> None:
    results, measured = race(tmp_path)
    assert len(measured) == len(set(measured))
    assert {each.trial.outer for each in results if each.trial.method == "torchft"} == {BEST}
    assert TUNING_SEED not in {each.trial.seed for each in results}


def test_needless_runs_are_skipped(tmp_path: Path) -> None:
    _, measured = race(tmp_path, tuned=Tuning(BEST, BEST))
    assert TUNING_SEED not in {trial.seed for trial in measured}
    assert [trial.seed for trial in measured if trial.method == "alone"] == [11, 12, 13]
    assert {trial.situation for trial in measured if trial.method == "torchft-untuned"} == {"slow-link"}
    assert {trial.situation for trial in measured if trial.method == "torchft-balanced"} == {"slow-machine"}


def test_a_race_resumes_after_a_partial_write(tmp_path: Path) -> None:
    results, measured = race(tmp_path)
    file = tmp_path / "race.jsonl"
    file.write_bytes(file.read_bytes()[:-20])
    assert race(tmp_path) == (results, measured[-1:])
    assert race(tmp_path) == (results, [])


def test_saved_rows_name_the_commit(tmp_path: Path) -> None:
    race(tmp_path)
    (commit,) = {saved.commit for saved in read_results(tmp_path / "race.jsonl").values()}
    git = ["git", "rev-parse", "--short=12", "HEAD"]
    head = subprocess.run(git, cwd=Path(__file__).parent, capture_output=True, text=True, check=False).stdout
    assert (commit or "").removesuffix("-dirty") == head.strip()


def test_the_commit_is_unknown_without_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert current_commit() is None


def test_a_later_cut_repeats_only_the_cut_runs(tmp_path: Path) -> None:
    race(tmp_path)
    results, measured = race(tmp_path, cut=10)
    assert {trial.method for trial in measured} == {"ddp"}
    assert not any(each.is_cut for each in results)


def test_tuning_prefers_speed_only_among_equal_losses() -> None:
    best = result(52, 2.002)
    assert best_of([result(90, 2.0), result(50, 2.008), best, result(30, 2.1), result(9, 1.0, is_cut=True)]) == best
    with pytest.raises(DilocoError, match="--cut"):
        best_of([result(9, is_cut=True)])


def test_a_result_counts_repeated_rows_and_times_from_the_first_step() -> None:
    events = [
        Event(kind="launched", seconds=100),
        Event(kind="started", seconds=105),
        Event(kind="step", machine="far", seconds=106, rows=(0, 1)),
        Event(kind="killed", machine="far", seconds=107),
        Event(kind="started", machine="far", seconds=108),
        Event(kind="step", seconds=109, rows=(1, 2, 3)),
        Event(kind="snapshot", seconds=110),
        Event(kind="finished", seconds=110),
        Event(kind="rejoined", machine="far", seconds=111),
        Event(kind="exited", seconds=112),
    ]
    finished = result_of(TRIAL, events, 40, lambda _: 2.0)
    assert (finished.training_seconds, finished.command_seconds, finished.curve) == (5, 12, [(5, 2.0)])
    assert (finished.rows, finished.distinct_rows) == ({"near": 3, "far": 2}, 4)
    assert "| 0 of 1 |" in report.table([finished]), "a machine that returns after the end has not rejoined"
    cut = result_of(TRIAL, events[:7], 40, lambda _: 2.0)
    assert (cut.is_cut, cut.training_seconds, cut.command_seconds) == (True, 40, 45)


@pytest.mark.parametrize(("method", "rows"), [("ddp", 4), ("decoupled", 2)])
def test_a_step_logged_after_the_end_counts_only_for_ddp(method: str, rows: int) -> None:
    events = [
        Event(kind="launched", seconds=100),
        Event(kind="started", seconds=105),
        Event(kind="step", seconds=106, rows=(0, 1)),
        Event(kind="finished", seconds=106),
        Event(kind="step", machine="far", seconds=106.01, rows=(2, 3)),
    ]
    assert result_of(replace(TRIAL, method=method), events, 40, lambda _: 2.0).distinct_rows == rows


@pytest.mark.parametrize(
    ("peer", "ours", "expected"),
    [
        (result(91, 2.004), result(100), "tie (0.91x); tie (0.91x); tie (+0.2%)"),
        (result(89, 1.9), result(100), "**sooner** (0.89x); **sooner** (0.90x); **better** (-5.0%)"),
        (result(200, 2.1), result(100), "later (2.00x); later (1.95x); worse (+5.0%)"),
        (result(400, is_cut=True), result(100), "later"),
        (result(100), result(400, is_cut=True), "**sooner**"),
        (result(400, is_cut=True), result(390), "undecided"),
    ],
)
def test_verdicts_treat_wins_and_losses_alike(peer: Result, ours: Result, expected: str) -> None:
    assert report.verdict([peer], [ours]) == expected


def test_the_report_shows_ranges_cuts_and_four_panels(tmp_path: Path) -> None:
    results, _ = race(tmp_path)
    assert "| kill | Decoupled DiLoCo | 3 | 12.0 (11.0 to 13.0) | 17.0 (16.0 to 18.0) |" in report.table(results)
    assert "| kill | DDP | 3 (3 cut) | cut at 48.0" in report.table(results)
    assert "a step takes 17 s" in report.notes(results)
    assert sum(each.numel() for each in Transformer(64).parameters()) == report.PARAMETERS
    assert [axes.get_title() for axes in report.figure(results).axes] == [each.title for each in SITUATIONS.values()]


def test_the_results_page_has_the_table_of_the_published_rows() -> None:
    docs = Path(__file__).parents[2] / "docs"
    published = read_results(docs / "results/race.jsonl").values()
    results = [each for each in published if each.trial.seed != TUNING_SEED]
    assert report.brief_table(results) in (docs / "method/results.md").read_text("utf-8")


@pytest.mark.parametrize("options", ["--steps 100", "--torchft 1 0 15 3 0", "--torchft 1 0 24 12 0", "--seed 0"])
def test_options_that_would_be_unfair_are_refused(options: str) -> None:
    assert run_command(["race", *options.split()]) == 2


def test_a_selection_without_any_race_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["race", "--method=torchft-balanced", "--situation=kill"]) == 2
    assert "add --situation slow-machine" in capsys.readouterr().err


def test_a_checkpoint_restores_all_of_the_optimizer() -> None:
    def step(model: Transformer, optimizer: MuonWithAdamW, gradient: float) -> None:
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, gradient)
        optimizer.param_groups[0]["lr"] = 0.02
        optimizer.step()

    model = Transformer(32)
    optimizer = MuonWithAdamW(list(model.parameters()))
    step(model, optimizer, 1.0)
    restored_model = copy.deepcopy(model)
    restored = MuonWithAdamW(list(restored_model.parameters()))
    restored.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    step(model, optimizer, -0.1)
    step(restored_model, restored, -0.1)
    assert all(map(torch.equal, model.parameters(), restored_model.parameters()))


def test_packets_are_delayed_in_order_in_both_directions() -> None:
    near, near_device = socket.socketpair(type=socket.SOCK_DGRAM)
    far, far_device = socket.socketpair(type=socket.SOCK_DGRAM)
    stop, stopped = socket.socketpair()
    with near, near_device, far, far_device, stopped, ThreadPoolExecutor() as pool, stop:
        pool.submit(forward, near_device.fileno(), far_device.fileno(), 0.025, stopped.fileno())
        for sender, receiver in (near, far), (far, near):
            start = time.monotonic()
            sender.send(b"first")
            sender.send(b"second")
            assert receiver.recv(16) == b"first"
            assert time.monotonic() - start >= 0.025
            assert receiver.recv(16) == b"second"
