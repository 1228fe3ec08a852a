"""Assertions on the facts in a message (options, files, names and numbers), so that it can be reworded freely."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


def assert_mentions(text: str, *facts: object) -> None:
    """Assert that `text` contains each fact, in any order, and not just as a part of a longer word, number or option.

    For example, "--steps" is not found in "--steps-total", nor 3 in "30".
    """
    missing = [fact for fact in facts if not re.search(rf"(?<![\w-]){re.escape(str(fact))}(?![\w-])", text)]
    assert not missing, f"{missing} not mentioned in {text!r}"


def numbers_in(text: str) -> list[float]:
    """Return the numbers in `text` in order, for messages in which swapping two of them would change the meaning."""
    return [float(found.replace(",", "")) for found in re.findall(r"\d+(?:,\d{3})*(?:\.\d+)?", text)]


@contextmanager
def raises_with(kind: type[BaseException], *facts: object) -> Iterator[None]:
    """Like `pytest.raises`, and the error's message must mention each fact."""
    with pytest.raises(kind) as caught:
        yield
    assert_mentions(str(caught.value), *facts)
