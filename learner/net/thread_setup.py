"""Settings for background threads that keep them from taking the training thread's cores."""

from __future__ import annotations

import contextlib
import os
import threading

import torch


def one_thread_for_torch() -> None:
    """Run the calling thread's torch operations on that thread alone, so that they do not compete with training.

    OpenMP keeps this number per thread, but torch also records it for threads that start later. So a short-lived thread
    sets the old number again.
    """
    others = torch.get_num_threads()
    torch.set_num_threads(1)
    restore = threading.Thread(target=torch.set_num_threads, args=(others,), daemon=True)
    restore.start()
    restore.join()


def give_way_to_training() -> None:
    """Keep this thread from preempting a training thread when a message wakes it up (Linux only).

    The thread gets the same CPU time, only slightly later.
    """
    if hasattr(os, "SCHED_BATCH"):
        with contextlib.suppress(OSError):  # a sandbox may forbid it
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
