"""Digests that let processes verify identical vectors, fragment versions and models.

Frequent digests use BLAKE3, because SHA-256 would take a third of a merge's time on a CPU without SHA instructions. The
final model's hash uses SHA-256, for which users have tools.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from .base_digest import HASH_BYTES, BaseDigest
from .codec import Buffer
from .flat_vectors import bytes_of

FULL_DIGEST_EVERY = 16
"""Every this many versions, a fragment's digest hashes all of its values, not just the update (`version_digest`)."""
CHUNK_ELEMENTS = 2**17
"""Number of elements of a base tensor that are converted and hashed at a time, so that they stay in the cache."""


def digest(vector: Buffer) -> str:
    """Return the BLAKE3 hash (hex) of a vector's little-endian bytes, or of a payload."""
    return blake3(_bytes_of(vector)).hexdigest()


def version_digest(version: int, before: str, payload: Buffer, public: Tensor) -> str:
    """Return the BLAKE3 digest (hex) that identifies a fragment's version across processes.

    Every 16th version hashes the public vector. The others hash the previous digest and the step's payload, which is an
    eighth of the size with int4.
    """
    if version % FULL_DIGEST_EVERY == 0:
        return digest(public)
    running = blake3(before.encode())
    running.update(_bytes_of(payload))
    return running.hexdigest()


def model_hash(vectors: Iterable[Tensor]) -> str:
    """Return the SHA-256 (hex) of the little-endian bytes of all fragments, in order."""
    running = hashlib.sha256()
    for vector in vectors:
        running.update(_bytes_of(vector))
    return running.hexdigest()


def base_digest(tensor: Tensor) -> BaseDigest:
    """Hash a dense frozen tensor on any device, so that learners can compare their base models across dtypes."""
    values = tensor.detach().as_subclass(Tensor).reshape(-1).cpu()
    if not values.is_floating_point() or values.itemsize == 1 or not len(values):
        return BaseDigest(blake3(bytes_of(values) if len(values) else b"").hexdigest(HASH_BYTES))
    hashes = {dtype: blake3() for dtype in (torch.bfloat16, torch.float16, torch.float32)}
    lossless = list(hashes)
    signs = blake3()
    squares = 0.0
    for chunk in values.split(CHUNK_ELEMENTS):  # type: ignore[no-untyped-call]
        wide = chunk.float()
        for dtype in (torch.bfloat16, torch.float16):
            rounded = chunk if chunk.dtype == dtype else wide.to(dtype)
            hashes[dtype].update(bytes_of(rounded))
            if rounded is not chunk and dtype in lossless and not np.array_equal(rounded.float().numpy(), wide.numpy()):
                lossless.remove(dtype)
        if lossless[0] == torch.float32:  # the 16-bit hashes cover all earlier chunks exactly
            hashes[torch.float32].update(bytes_of(wide))
        signs.update(np.packbits(np.signbit(wide.numpy())).data)
        squares += float(torch.linalg.vector_norm(wide)) ** 2
    bf16, f16 = (hashes[dtype].hexdigest(HASH_BYTES) for dtype in (torch.bfloat16, torch.float16))
    hashes[torch.float32].update((bf16 + f16).encode())
    rms = math.sqrt(squares / len(values)) if math.isfinite(squares) else 0.0
    exact = hashes[lossless[0]].hexdigest(HASH_BYTES)
    return BaseDigest(exact, bf16, f16, signs.hexdigest(HASH_BYTES), rms, fits_f16=torch.float16 in lossless)


def _bytes_of(vector: Buffer) -> memoryview:
    return bytes_of(vector) if isinstance(vector, Tensor) else memoryview(vector).cast("B")
