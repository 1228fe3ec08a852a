"""Prepare the site's sources in build/docs-source: the pages, the command reference, and linked files.

Pages link to files such as ../examples/fsdp.py, so that they also work on a Git host. In the site, each such file
becomes a page under repository/.
"""

from __future__ import annotations

import html
import inspect
import posixpath
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import click
from decoupled_diloco.cli.commands import group
from decoupled_diloco.cli.help_sections import command_sections, option_sections
from diloco_lab.cli.commands import group as lab

ROOT = Path(__file__).parents[1]
OUT = ROOT / "build" / "docs-source"
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")


def main() -> None:
    """Copy docs/, and convert every page and every file that is reachable by links."""
    shutil.rmtree(OUT, ignore_errors=True)
    shutil.copytree(ROOT / "docs", OUT, ignore=shutil.ignore_patterns("*.md", "*.py", "__pycache__"))
    pages = [page for page in (ROOT / "docs").rglob("*.md") if page.parent.name != "results"]
    pending = [page.relative_to(ROOT).as_posix() for page in pages]
    while pending:
        path = pending.pop()
        target = OUT / _uri(path)
        if target.exists() or not (ROOT / path).is_file():  # the strict build reports broken links
            continue
        text = (ROOT / path).read_text("utf-8")
        if path.endswith(".md"):
            pending += [_resolve(link, path) for link in LINK.findall(text)]
            text = _with_site_links(text, path)
        else:
            text = f"# {path}\n\n````{Path(path).suffix.lstrip('.')}\n{text}````\n"
        if path == "docs/reference/cli.md":
            for program in (group, lab):
                text += "\n\n".join(["", *_reference(click.Context(program, info_name=program.name))])
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text, "utf-8")


def _with_site_links(markdown: str, source: str) -> str:
    here = posixpath.dirname(_uri(source)) or "."
    return LINK.sub(lambda link: posixpath.relpath(_uri(_resolve(link[0], source)), here), markdown)


def _resolve(link: str, source: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(source), link))


def _uri(path: str) -> str:
    """Map a path in the repository to its path in the site."""
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return "repository/" + (path if path.endswith(".md") else f"{path}.md")


def _reference(context: click.Context) -> Iterator[str]:
    """Yield the Markdown blocks that describe a command and its subcommands."""
    command = context.command
    yield f"{'#' * max(2, len(context.command_path.split()))} {context.command_path}"
    yield f"```text\n{context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```"
    for paragraph in inspect.cleandoc(command.help or "").replace("\b\n", "").split("\n\n"):
        text = " ".join(paragraph.split())
        yield f"```text\n{text.removeprefix('Example: ')}\n```" if text.startswith("Example: ") else _inline(text)
    for title, options in option_sections(command, context).items():
        if rows := [_row(option, context) for option in options if option.expose_value]:
            yield "\n".join([f"| {title} | Description |", "|---|---|", *rows])
    if isinstance(command, click.Group):
        for commands in command_sections(command).values():
            for each in commands:
                yield from _reference(click.Context(each, context, info_name=each.name))


def _row(option: click.Option, context: click.Context) -> str:
    usage, description = option.get_help_record(context) or ("", "")
    usage = re.sub(r"\[(\S+)\]", lambda choices: choices[1].replace("|", ", "), usage)
    description = _inline(description).replace("|", "&#124;")
    return f"| `{usage}`<br><small>{option.envvar}</small> | {description} |"


def _inline(text: str) -> str:
    """Convert help text to Markdown: options become code, and nothing else is markup."""
    parts = re.split(r"(`[^`]+`|(?<![\w-])--[a-z][a-z-]*)", text)
    return "".join(
        f"`{part.strip('`')}`" if index % 2 else re.sub(r"([\[\]*_])", r"\\\1", html.escape(part, quote=False))
        for index, part in enumerate(parts)
    )


if __name__ == "__main__":
    main()
