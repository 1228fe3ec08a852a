"""The fixtures of conftest.py make tests independent of how pytest was started, and of earlier failures."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

TESTS = """
import signal, subprocess
children = []

def test_fails_and_leaves_a_child():
    children.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE))
    assert False

def test_the_child_is_gone():
    assert children[0].returncode == -signal.SIGKILL

def test_children_receive_signals(default_sighup):
    for number in (1, 2):
        assert subprocess.call(["sh", "-c", f"kill -{number} $$"]) == -number

def test_nohup_applies_again():
    assert subprocess.call(["sh", "-c", "kill -1 $$"]) == 0
"""


def test_ignored_signals_and_children_of_a_failed_test_do_not_affect_other_tests(tmp_path: Path) -> None:
    (tmp_path / "test_inner.py").write_text(TESTS)
    script = 'trap "" HUP INT QUIT; export PYTHONPATH="$1:$1/support" PYTEST_DISABLE_PLUGIN_AUTOLOAD=1'
    script += '; exec "$0" -m pytest -p conftest'
    command = ["sh", "-c", script, sys.executable, str(Path(__file__).parents[1])]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "1 failed, 3 passed" in done.stdout, done.stdout + done.stderr
