"""The results that the documentation quotes are those of the rows in docs/results/, for the suites as they are now."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from functools import cache
from pathlib import Path
from statistics import fmean, median

import pytest
from diloco_lab.benchmarks.soak import summarize
from diloco_lab.experiments import fast_steps
from diloco_lab.experiments.analysis import differences, markdown
from diloco_lab.experiments.catalogue import suite
from diloco_lab.experiments.runner import ResultsFile
from diloco_lab.experiments.same_job import read_results

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"
PAGES = [(DOCS / "method" / name).read_text(encoding="utf-8") for name in ("results.md", "departures.md")]
NOT_SUITES = {"same-job", "fine-tuning", "soak", "without-accumulation", "scaling", "race-check", "weight-decay"}
NOT_SUITES |= {"race", "torchft", "performance", "pretraining", "thin-uplink", "fast-steps", "fast-steps-0.9.0"}
PUBLISHED = sorted({path.stem for path in (DOCS / "results").glob("*.jsonl")} - NOT_SUITES)
SECTIONS = [section for page in PAGES for section in page.split("\n## ") if "diloco-lab compare --suite " in section]
DIFFERENCE = r"[+-]\d+\.\d%(?: \([+-][\d.]+ to [+-][\d.]+\))?"
SPEEDUP = r"\d\.\dx(?: \([\d.]+ to [\d.]+\))?"


@cache
def results(name: str) -> ResultsFile:
    first = json.loads((DOCS / "results" / f"{name}.jsonl").read_text(encoding="utf-8").partition("\n")[0])
    return ResultsFile(DOCS / "results", suite(name), first["text"])


def quotable(name: str) -> list[set[str]]:
    """Return each result of a suite in the two forms in which a page may quote it: with and without its interval."""
    found, rows = suite(name), results(name).rows
    long = [f"{d.mean:+.1%} ({100 * d.low:+.1f} to {100 * d.high:+.1f})" for d in differences(found, rows)]
    return [{text, text.partition(" ")[0]} for text in long]


@pytest.mark.parametrize("name", PUBLISHED)
def test_the_rows_are_complete_and_current(name: str) -> None:
    found = results(name)
    assert len(found.rows) == found.path.read_text(encoding="utf-8").count("\n"), "the suite or a default has changed"
    seeds = found.suite.seeds
    assert [(cell.name, seed) for cell, seed in found.missing(seeds)] == []


@pytest.mark.parametrize("name", PUBLISHED)
def test_every_published_suite_is_documented(name: str) -> None:
    assert re.search(rf"--suite {name}[\s`]|`{name}`", "".join(PAGES))


@pytest.mark.parametrize("section", SECTIONS, ids=lambda section: section.partition("\n")[0])
def test_a_section_quotes_every_result_of_its_suites_and_nothing_else(section: str) -> None:
    expected = [forms for name in re.findall(r"--suite ([\w-]+)", section) for forms in quotable(name)]
    quoted = set(re.findall(f"{DIFFERENCE}|{SPEEDUP}", section))
    assert quoted - set().union(*expected) == set()
    assert [forms for forms in expected if not forms & quoted] == []


def test_each_claim_quotes_the_suite_that_it_names() -> None:
    claims = re.findall(r"^(\|.*)`compare --suite ([\w-]+)` \|$", PAGES[0], re.MULTILINE)
    assert claims
    for row, name in claims:
        assert set(re.findall(DIFFERENCE, row)) <= set().union(*quotable(name)), row


def test_the_fine_tuning_results_are_quoted_as_measured() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    rows = [*map(json.loads, (DOCS / "results" / "fine-tuning.jsonl").read_text(encoding="utf-8").splitlines())]
    for method in ("alone", "decoupled"):
        own = [row for row in rows if row["method"] == method]
        seconds = median(row["seconds"] for row in own)
        assert f" {seconds / 60:.1f} minutes" in readme
        for row in own:
            assert "| {method}, seed {seed} | {seconds} s | {loss:.3f} | {unrelated_loss:.3f}".format(**row) in PAGES[0]


def test_the_fine_tuning_controls_are_quoted_as_measured() -> None:
    lines = (DOCS / "results" / "fine-tuning.jsonl").read_text(encoding="utf-8").splitlines()
    rows = {row["method"]: row for row in map(json.loads, lines)}
    for row in (rows["half-1"], rows["half-2"], rows["averaged"]):
        assert "| {method}, seed {seed} | | {loss:.3f} | {unrelated_loss:.3f}".format(**row) in PAGES[0]


def test_the_planning_guide_quotes_the_results_of_its_suites() -> None:
    page = (DOCS / "operate" / "plan.md").read_text(encoding="utf-8")
    quoted = re.findall(r"\| [+-][\d.]+% \| \S+ to \S+ \|", page)
    assert len(quoted) == 8
    tables = "".join(markdown(suite(name), results(name).rows) for name in ("wan", "more-learners"))
    assert all(each in tables for each in quoted)


def test_the_planning_guide_quotes_the_shared_job_with_a_thin_uplink() -> None:
    rows = [*map(json.loads, (DOCS / "results" / "thin-uplink.jsonl").read_text(encoding="utf-8").splitlines())]
    near, with_thin = (fmean(row["loss"] for row in rows if row["learners"] == count) for count in (2, 3))
    assert f"{with_thin:.3f} instead of {near:.3f}" in (DOCS / "operate" / "plan.md").read_text(encoding="utf-8")


def test_the_fast_steps_table_is_that_of_its_rows() -> None:
    current, earlier = (read_results(DOCS / "results" / f"fast-steps{suffix}.jsonl") for suffix in ("", "-0.9.0"))
    assert set(current) == set(fast_steps.trials([21, 22, 23]))
    assert fast_steps.table(current, earlier) in PAGES[0]


def test_the_effect_of_weight_decay_is_that_of_its_rows() -> None:
    losses: defaultdict[tuple[str, int, str], dict[int, float]] = defaultdict(dict)
    for row in map(json.loads, (DOCS / "results" / "weight-decay.jsonl").read_text(encoding="utf-8").splitlines()):
        job = row["job"] + (f", rate {row['lr']}" if "lr" in row else "")
        job += f", round trip of {row['round_trip_steps']} steps" if "round_trip_steps" in row else ""
        is_tuning_seed = row["seed"] == 5
        if not is_tuning_seed and row["method"] != "real processes":
            losses[job, row["learners"], row.get("decay", "")][row["seed"]] = row["loss"]
    page = (DOCS / "method" / "merge.md").read_text(encoding="utf-8")
    table = re.findall(r"^\| (pretraining[^|]*) \| (\d+) \| (\d+) \| (\S+) \| (\S+) \|$", page, re.MULTILINE)
    assert table
    for job, learners, seeds, *quoted in table:
        alone = losses[job.partition(", round trip")[0], 1, ""]
        for decay, excess in zip(("merged", "separate"), quoted, strict=True):
            run = losses[job, int(learners), decay]
            assert len(run) == int(seeds)
            assert excess == f"{fmean(run.values()) / fmean(alone[seed] for seed in run) - 1:+.1%}", (job, decay)


def test_high_momentum_was_worse_as_the_advice_says() -> None:
    found = {each.cell: each for each in differences(suite("defaults"), results("defaults").rows)}
    assert found["Nesterov instead of flattening"].verdict == "worse"


@pytest.mark.parametrize("name", PUBLISHED)
def test_no_healthy_learner_was_named_as_an_outlier(name: str) -> None:
    # A learner that cannot receive the updates trains on stale weights, so its loss is high.
    healthy = [row for row in results(name).rows if "network" in row and "thin downlink" not in row["name"]]
    assert {row["outliers"] for row in healthy} == {0}


def test_the_soak_results_are_those_of_its_rows() -> None:
    result = summarize([*map(json.loads, (DOCS / "results" / "soak.jsonl").read_text(encoding="utf-8").splitlines())])
    page = (DOCS / "operate" / "failures.md").read_text(encoding="utf-8")
    quoted = [result.title, f"a factor of {result.metrics['cpu_ratio']}."]
    assert [text for text in quoted if text not in page] == []
