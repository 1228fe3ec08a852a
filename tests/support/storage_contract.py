"""What every `Storage` must do."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from decoupled_diloco.syncer.storage.backend import Storage


def check_contract(storage: Storage, *, is_shared: bool = True) -> None:
    storage.probe(is_shared=is_shared)
    assert storage.list("") == []
    with pytest.raises(FileNotFoundError):
        storage.get("log/1")

    with ThreadPoolExecutor(8) as threads:
        attempts = [threads.submit(storage.create, "log/1", [b"by ", memoryview(b"%d" % n)]) for n in range(8)]
    (winner,) = (n for n, attempt in enumerate(attempts) if not isinstance(attempt.exception(), FileExistsError))
    assert storage.get("log/1") == b"by %d" % winner

    def interrupted() -> Iterator[bytes]:
        yield bytes(9 * 2**20)
        raise MemoryError

    storage.put("lease", b"first")
    storage.put("lease", b"second")
    with pytest.raises(MemoryError):
        storage.upload("lease", interrupted(), 2**25)
    assert storage.get("lease") == b"second"
    assert (storage.list("l"), storage.list("lo"), storage.list("log/2")) == (["lease", "log/1"], ["log/1"], [])
    for _ in range(2):
        storage.delete("log/1")
    assert storage.list("") == ["lease"]
