"""`diloco docs` opens what the package cites, also for a user who has only the wheel."""

from __future__ import annotations

import ast
import json
import re
import shutil
import subprocess
import sys
import zipfile
from importlib.metadata import distributions
from pathlib import Path

import click
import pytest
import tomli
from decoupled_diloco.cli.commands import group, run_command
from decoupled_diloco.cli.docs import _sections
from facts import assert_mentions
from packaging.version import Version

ROOT = Path(__file__).parents[3]
PACKAGES = tomli.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["packages"]
PARTS = sorted({package.split(".")[1] for package in PACKAGES if "." in package})
SOURCES = [ROOT / "__init__.py", *(path for part in PARTS for path in sorted((ROOT / part).rglob("*.py")))]
PAGES = sorted(page for page in (ROOT / "docs").rglob("*.md") if page.parent.name != "results")
PATH = re.compile(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?")
COMMAND = re.compile(r"diloco docs ([a-z][\w/#.-]*\w)")
OPEN_EACH = """
import json, sys
sys.path.insert(0, sys.argv[1])
from decoupled_diloco.cli import commands
assert commands.__file__.startswith(sys.argv[1]), commands.__file__
print(json.dumps([citation for citation in sys.argv[2:] if commands.run_command(["docs", citation]) != 0]))
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a wheel, and return the folder into which it was unpacked."""
    if not any(Version(found.version) >= Version("77") for found in distributions(name="setuptools")):
        pytest.skip("building a wheel without a network needs setuptools 77 or newer")
    source = tmp_path_factory.mktemp("source")  # a copy, because the build writes into its source
    for folder in (*PARTS, "docs"):
        shutil.copytree(ROOT / folder, source / folder, ignore=shutil.ignore_patterns("__pycache__"))
    for file in ("LICENSE", "README.md", "__init__.py", "py.typed", "pyproject.toml"):
        shutil.copy(ROOT / file, source)
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=source, check=True)
    (wheel,) = (source / "dist").glob("*.whl")
    target = tmp_path_factory.mktemp("installed")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(target)
    return target


def test_the_wheel_has_every_page_and_nothing_else_from_the_docs(installed: Path) -> None:
    package = installed / "decoupled_diloco"
    shipped = {path.relative_to(package) for path in (package / "docs").rglob("*") if path.is_file()}
    assert shipped == {page.relative_to(ROOT) for page in PAGES}


def test_every_page_and_section_that_the_code_cites_opens_from_the_wheel(installed: Path) -> None:
    code = "\n".join(path.read_text("utf-8") for path in SOURCES)
    citations = sorted({*PATH.findall(code), *COMMAND.findall(code)})
    assert citations
    command = [sys.executable, "-c", OPEN_EACH, str(installed), *citations]
    done = subprocess.run(command, cwd=installed.parent, capture_output=True, encoding="utf-8", check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == [], done.stderr


def strings_of(path: Path) -> list[str]:
    """Return the string literals of a source file, except for its docstrings."""
    nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]


def help_of(command: click.Command) -> list[str]:
    """Return the help texts of a command, its options and its subcommands."""
    options = [option.help or "" for option in command.params if isinstance(option, click.Option)]
    subcommands = command.commands.values() if isinstance(command, click.Group) else ()
    return [command.help or "", *options, *(text for subcommand in subcommands for text in help_of(subcommand))]


def test_messages_and_help_cite_a_page_by_the_command_that_opens_it() -> None:
    texts = [*help_of(group), *(text for path in SOURCES for text in strings_of(path))]
    assert [text for text in texts if PATH.search(text)] == [], "write `diloco docs PAGE#SECTION` instead of a path"


def test_no_two_pages_have_the_same_name() -> None:
    assert len({page.stem for page in PAGES}) == len(PAGES)


def test_without_an_argument_every_page_is_listed(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["docs"]) == 0
    assert {line.split()[0] for line in capsys.readouterr().out.splitlines()} >= {page.stem for page in PAGES}


@pytest.mark.parametrize("citation", ["recovery", "docs/operate/recovery.md", "../operate/recovery.md"])
def test_a_page_opens_by_its_name_its_path_or_a_link(citation: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["docs", citation]) == 0
    assert capsys.readouterr().out == (ROOT / "docs" / "operate" / "recovery.md").read_text("utf-8")


def test_a_section_includes_its_code_and_subsections_and_ends_before_the_next() -> None:
    first = "## The `first` one\n\n```sh\n# a comment\n```\n\n### Details\n\nText.\n\n"
    sections = _sections(f"# Title\n\n{first}## Second\n")
    assert list(sections) == ["title", "the-first-one", "details", "second"]
    assert sections["the-first-one"] == first


@pytest.mark.parametrize(
    ("citation", "facts"),
    [("../pyproject.toml", ["no page", "diloco docs"]), ("recovery#lost", ["no section", "lost-storage"])],
)
def test_an_unknown_page_or_section_is_refused_with_a_way_to_find_it(
    citation: str, facts: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_command(["docs", citation]) == 2
    assert_mentions(capsys.readouterr().err, *facts)
