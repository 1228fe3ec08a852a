"""SIGTERM handling, in a real process."""

from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
import signal, time
from decoupled_diloco.common.process import signals
signal.signal(signal.SIGTERM, {})
signals.on_first_sigterm(lambda: print("leave"))
for pause in (0, 0, signals.REPEAT_SECONDS):
    time.sleep(pause)
    signal.raise_signal(signal.SIGTERM)
    print("alive")
"""


@pytest.mark.parametrize(
    ("handler", "output"),
    [("signal.SIG_DFL", "leave alive alive"), ("lambda *_: print('own')", "leave own alive alive")],
)
def test_a_second_sigterm_exits_at_once_unless_it_only_repeats_the_first(handler: str, output: str) -> None:
    command = [sys.executable, "-uc", SCRIPT.format(handler)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout.split(), done.returncode) == (output.split(), 143)
