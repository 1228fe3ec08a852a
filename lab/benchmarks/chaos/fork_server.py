"""Imported only by the fork server, so that a restarted process does not spend seconds importing torch."""

import os
from importlib import import_module

from decoupled_diloco.common.process.loading import loading
from decoupled_diloco.common.process.signals import die_with

die_with(os.getppid())
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
with loading():
    for module in (
        "diloco_lab.benchmarks.chaos.cluster",
        "decoupled_diloco.broker.__main__",
        "decoupled_diloco.cli.commands",
        "decoupled_diloco.launcher.preflight",
        "decoupled_diloco.learner.session",
        "decoupled_diloco.syncer.__main__",
        "decoupled_diloco.syncer.loop",
    ):
        import_module(module)
