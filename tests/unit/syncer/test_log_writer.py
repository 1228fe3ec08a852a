from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from decoupled_diloco.syncer.storage.backend import open_storage
from decoupled_diloco.syncer.storage.log import Log
from decoupled_diloco.syncer.storage.log_writer import LogWriter


@pytest.mark.parametrize("wait_seconds", [0.0, 1e-9])
def test_polling_returns_even_if_the_timeout_has_already_expired(tmp_path: Path, wait_seconds: float) -> None:
    """The hang needs a delay of a microsecond within the first poll after a result, so this takes many attempts."""
    with closing(LogWriter(Log(open_storage(tmp_path)), lambda: None)) as writer:
        for number in range(100_000):
            writer._results.put(number)
            assert writer.result() == number
            assert writer.result(wait_seconds) is None
