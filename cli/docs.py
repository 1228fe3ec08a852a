"""`diloco docs`, which shows the pages that messages cite. The wheel includes them (see pyproject.toml)."""

from __future__ import annotations

import re
from pathlib import Path

import click

from ..common.errors import SettingError
from ..common.process.stdio import echo
from .environment import EnvironmentCommand

_FOLDER = Path(__file__).resolve().parents[1] / "docs"
# Code blocks are matched too, so that a comment in one is not mistaken for a heading.
_CODE_OR_HEADING = re.compile(r"^```(?s:.*?)^```|^(?P<level>#+) (?P<title>.*)", re.MULTILINE)


@click.command(cls=EnvironmentCommand)
@click.argument("citation", metavar="[PAGE[#SECTION]]", default="")
def docs(citation: str) -> None:
    """Show a page of the documentation, or list the pages.

    PAGE is a name from the list, or a path or link that ends in the page's file name. The pages are installed with the
    package, so they match its version and need no network.

    Example: diloco docs troubleshooting

    Example: diloco docs recovery#lost-storage
    """
    pages = {page.stem: page for page in sorted(_FOLDER.rglob("*.md"))}
    if not citation:
        for name, page in pages.items():
            title = page.read_text("utf-8").partition("\n")[0].removeprefix("# ")
            echo(f"{name:<18} {title}")
        return
    path, _, anchor = citation.partition("#")
    name = Path(path).stem
    if name not in pages:
        raise SettingError(f"the documentation has no page {path!r}; `diloco docs` lists the pages")
    text = pages[name].read_text("utf-8")
    if anchor:
        sections = _sections(text)
        if anchor not in sections:
            raise SettingError(f"the page {name} has no section {anchor!r}; choose one of: {', '.join(sections)}")
        text = sections[anchor]
    click.echo_via_pager(text.rstrip())


def _sections(text: str) -> dict[str, str]:
    """Return each section of a Markdown page, including its subsections, by the anchor that links use for it."""
    headings = [match for match in _CODE_OR_HEADING.finditer(text) if match["level"]]
    sections: dict[str, str] = {}
    for index, heading in enumerate(headings):
        ends = (later.start() for later in headings[index + 1 :] if len(later["level"]) <= len(heading["level"]))
        anchor = re.sub(r"[^\w -]", "", heading["title"].lower()).replace(" ", "-")
        sections.setdefault(anchor, text[heading.start() : next(ends, None)])
    return sections
