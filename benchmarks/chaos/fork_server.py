"""Imported only by the fork server, so that a restarted process does not spend seconds importing torch."""

import os
from importlib import import_module

from ...common.process.loading import loading
from ...common.process.signals import die_with
from ..processes import PACKAGE

die_with(os.getppid())
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
with loading():
    for module in (
        "benchmarks.chaos.cluster",
        "broker.__main__",
        "cli.commands",
        "compose.local.preflight",
        "learner.session",
        "syncer.__main__",
        "syncer.loop",
    ):
        import_module(f"{PACKAGE}.{module}")
