"""What pages, docstrings and comments point at is there: files, tests, links, commands, options, names, Redis keys."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path

import click
from decoupled_diloco.cli.commands import group
from decoupled_diloco.cli.help_sections import COMMANDS, COMMON_OPTIONS, OPTIONS, SHORT_HELP
from decoupled_diloco.common.registry.keys import RedisKeys
from diloco_lab.cli.commands import group as lab
from diloco_lab.cli.help_sections import GOODPUT_SECTIONS, RUN_SECTIONS

ROOT = Path(__file__).parents[3]
BESIDE = ("compose", "tests", "deploy", "docs", "examples", "scripts")
"""Folders that are no part of the package."""
FOLDERS = sorted({*BESIDE, *(path.parent.name for path in ROOT.glob("*/__init__.py"))})
DOCS = [path for path in (ROOT / "docs").rglob("*.md") if path.parent.name != "results"]
PAGES = sorted([*ROOT.glob("*.md"), *DOCS, ROOT / "examples" / "README.md"])
CURRENT_PAGES = [page for page in PAGES if page.name != "CHANGELOG.md"]  # which also names what was removed
SOURCES = [
    path
    for path in [*ROOT.glob("*.py"), *(path for folder in FOLDERS for path in sorted((ROOT / folder).rglob("*.py")))]
    if path.relative_to(ROOT).parts[:2] != ("tests", "path")
]
CODE = [path for path in SOURCES if "tests" not in path.relative_to(ROOT).parts]
PROSE = re.compile(r'"""(?:.|\n)*?"""|#.*')
FILES = {path.name for path in [*PAGES, *SOURCES, *(ROOT / "compose").iterdir(), *(ROOT / "deploy").rglob("*")]}
MADE_BY_A_USER = {"compose/.env", "train.py", "run_clm.py", "my-config.yaml", "my-values.yaml", "sft.yaml", "dpo.yaml"}
OTHERS_OPTIONS = {
    "--set",
    "--standalone",
    "--nproc-per-node",
    "--max-restarts",  # torchrun
    "--build",
    "--volumes",
    "--scale",
    "--no-deps",
    "--rm",
    "--env-file",  # docker compose
    "--array",
    "--dependency",
    "--gpus-per-node",
    "--jobid",
    "--nodes",
    "--pty",
    "--signal",
    "--time",  # Slurm
    "--env",  # SkyPilot
    "--build-arg",  # docker build
    "--reuse-values",  # helm
    "--config",  # prometheus
    "--quiet",
    "--prefer-binary",  # pip
    "--logdir",  # tensorboard
    "--output-dir",  # axolotl
    "--help",
    "--strict",
    "--scan",
    "--pattern",
}
OTHERS_NAMES = {"ps", "scp", "exited", "run1", "run10", "_bytes", "num_train_epochs", "warmup_steps"}
"""Commands and options of other programs, a container's state, examples, and the ending of a name."""
OTHERS_NAMES |= {"lora_mlp_kernel", "lora_qkv_kernel", "lora_o_kernel", "SoftmaxLoss"}
OTHERS_NAMES |= {"interleave_datasets", "limit_train_batches", "StatefulDataLoader"}


@cache
def prose(path: Path) -> str:
    """A page, or the docstrings and comments of a source."""
    text = path.read_text(encoding="utf-8")
    return text if path.suffix == ".md" else "\n".join(PROSE.findall(text))


@cache
def names() -> set[str]:
    """Every word of the code, docstrings and comments left out; and of what is neither Python nor a page."""
    others = [*(ROOT / "compose").iterdir(), ROOT / "Makefile", ROOT / "pyproject.toml", *(ROOT / "deploy").rglob("*")]
    texts = [PROSE.sub("", path.read_text(encoding="utf-8")) for path in SOURCES]
    texts += [path.read_text(encoding="utf-8") for path in others if path.is_file()]
    return set(re.findall(r"\w+", "\n".join(texts)))


@cache
def options() -> set[str]:
    def of(command: click.Command) -> Iterator[str]:
        for option in command.params:
            yield from (*option.opts, *option.secondary_opts)
        for below in command.commands.values() if isinstance(command, click.Group) else ():
            yield from of(below)

    return {*of(group), *of(lab)}


def code(page: str) -> list[str]:
    """What a page shows as code: spans between backticks, and lines that are indented by four."""
    spans = re.findall(r"`([^`\n]+)`", page)
    return [*spans, *re.findall(r"^    (\S.*)$", page, re.MULTILINE)]


def stale(found: Callable[[Path], Iterable[str]], paths: Iterable[Path] = PAGES) -> list[str]:
    return [f"{path.relative_to(ROOT)}: {what}" for path in paths for what in found(path)]


def missing_files(path: Path) -> Iterator[str]:
    text = prose(path)
    for name in set(re.findall(rf"(?<![\w/.-])((?:{'|'.join(FOLDERS)})/[\w/.-]*[\w/])", text)) - MADE_BY_A_USER:
        if not any((ROOT / (name + end)).exists() for end in ("", ".py", ".md")):
            yield name
    for name in set(re.findall(r"(?<![\w/.*-])([\w-]+\.(?:py|md|yaml))\b", text)) - FILES - MADE_BY_A_USER:
        if not re.match(r"[A-Z]+\.", name):  # SUITE.md: any suite's
            yield name


def broken_links(path: Path) -> Iterator[str]:
    for place, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)(?:#([^)]*))?\)", prose(path)):
        there = path.parent / place if place else path
        if not there.exists():
            yield place
        elif anchor:
            heads = re.findall(r"^#+ (.*)$", there.read_text(encoding="utf-8"), re.MULTILINE)
            if anchor not in {re.sub(r"[^\w -]", "", head.lower()).replace(" ", "-") for head in heads}:
                yield f"{place}#{anchor}"


def unknown_commands(path: Path) -> Iterator[str]:
    for shown in code(prose(path)):
        program, *words = shown.split(" ")
        meant: click.Command | None = {"diloco": group, "diloco-lab": lab}.get(program)
        for word in words:
            if isinstance(meant, click.Group) and re.fullmatch(r"[a-z][a-z-]*", word):
                if word not in meant.commands:
                    yield shown
                    break
                meant = meant.commands[word]


def unknown_options(path: Path) -> Iterator[str]:
    known = options() | OTHERS_OPTIONS
    for shown in code(prose(path)):
        if "-->" in shown or shown.startswith(("python ", "redis-cli ", "helm ", "kubectl ", "docker build ")):
            continue
        yield from set(re.findall(r"(?<![\w-])--[a-z][a-z-]*", shown)) - known


def unknown_names(path: Path) -> Iterator[str]:
    for name in re.findall(r"`([A-Za-z_][\w.]*)(?:\(\))?`", prose(path)):
        if name not in FILES | OTHERS_NAMES and not set(name.split(".")) <= names():
            yield name


@cache
def functions_of(path: Path) -> set[str]:
    tree = ast.parse(path.read_text(encoding="utf-8"))
    return {node.name for node in tree.body if isinstance(node, ast.FunctionDef)}


def missing_tests(path: Path) -> Iterator[str]:
    for file, name in re.findall(r"(tests/[\w/]+\.py)::(\w+)", prose(path)):
        if not (ROOT / file).exists() or name not in functions_of(ROOT / file):
            yield f"{file}::{name}"


def unknown_keys(path: Path) -> Iterator[str]:
    keys = RedisKeys("r")
    known = (keys.run, keys.learners, keys.fragments, keys.events, keys.term, keys.learner("n"), keys.fragment(0))
    kinds = {key.split(":")[2] for key in (*known, keys.history, keys.metrics, keys.status, keys.warnings)}
    yield from set(re.findall(r"\bdd:[\w*$-]+:(\w+)", prose(path))) - kinds


def test_files_that_are_named_are_there() -> None:
    assert stale(missing_files, [*PAGES, *SOURCES]) == []


def test_tests_that_are_named_are_there() -> None:
    assert stale(missing_tests) == []


def test_excerpts_match_the_examples() -> None:
    def drifted(page: Path) -> Iterator[str]:
        for source, block in re.findall(r"(?:From \S+\((\S+)\):\n\n)?```python\n(.*?)```", prose(page), re.DOTALL):
            if source and block not in (page.parent / source).read_text("utf-8"):
                yield f"the excerpt differs from {source}"
            elif not source and re.search(r"diloco\.(join|join_epochs|attach)\(", block):
                yield "a script that joins a run must be quoted from an example"

    assert stale(drifted) == []


def test_every_example_is_listed() -> None:
    listed = re.findall(r"\]\((\w+\.py)\)", prose(ROOT / "examples" / "README.md"))
    assert sorted(listed) == sorted(path.name for path in (ROOT / "examples").glob("*.py"))


def test_every_page_is_in_the_navigation() -> None:
    listed = re.findall(r"([\w/-]+\.md)$", (ROOT / "mkdocs.yml").read_text("utf-8"), re.MULTILINE)
    assert {page.relative_to(ROOT / "docs").as_posix() for page in DOCS} - set(listed) == set()


def test_the_sections_of_the_help_name_existing_commands_and_options() -> None:
    assert set(" ".join(COMMANDS.values()).split()) <= set(group.commands)
    for sections in (COMMON_OPTIONS, SHORT_HELP, OPTIONS, GOODPUT_SECTIONS, RUN_SECTIONS):
        assert set(" ".join(sections.values()).split()) <= options()


def test_links_lead_somewhere() -> None:
    assert stale(broken_links) == []


def test_every_link_of_the_description_on_pypi_leads_to_a_tagged_file() -> None:
    repository = "https://example.org/owner/name"
    command = [str(ROOT / "scripts" / "absolute_links.sh"), repository, "v1.2.3"]
    description = subprocess.run(command, capture_output=True, encoding="utf-8", check=True).stdout
    assert [link for link in re.findall(r"\]\((.*?)\)", description) if not link.startswith("https://")] == []
    links = re.findall(rf"\]\({repository}/(\w+)/v1\.2\.3/([^)#]*)", description)
    assert links
    for view, path in links:
        assert (ROOT / path).is_file(), path
        assert view == ("raw" if path.endswith((".png", ".svg")) else "blob"), path


def test_commands_that_are_named_exist() -> None:
    assert stale(unknown_commands, [*PAGES, *SOURCES]) == []


def test_options_that_are_named_exist() -> None:
    assert stale(unknown_options, CURRENT_PAGES) == []


def test_names_between_backticks_are_in_the_code() -> None:
    assert stale(unknown_names, [*CURRENT_PAGES, *CODE]) == []


def test_redis_keys_are_those_of_the_registry() -> None:
    assert stale(unknown_keys) == []


def test_the_tables_of_folders_are_complete() -> None:
    """CONTRIBUTING.md's is also in the order in which parts may import one another, as pyproject.toml has it."""
    expected = sorted(FOLDERS)
    listed = re.findall(r"^    ([a-z]+/)  ", prose(ROOT / "CONTRIBUTING.md"), re.MULTILINE)
    assert sorted(name.rstrip("/") for name in listed) == expected
    rows = re.findall(r"^\| ([a-z]+) \| `", prose(ROOT / "docs" / "method" / "design.md"), re.MULTILINE)
    assert sorted(rows) == [name for name in expected if name not in BESIDE]


def test_the_map_of_the_learner_has_each_of_its_modules() -> None:
    folder = ROOT / "learner"
    listed = re.findall(r"\b(\w+(?:\.py|/))", prose(folder / "__init__.py"))
    modules = [path.name for path in folder.glob("*.py") if path.name != "__init__.py"]
    assert sorted(listed) == sorted([*modules, *(f"{path.parent.name}/" for path in folder.glob("*/__init__.py"))])


def test_nothing_installs_the_package_by_a_name_that_anyone_could_register_on_pypi() -> None:
    by_name = re.compile(r"decoupled[-_]diloco\[|pip install .*(decoupled[-_]diloco|diloco-lab)")
    assert [path for path in [*PAGES, *CODE] if by_name.search(path.read_text("utf-8"))] == []
