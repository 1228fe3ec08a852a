"""MkDocs hooks that generate the command reference, and add the linked files outside docs/ to the site.

Pages link to files such as ../examples/plain.py, so that they also work on a Git host. In the site, each such file
becomes a page under repository/.
"""

from __future__ import annotations

import html
import inspect
import posixpath
import re
from collections.abc import Iterator
from pathlib import Path

import click
from decoupled_diloco.cli.commands import group
from decoupled_diloco.cli.help_sections import command_sections, option_sections
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
MIRROR = "repository/"
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
ALWAYS = ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "examples/README.md")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each file outside docs/ that is reachable by links."""
    pending = [*ALWAYS]
    for page in files.documentation_pages():
        pending += _targets(page.content_string, f"docs/{page.src_uri}")
    while pending:
        path = pending.pop()
        if files.get_file_from_path(_uri(path)) or not (ROOT / path).is_file():
            continue
        text = (ROOT / path).read_text("utf-8")
        if path.endswith(".md"):
            pending += _targets(text, path)
        else:
            text = f"# {path}\n\n````{Path(path).suffix.lstrip('.')}\n{text}````\n"
        files.append(File.generated(config, _uri(path), content=text))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Point links at the site's pages, and fill in the command reference."""
    uri = page.file.src_uri
    source = uri.removeprefix(MIRROR) if uri.startswith(MIRROR) else f"docs/{uri}"
    here = posixpath.dirname(uri) or "."
    markdown = LINK.sub(lambda link: posixpath.relpath(_uri(_resolve(link[0], source)), here), markdown)
    if uri == "reference/cli.md":
        markdown += "\n\n".join(["", *_reference(click.Context(group, info_name="diloco"))])
    return markdown


def _resolve(link: str, source: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(source), link))


def _targets(markdown: str, source: str) -> list[str]:
    return [_resolve(link, source) for link in LINK.findall(markdown)]


def _uri(path: str) -> str:
    """Map a path in the repository to its path in the site."""
    if path.startswith("docs/"):
        return path.removeprefix("docs/")
    return MIRROR + (path if path.endswith(".md") else f"{path}.md")


def _reference(context: click.Context) -> Iterator[str]:
    """Yield the Markdown blocks that describe a command and its subcommands."""
    command = context.command
    yield f"{'#' * max(2, len(context.command_path.split()))} {context.command_path}"
    yield f"```text\n{context.command_path} {' '.join(command.collect_usage_pieces(context))}\n```"
    for paragraph in inspect.cleandoc(command.help or "").replace("\b\n", "").split("\n\n"):
        text = " ".join(paragraph.split())
        yield f"```sh\n{text.removeprefix('Example: ')}\n```" if text.startswith("Example: ") else _inline(text)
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
