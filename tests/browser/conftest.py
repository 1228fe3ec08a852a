"""Pages in headless Chromium. A console error, an exception or a request to another host fails the test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from diloco_lab.benchmarks.scripts.chromium import chromium

WAIT_MS = 120_000


@pytest.fixture(scope="session")
def browser() -> Iterator[Any]:
    with chromium() as started:
        yield started


@pytest.fixture
def open_page(browser: Any) -> Iterator[Callable[..., Any]]:
    """Returns a function that opens a URL. With `may_disconnect`, Chromium may log that the server is unreachable."""
    pages, problems = [], []

    def opened(url: str, width: int = 1280, *, may_disconnect: bool = False, **options: Any) -> Any:
        def logged(message: Any) -> None:
            if message.type in ("error", "warning") and not (may_disconnect and "net::ERR_" in message.text):
                problems.append(message.text)

        def requested(request: Any) -> None:
            if not request.url.startswith(url.partition("?")[0]):
                problems.append(request.url)

        page = browser.new_page(viewport={"width": width, "height": 720}, **options)
        pages.append(page)
        page.set_default_timeout(WAIT_MS)
        page.on("console", logged)
        page.on("pageerror", lambda error: problems.append(error.stack))
        page.on("request", requested)
        page.goto(url)
        page.wait_for_selector(".answer")
        return page

    yield opened
    for page in pages:
        page.close()
    assert problems == []
