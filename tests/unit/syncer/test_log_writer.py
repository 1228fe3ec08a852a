from __future__ import annotations

from contextlib import closing
from pathlib import Path
from threading import Semaphore

import pytest
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.log import Log
from decoupled_diloco.syncer.storage.log_writer import LogWriter


@pytest.mark.parametrize("wait_seconds", [0.0, 1e-9])
def test_polling_returns_even_if_the_timeout_has_already_expired(tmp_path: Path, wait_seconds: float) -> None:
    log, written = Log(open_storage(tmp_path)), Semaphore(0)
    log.take_over()
    with closing(LogWriter(log, written.release)) as writer:
        for _ in range(100):
            writer.submit([b"record"])
            assert written.acquire(timeout=60)
            assert writer.result() == log.position
            assert writer.result(wait_seconds) is None
