"""The same-job suite, on a problem that needs no download."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from diloco_lab.cli.commands import run_command
from diloco_lab.experiments.jobs import JOBS, Problem, TrainingJob
from diloco_lab.experiments.same_job import Trial, improvement_table, read_results, train
from torch import nn

DOCS = Path(__file__).parents[3] / "docs"


def separable(rows: int, _text: Path | None) -> Problem:
    inputs = torch.randn(rows + 500, 8)
    labels = inputs.argmax(1)
    return Problem(nn.Linear(8, 8), (inputs[:rows], labels[:rows]), (inputs[rows:], labels[rows:]))


def test_the_defaults_close_most_of_the_gap_to_one_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(JOBS, "separable", TrainingJob(separable, steps=200, batch_size=8, lr=1e-2))
    for _ in range(2):
        assert run_command(["same-job", "separable", "--learners", "2", "--seed", "1", "--out", str(tmp_path)]) == 0
    assert (tmp_path / "same-job.jsonl").read_text().count("\n") == 2, "the second command trains nothing"
    alone, default = read_results(tmp_path / "same-job.jsonl").values()
    control = train(JOBS["separable"], Trial("separable", "control", 2, 1))
    assert default.steps == pytest.approx(200, abs=2)
    assert abs(default.loss - alone.loss) < (control.loss - alone.loss) / 2


def test_a_round_trip_delays_the_merges_and_loses_no_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(JOBS, "separable", TrainingJob(separable, steps=400, batch_size=8, lr=1e-2))
    options = ["--learners", "2", "--seed", "1", "--round-trip-steps", "16", "--out", str(tmp_path)]
    assert run_command(["same-job", "separable", *options]) == 0
    alone, delayed = read_results(tmp_path / "same-job.jsonl").values()
    assert (delayed.sync_every or 0) > 2 * 16
    assert delayed.merged_share == 1
    assert delayed.loss == pytest.approx(alone.loss, rel=0.1)


def test_a_divided_batch_keeps_the_steps_and_the_loss_of_one_machine() -> None:
    job = TrainingJob(separable, steps=60, batch_size=32, lr=1e-2, accumulation_steps=4)
    alone, shared = (train(job, trial) for trial in (Trial("", "alone", 1, 1), Trial("", "default", 2, 1)))
    assert (shared.loss, shared.steps, shared.rows) == pytest.approx((alone.loss, 60, 0.5), rel=0.05)


@pytest.mark.parametrize(
    ("trial", "expected"), [(Trial("", "half", 1, 1), [16] * 60), (Trial("", "control", 8, 1, 12), [12] * 20)]
)
def test_a_control_trains_on_the_rows_of_one_learner(trial: Trial, expected: list[int]) -> None:
    batches: list[int] = []

    def watched(rows: int, text: Path | None) -> Problem:
        problem = separable(rows, text)
        problem.model.register_forward_hook(lambda model, _, out: batches.append(len(out)) if model.training else None)
        return problem

    train(TrainingJob(watched, steps=60, batch_size=32, lr=1e-2), trial)
    assert batches == expected


def published_table(name: str) -> dict[str, float]:
    """Return each line of the table of the published rows, with its improvement in percent."""
    lines = improvement_table(read_results(DOCS / "results" / f"{name}.jsonl")).splitlines()[2:]
    return {line: float(line.split(" | ")[6].rstrip("%")) for line in lines}


def test_the_results_page_quotes_published_rows_including_the_worst() -> None:
    page = (DOCS / "method" / "results.md").read_text("utf-8")
    section = page.partition("\n## Other jobs\n")[2].partition("\n## ")[0]
    quoted = {line for line in section.splitlines() if line.endswith("% |")}
    published = published_table("without-accumulation")
    assert quoted <= published.keys()
    assert min(published, key=published.__getitem__) in quoted


@pytest.mark.parametrize(("name", "learners"), [("same-job", 2), ("same-job", 4), ("without-accumulation", 2)])
def test_the_results_page_quotes_the_range_of_the_published_rows(name: str, learners: int) -> None:
    shares = [share for line, share in published_table(name).items() if line.split(" | ")[1] == str(learners)]
    assert f"{min(shares)}% to {max(shares)}%" in (DOCS / "method" / "results.md").read_text("utf-8")
