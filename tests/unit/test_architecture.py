"""Architecture: what the package lists and loads, and how tests wait. Import rules are in pyproject.toml."""

from __future__ import annotations

import ast
import subprocess
import sys
from pathlib import Path

import pytest
import tomli

ROOT = Path(__file__).parents[2]
NAME = "decoupled_diloco"
NOT_PARTS = {"tests", "docs", "examples", "build", "dist", "lab"}


def parts() -> list[str]:
    """Folders at the top that hold Python."""
    folders = (path for path in ROOT.iterdir() if path.is_dir() and not path.name.startswith("."))
    return sorted(path.name for path in folders if path.name not in NOT_PARTS and list(path.glob("*.py")))


def sources() -> list[Path]:
    return [path for part in parts() for path in sorted((ROOT / part).rglob("*.py"))]


def ids(path: Path) -> str:
    return str(path.relative_to(ROOT))


def test_every_folder_with_code_is_listed_as_a_package_and_no_other() -> None:
    settings = tomli.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    folders = {path.parent.relative_to(ROOT) for path in sources()}
    expected = {NAME} | {".".join((NAME, *folder.parts)) for folder in folders}
    assert set(settings["packages"]) == expected
    for folder in folders:
        assert (ROOT / folder / "__init__.py").is_file(), f"{folder} has no __init__.py"


def test_type_checkers_see_every_part() -> None:
    links = {path.name for path in (ROOT / "tests" / "path" / NAME).iterdir()}
    assert links >= {*parts(), "__init__.py"}


@pytest.mark.parametrize(
    "module",
    [
        "broker.__main__",
        "broker.prometheus",
        "common.net.metrics_server",
        "common.net.sockets",
        "common.net.frames",
        "cli.commands",
    ],
)
def test_what_needs_no_torch_does_not_load_it(module: str) -> None:
    heavy = ("torch", "numpy", "matplotlib", "redis", "safetensors")
    program = f"import sys, {NAME}.{module}; print(sorted(set(sys.modules) & set({heavy!r})))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"


def test_only_commands_handle_signals_and_what_a_program_of_the_user_s_imports_does_not() -> None:
    texts = {ids(path): path.read_text() for path in sources()}
    commands = {
        "broker/__main__.py",
        "syncer/__main__.py",
        "recipes/process_startup.py",
        "launcher/container.py",
        "launcher/learner_command.py",
        "launcher/signals.py",
    }
    assert {place for place, text in texts.items() if " handle_stop_signals(" in text} == {
        *commands,
        "common/process/signals.py",
    }
    others = {place for place, text in texts.items() if "signal.signal(" in text} - commands
    # A preempted Lightning learner exits at a second SIGTERM.
    # The dashboard command leaves the handling to uvicorn, and only cleans up afterwards.
    special = {"adapters/lightning.py", "monitor/dashboard/server.py"}
    assert others == {"common/process/signals.py", *special}
    program = (
        "import signal, sys; before = [signal.getsignal(n) for n in signal.valid_signals()]; hooks = sys.excepthook\n"
        f"import {NAME}; from {NAME} import join\n"
        "print(before == [signal.getsignal(n) for n in signal.valid_signals()] and sys.excepthook is hooks)\n"
        f"print('{NAME}.recipes.process_startup' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "False"]


def is_sleep(node: ast.AST) -> bool:
    if isinstance(node, ast.ImportFrom):
        return node.module == "time" and any(alias.name == "sleep" for alias in node.names)
    return isinstance(node, ast.Attribute) and node.attr == "sleep"


def test_no_test_sleeps_where_it_could_wait_for_a_state() -> None:
    """Exempt are the helpers that wait and pace, and a pause whose line says that it is the fault."""
    for path in sorted((ROOT / "tests").rglob("*.py")):
        inside = path.relative_to(ROOT / "tests").parts
        if inside[0] == "path" or path.name in ("waiting.py", "sitecustomize.py"):
            continue
        text = path.read_text()
        lines = text.splitlines()
        for node in ast.walk(ast.parse(text)):
            line = getattr(node, "lineno", 0)
            if is_sleep(node) and "this is the fault" not in lines[line - 1]:
                raise AssertionError(f"{ids(path)}:{line} sleeps: use waiting.wait_for")


def test_only_the_device_module_uses_a_backend_s_own_interface() -> None:
    def uses_backend(node: ast.AST) -> bool:
        return (
            isinstance(node, ast.Attribute)
            and node.attr in ("is_cuda", "cuda", "xpu", "mps", "accelerator")
            and (node.attr == "is_cuda" or ast.unparse(node.value) == "torch")
        )

    users = [ids(path) for path in sources() if any(map(uses_backend, ast.walk(ast.parse(path.read_text()))))]
    assert users == ["common/tensors/device.py"]
