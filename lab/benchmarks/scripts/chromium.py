"""Headless Chromium, for the dashboard's tests, screenshots and measurements. `make test-browser` installs it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any


@contextmanager
def chromium() -> Iterator[Any]:
    """Start the machine's Chromium or Chrome, or else the one that Playwright has downloaded."""
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 tests are collected without it

    program = shutil.which("chromium") or shutil.which("google-chrome")
    with sync_playwright() as playwright, closing(playwright.chromium.launch(executable_path=program)) as browser:
        yield browser
