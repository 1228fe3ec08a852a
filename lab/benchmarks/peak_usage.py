"""Samples a process's peak memory and disk use, from /proc."""

from __future__ import annotations

import math
import re
import threading
from contextlib import suppress
from itertools import count
from pathlib import Path

from typing_extensions import Self

SAMPLE_SECONDS = 0.02
DISK_EVERY = 25
"""Memory samples per disk sample."""


class PeakUsage:
    """Samples the process `pid`, which may be replaced, inside a `with` block.

    Attributes:
        memory_bytes: Peak memory that the kernel cannot reclaim (RssAnon + RssShmem); nan without /proc.
        disk_bytes: Peak size of the folder plus the process's unnamed files.

    """

    def __init__(self, folder: Path) -> None:
        self.pid, self.memory_bytes, self.disk_bytes = 0, math.nan, 0
        self._folder, self._done = folder, threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    def _run(self) -> None:
        for sample in count():
            if self._done.wait(SAMPLE_SECONDS):
                return
            if memory := proc_bytes(Path(f"/proc/{self.pid}/status"), "RssAnon|RssShmem"):
                self.memory_bytes = max(memory, self.memory_bytes)
            if sample % DISK_EVERY == 0:
                with suppress(OSError):  # a file was removed meanwhile
                    opened = map(Path.stat, Path(f"/proc/{self.pid}/fd").glob("*"))
                    files = [*map(Path.stat, self._folder.rglob("*")), *(each for each in opened if not each.st_nlink)]
                    blocks = {each.st_ino: each.st_blocks for each in files}
                    self.disk_bytes = max(self.disk_bytes, 512 * sum(blocks.values()))


def proc_bytes(table: Path, names: str) -> int:
    """Return the sum of rows such as `RssAnon: 1024 kB` whose name matches `names`; 0 if there is no such table."""
    with suppress(OSError):
        return 1024 * sum(map(int, re.findall(rf"^(?:{names}):\s+(\d+) kB", table.read_text("ascii"), re.MULTILINE)))
    return 0
