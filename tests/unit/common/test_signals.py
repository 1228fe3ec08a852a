"""SIGTERM handling, in a real process."""

from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import signal
from decoupled_diloco.common.process.signals import on_first_sigterm
signal.signal(signal.SIGTERM, {})
on_first_sigterm(lambda: print("leave"))
for _ in range(2):
    signal.raise_signal(signal.SIGTERM)
    print("alive")
"""


@pytest.mark.parametrize(
    ("handler", "output", "code"),
    [("signal.SIG_DFL", "leave alive", -15), ("lambda *_: print('own')", "leave own alive", 143)],
)
def test_a_second_sigterm_exits_at_once(handler: str, output: str, code: int) -> None:
    command = [sys.executable, "-uc", SCRIPT.format(handler)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout.split(), done.returncode) == (output.split(), code)
