"""`diloco up` with all its real processes: a run that finishes, and runs that cannot start."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.launcher.final_report import evaluate_final_model
from diloco_lab.cli import commands as lab
from run import START_SECONDS, TEXT, TOKENS_A_STEP, Run

KEYS = {
    "run",
    "steps",
    "cycles",
    "merges",
    "learners",
    "val_loss_first",
    "val_loss_last",
    "tokens_reported",
    "tokens_merged",
    "tokens_pending",
    "tokens_lost",
    "faults",
    "warnings",
    "uptime",
    "merge_participation",
    "goodput",
    "useful_share",
    "distinct_rows",
    "stall_share",
    "bytes_up",
    "bytes_down",
    "bytes_f32_allreduce",
    "model_hash",
    "seconds",
    "alone_seconds",
    "alone_learner",
    "alone_steps",
    "alone_epochs",
    "alone_tokens",
}


# --- a run that finishes ---------------------------------------------------------------------------------------------
@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Run:
    with Run(tmp_path_factory.mktemp("finished"), "--tape", steps=60, evaluator=True, display_is_closed=True) as run:
        run.final_metrics()
    return run


def test_a_run_ends_with_one_line_of_json_and_nothing_else_on_stdout(finished: Run) -> None:
    metrics = finished.metrics
    assert set(metrics) == KEYS
    assert finished.out.read_text().count("\n") == 1
    assert metrics["run"] == "it"
    assert metrics["steps"] == 60
    assert metrics["cycles"] >= 2
    assert metrics["merges"] > 0
    assert metrics["faults"] == 0
    assert metrics["model_hash"]


def test_a_run_whose_display_is_closed_continues_and_logs_it(finished: Run) -> None:
    lost = [(event["stream"], event["reason"]) for event in finished.events("up", "display_lost")]
    assert lost == [("stderr", "Broken pipe")]


def test_the_ledger_of_a_finished_run_agrees_to_the_token(finished: Run) -> None:
    metrics = finished.metrics
    whole = metrics["tokens_merged"] + metrics["tokens_pending"] + metrics["tokens_lost"]
    assert metrics["tokens_reported"] == whole
    assert metrics["tokens_pending"] == 0
    assert metrics["tokens_reported"] == sum(row["tokens_reported"] for row in metrics["learners"])
    assert [row["name"] for row in metrics["learners"]] == ["learner-1", "learner-2"]
    for row in metrics["learners"]:
        assert set(row) == {
            "name",
            "local_steps",
            "tokens_reported",
            "tokens_merged",
            "stall_share",
            "merged_share",
            "weight_share",
            "outlier_reason",
            "rtt_ms",
            "uplink_mbit",
        }
        assert row["merged_share"] == pytest.approx(row["tokens_merged"] / max(1, row["tokens_reported"]), abs=1e-4)
        assert row["rtt_ms"] > 0
        assert row["tokens_reported"] % TOKENS_A_STEP == 0


def test_a_run_learns_and_its_shares_are_shares(finished: Run) -> None:
    metrics = finished.metrics
    assert metrics["val_loss_last"] < metrics["val_loss_first"]
    for name in ("uptime", "merge_participation", "goodput", "useful_share", "stall_share"):
        assert 0 <= metrics[name] <= 1, name


def test_a_run_that_was_over_before_its_evaluator_started_is_evaluated_all_the_same(finished: Run) -> None:
    record = finished.folder.path / "evaluations.jsonl"
    before, evaluated = record.read_text(), finished.folder.evaluations()
    record.unlink()
    evaluate_final_model(finished.folder, Path(TEXT))
    again = finished.folder.evaluations()
    record.write_text(before)
    assert [(row["t"], row["part"]) for row in again if row["size"] == "full"] == [(0, "B"), (60, "A"), (60, "B")]
    assert {row["val_loss"] for row in again} <= {row["val_loss"] for row in evaluated}


def test_a_run_leaves_its_results_in_its_folder_and_no_process(finished: Run) -> None:
    folder = finished.folder
    left = {path.name for path in folder.path.iterdir()}
    expected = {"settings.json", "summary.json", "model.safetensors", "metrics.csv", "report.html", "evaluations.jsonl"}
    assert expected <= left
    assert any((folder.path / "global").glob("checkpoint-*"))
    for name in ("up", "broker", "syncer", "evaluator", "learner-1", "learner-2"):
        events = finished.log(name)
        assert events, name
        assert all({"ts", "level", "process", "event"} <= set(event) for event in events)
    assert folder.run_map()["processes"] == {}
    assert not folder.is_up()


def test_a_finished_run_can_be_inspected(
    finished: Run, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def output_of(*arguments: str) -> str:
        assert run_command(list(arguments)) == 0
        return capsys.readouterr().out

    monkeypatch.chdir(finished.place)
    status = json.loads(output_of("status", "it", "--json"))
    assert {name: status[name] for name in KEYS} == finished.metrics
    assert status["state"] == "finished"
    assert "validation loss" in output_of("status", "it")
    assert "report.html" in output_of("report", "it")
    assert output_of("sample", "it", "--prompt", "import ", "--bytes", "20").startswith("import ")
    assert output_of("export", "it", "--to", "copy.safetensors").strip() == "copy.safetensors"
    model = finished.folder.path / "model.safetensors"
    assert (finished.place / "copy.safetensors").read_bytes() == model.read_bytes()


def test_a_finished_run_is_replayed_to_the_same_bits(finished: Run, capsys: pytest.CaptureFixture[str]) -> None:
    assert lab.run_command(["replay", str(finished.folder.path), "--data", TEXT, "--json"]) == 0
    replayed: dict[str, Any] = json.loads(capsys.readouterr().out)
    assert (replayed["model_hash"], replayed["merges"]) == (finished.metrics["model_hash"], finished.metrics["merges"])
    assert replayed["complete"]


# --- runs that cannot start ------------------------------------------------------------------------------------------
@pytest.mark.slow
def test_a_learner_that_cannot_start_ends_the_run_with_its_own_message(tmp_path: Path) -> None:
    with Run(tmp_path, "--device", "nonsense") as run:
        assert run.wait(START_SECONDS) == 2, run.output
        assert run.output.splitlines()[-1].startswith("diloco: --device nonsense")
        assert not run.folder.path.exists(), "the same command must work once the device is right"


def test_an_interrupt_before_any_training_leaves_nothing_behind(tmp_path: Path) -> None:
    with Run(tmp_path) as run:
        run.wait_for_output("is starting")
        assert run.interrupt(30) == 130, run.output
    assert not run.folder.path.exists()


@pytest.mark.slow
def test_a_new_run_says_how_to_continue_a_paused_one(tmp_path: Path) -> None:
    with Run(tmp_path, run="paused") as paused:
        paused.wait_until_training()
        assert paused.interrupt() == 130, paused.output
    assert "this is a new run" not in paused.output
    with Run(tmp_path, run="new") as new:
        new.wait_for_output("to continue the last one: diloco up --resume runs/paused")
