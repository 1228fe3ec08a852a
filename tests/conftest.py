"""For all tests: one thread of torch, since several wait for one another on a busy machine; and property tests that try
the same examples each time (searching.py).
"""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import zlib
from collections import defaultdict
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import searching  # noqa: F401 its profiles
from decoupled_diloco.common import log
from decoupled_diloco.common.tensors import kernels

os.environ.setdefault("OMP_NUM_THREADS", "1")
if "SIMULATED_GPU" not in os.environ and "TEST_ON_GPU" not in os.environ:  # see `make test-gpu`
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # the default device would depend on the machine


class RootIsNotAPackage:
    """Keeps pytest from importing the checkout's __init__.py, which fails if the folder's name is not an identifier.

    This is a plugin because the hooks of a conftest.py do not apply to the folders above it.
    """

    @pytest.hookimpl(tryfirst=True)
    def pytest_collect_directory(self, path: Path, parent: pytest.Collector) -> pytest.Dir | None:
        return pytest.Dir.from_parent(parent, path=path) if path == parent.config.rootpath else None


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(RootIsNotAPackage())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning the imported modules and the collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Order the files. They stay whole, because their tests share expensive fixtures."""
    if hasattr(config, "workerinput"):
        interleave_suites(items)


def interleave_suites(items: list[pytest.Item]) -> None:
    """Spread each suite's files over the whole run, so that unit tests compute while wire tests wait.

    Related files are separated too. Side by side, they would each compile the same kernels.
    """
    suites = defaultdict(set)
    for item in items:
        suites[tuple(item.nodeid.split("/")[:2])].add(item.path)
    positions = {}
    for files in suites.values():
        shuffled = sorted(files, key=lambda file: (zlib.crc32(file.name.encode()), file))
        positions.update({file: index / len(files) for index, file in enumerate(shuffled)})
    items.sort(key=lambda item: (positions[item.path], item.path))


@pytest.fixture(autouse=True)
def _as_urgent_as_before(monkeypatch: pytest.MonkeyPatch) -> None:
    """A command that is run inside the tests' own process must not make all that follows wait for other programs."""
    monkeypatch.setattr(os, "nice", lambda _: 0)


@pytest.fixture(scope="session", autouse=True)
def _default_sigint() -> None:
    """A shell starts background jobs with SIGINT ignored, which the tests and their children would inherit."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def _restore_signal_handlers() -> Iterator[None]:
    """A command that runs in the test process installs handlers, which must not reach later tests."""
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture
def default_sighup(_restore_signal_handlers: None) -> None:
    """Children start with the default SIGHUP action, also under nohup: exec resets a handler, but keeps SIG_IGN.

    Only for tests that send SIGHUP, so that nohup still protects the children of all other tests.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda *_: None)


@pytest.fixture(autouse=True)
def _kill_children_of_failed_test(request: pytest.FixtureRequest) -> Iterator[None]:
    """A process that a failed test leaves behind would fail a later test with a ResourceWarning."""
    children: list[subprocess.Popen[Any]] = []
    start, failures = subprocess.Popen.__init__, request.session.testsfailed

    def start_and_record(child: subprocess.Popen[Any], *arguments: Any, **options: Any) -> None:
        start(child, *arguments, **options)
        children.append(child)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess.Popen, "__init__", start_and_record)
        yield
    if request.session.testsfailed > failures:
        for child in children:
            with suppress(BrokenPipeError), child:  # closes its pipes and waits
                child.kill()


@pytest.fixture(scope="module", params=["torch", "kernels"])
def both_paths(request: pytest.FixtureRequest) -> Iterator[None]:
    """Every test of a module that uses this runs twice: without the compiled kernels, and with them."""
    before = kernels.int4
    kernels.load_kernels(kernels.FROM_PARAMETERS)
    assert kernels.int4 is not None
    if request.param == "torch":
        kernels.int4 = None
    yield
    kernels.int4 = before


@pytest.fixture(autouse=True)
def restored_log_settings() -> Iterator[None]:
    """Keep a command that runs in the test's process, such as `diloco up`, from changing the logs of later tests."""
    yield
    log.configure("")
