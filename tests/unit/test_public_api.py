"""The names that the package root exports, and their docstrings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable

import decoupled_diloco
import pytest
from decoupled_diloco import Observer, Session, join
from decoupled_diloco.common import errors


def documented(function: object, section: str) -> list[str]:
    body = (inspect.getdoc(function) or "").partition(f"\n{section}:\n")[2].partition("\n\n")[0]
    return re.findall(r"^    (\w+):", body, re.MULTILINE)


@pytest.mark.parametrize("function", [join, Session.step, Observer])
def test_documented_errors_are_exported(function: object) -> None:
    names = documented(function, "Raises")
    assert names
    for name in names:
        assert name in decoupled_diloco.__all__
        assert getattr(decoupled_diloco, name) is getattr(errors, name)


@pytest.mark.parametrize("function", [join, Session.step, Session.close, Session.abort, Observer])
def test_every_argument_is_documented(function: Callable[..., object]) -> None:
    assert documented(function, "Args") == [name for name in inspect.signature(function).parameters if name != "self"]
