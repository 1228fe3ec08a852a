"""What README.md shows, run as it stands there."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import click
import pytest
from decoupled_diloco.cli.commands import group
from run import Process

README = (Path(__file__).parents[2] / "README.md").read_text("utf-8")
STEPS = "60"
SCRIPT = Path(__file__).parents[2] / "examples" / "quickstart.py"


def test_the_readme_has_at_most_a_thousand_words() -> None:
    assert len(README.split()) <= 1000


def test_the_example_fits_on_a_screen() -> None:
    lines = [line for line in SCRIPT.read_text("utf-8").splitlines() if line.strip()]
    assert len(lines) <= 30


@pytest.mark.slow
def test_the_example_trains_in_a_project_that_has_a_common_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "common").mkdir()
    (tmp_path / "common" / "__init__.py").write_text("MINE = True\n")
    (tmp_path / "train.py").write_text(f"import common, runpy\n\nassert common.MINE\nrunpy.run_path({str(SCRIPT)!r})")
    settings = ["--run", "mine", "--steps", STEPS, "--quorum", "2", "--device", "cpu"]
    with Process(tmp_path, "up", *settings, "--", sys.executable, "train.py") as up:
        assert up.wait(400) == 0, up.output
    losses = dict(re.findall(r"^\[(learner-\d)\] \1: loss (\d+\.\d\d)$", up.output, re.MULTILINE))
    assert losses["learner-1"] == losses["learner-2"], "all hold the same final weights, and judge them alike"
    assert re.search(r"^training loss +\d", up.output, re.MULTILINE), up.output
    assert (tmp_path / "runs" / "mine" / "model.safetensors").exists()


def commands() -> list[list[str]]:
    """Every `diloco ...` line of the README, without its shell ends."""
    lines = re.findall(r"^    (diloco .*)$", README, re.MULTILINE)
    return [re.sub(r"\s*(#.*|&| -- .*)$", "", line).split() for line in lines]


@pytest.mark.parametrize("command", commands(), ids=" ".join)
def test_every_command_in_the_readme_exists_with_these_options(command: list[str]) -> None:
    meant: click.Command = group
    for word in command[1:]:
        if not isinstance(meant, click.Group):
            break
        meant = meant.commands[word]
    known = {spelling for option in meant.params for spelling in option.opts}
    assert [word for word in command if word.startswith("--") and word not in known] == []


def test_nothing_is_linked_that_is_not_there() -> None:
    links = re.findall(r"\]\((?!http)([^)#]+)\)", README)
    assert links
    assert [link for link in links if not (Path(__file__).parents[2] / link).exists()] == []
