"""Exponential moving averages and seeded random streams."""

from __future__ import annotations

import hashlib

import numpy as np


class Ema:
    """Exponential moving average."""

    value: float | None = None
    """None until the first measurement."""

    def __init__(self, share: float) -> None:
        """share: weight of the newest measurement."""
        self.share = share

    def take(self, measured: float) -> float:
        self.value = measured if self.value is None else self.value + self.share * (measured - self.value)
        return self.value


def generator(*parts: object) -> np.random.Generator:
    """Random generator seeded by all of `parts` and nothing else."""
    words = hashlib.sha256("/".join(map(str, parts)).encode()).digest()
    return np.random.default_rng(np.frombuffer(words, dtype=np.uint32))
