"""Loading modules that import torch, in less time."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def loading() -> Iterator[None]:
    """While modules that import torch are loaded: no garbage collection, which would take a sixth of that time.

    Torch's many objects live as long as the process, so later collections do not visit them either.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
