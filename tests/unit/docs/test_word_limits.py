"""The documentation stays short enough to read. Words are counted as by `wc -w`."""

from __future__ import annotations

from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
MAX_TOTAL_WORDS = 32_000
MAX_GUIDE_WORDS = 1_000
LOOKUP_PAGES = {"compatibility.md", "troubleshooting.md"}
"""Readers search these tables instead of reading them through, so they may be longer than a guide."""


def count_words(page: Path) -> int:
    return len(page.read_text("utf-8").split())


def test_the_pages_outside_the_reference_are_within_their_total() -> None:
    pages = [page for page in DOCS.rglob("*.md") if not page.is_relative_to(DOCS / "reference")]
    assert 0 < sum(map(count_words, pages)) <= MAX_TOTAL_WORDS


def test_each_training_guide_is_within_its_limit() -> None:
    guides = {page.name: count_words(page) for page in (DOCS / "train").glob("*.md") if page.name not in LOOKUP_PAGES}
    assert guides
    assert {name: words for name, words in guides.items() if words > MAX_GUIDE_WORDS} == {}
