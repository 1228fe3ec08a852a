"""Choice between the compiled kernels and torch, which gives the same bits."""

from __future__ import annotations

import threading
import time
from importlib.util import find_spec
from types import ModuleType

from ..log import get_logger

log = get_logger("kernels")

int4: ModuleType | None = None
"""common/tensors/int4_kernels.py, once it is loaded."""
FROM_PARAMETERS = 1_000_000
"""For smaller models, loading the kernels takes longer than they save."""
SAID_SECONDS = 2.0
"""Loading that takes longer than this is logged."""


def load_kernels(parameters: int) -> None:
    """Load the compiled kernels, if a model of this size gains by them and numba is installed. The first time on a
    machine they are compiled, which takes seconds. If that fails, for whatever reason, a warning is logged.
    """
    global int4  # noqa: PLW0603 one for the process: its codecs use it
    if int4 is not None or parameters < FROM_PARAMETERS or not find_spec("numba"):
        return
    began = time.monotonic()
    said = threading.Timer(SAID_SECONDS, lambda: log.info("loading_kernels", sentence=_COMPILES))
    said.daemon = True
    said.start()
    try:
        from . import int4_kernels  # noqa: PLC0415
    except Exception as failure:  # noqa: BLE001 numba fails in many ways: another numpy, a full disk, a damaged cache
        sentence = f"numba cannot be used, so encoding and merging are slower: {type(failure).__name__}: {failure}"
        log.warning("kernels_unavailable", sentence=sentence[:300])
    else:
        int4 = int4_kernels
        if (seconds := time.monotonic() - began) > SAID_SECONDS:
            log.info("kernels_loaded", seconds=round(seconds, 1))
    finally:
        said.cancel()


_COMPILES = "the first time on a machine they are compiled, which may take a minute on busy cores"
