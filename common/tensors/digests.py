"""Digests by which processes check that they hold the same bits: of a vector, of a fragment's version, and of the whole
model.

Those that are compared all the time are BLAKE3: SHA-256 would take a third of the time of a merge on a CPU without
instructions for it. That of the final model is SHA-256, which users have tools for.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from blake3 import blake3
from torch import Tensor

from .codec import Buffer
from .flat_vectors import bytes_of

FULL_DIGEST_EVERY = 16
"""Versions; see `version_digest`."""


def digest(vector: Buffer) -> str:
    """BLAKE3 (hex) of a vector's little-endian bytes, or of a payload."""
    return blake3(_bytes_of(vector)).hexdigest()


def version_digest(version: int, before: str, payload: Buffer, public: Tensor) -> str:
    """The BLAKE3 (hex) that identifies a fragment's version, so that all processes can compare theirs.

    It covers the public vector at each 16th version. At the others it covers the digest of the version before and the
    payload of the step from there, an eighth of the bytes for codec int4.
    """
    if version % FULL_DIGEST_EVERY == 0:
        return digest(public)
    running = blake3(before.encode())
    running.update(_bytes_of(payload))
    return running.hexdigest()


def model_hash(vectors: Iterable[Tensor]) -> str:
    """sha256 (hex) over the little-endian bytes of all fragments, in order."""
    running = hashlib.sha256()
    for vector in vectors:
        running.update(_bytes_of(vector))
    return running.hexdigest()


def _bytes_of(vector: Buffer) -> memoryview:
    return bytes_of(vector) if isinstance(vector, Tensor) else memoryview(vector).cast("B")
