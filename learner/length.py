"""A script's declared length, its batch fingerprints, and its permission to end the run."""

from __future__ import annotations

import math
import os
import zlib
from numbers import Integral, Real

import torch
from torch import Tensor

from ..common.config import (
    ENDLESS_STEPS,
    MAX_ACCUMULATION_STEPS,
    MAX_DATASET_SIZE,
    MAX_STEPS,
    RunSettings,
    ScriptLength,
    variable,
)
from ..common.durations import format_duration
from ..common.epochs import Job, round_up
from ..common.errors import SettingError
from ..common.log import get_logger
from ..common.net.auth_keys import Key
from ..common.net.messages import SyncerHeartbeat
from .checks.model_warnings import ModelWarnings

log = get_logger("learner")

SAMPLED_ELEMENTS = 2**16
"""Approximate limit on the elements of a batch that are copied to the host for its fingerprint."""


def script_length(
    steps: int | None,
    epochs: float | None,
    steps_per_epoch: float | None,
    *,
    shared_data: bool,
    dataset_size: int | None = None,
    loss_should_fall: bool | None = None,
    accumulation_steps: int = 1,
    share_steps: bool = False,
    global_batch_size: int | None = None,
) -> ScriptLength:
    """Work out from the arguments of join() how long the script would train alone, for the syncer to size the run.

    For example, 3 epochs of 100 steps give 300 steps of 0.01 epochs each. Unknown amounts become 0. Raises SettingError
    if an argument is out of range.
    """
    given: dict[str, object] = {"steps": steps, "epochs": epochs, "steps_per_epoch": steps_per_epoch}
    for name, value in given.items():
        if value is not None and not (isinstance(value, Real) and 0 < float(value) <= MAX_STEPS):
            raise SettingError(f"{name} must be above 0 and at most 2^40, not {value!r}; pass None if it is unknown")
    if dataset_size is not None and not (isinstance(dataset_size, Real) and 1 <= dataset_size <= MAX_DATASET_SIZE):
        raise SettingError(
            f"dataset_size must be a number from 1 to 2^53, such as len(dataset), not {dataset_size!r}; pass None if "
            "it is unknown"
        )
    is_valid_batch = isinstance(global_batch_size, Real) and 1 <= global_batch_size <= MAX_DATASET_SIZE
    if global_batch_size is not None and not is_valid_batch:
        raise SettingError(f"global_batch_size must be a number from 1 to 2^53, or None, not {global_batch_size!r}")
    if not (isinstance(accumulation_steps, Integral) and 1 <= accumulation_steps <= MAX_ACCUMULATION_STEPS):
        raise SettingError(f"accumulation_steps must be a whole number from 1 to 2^32, not {accumulation_steps!r}")
    if steps:
        total = math.ceil(steps)
    elif epochs and steps_per_epoch:
        total = round_up(epochs * steps_per_epoch)
    else:
        total = 0  # unknown
    if epochs and total:
        epochs_per_step = epochs / total
    elif steps_per_epoch:
        epochs_per_step = 1 / steps_per_epoch
    else:
        epochs_per_step = 0.0
    return ScriptLength(
        total,
        float(epochs_per_step),
        epochs is not None,
        bool(shared_data),
        round(dataset_size or 0),
        None if loss_should_fall is None else bool(loss_should_fall),
        int(accumulation_steps),
        bool(share_steps),
        round(global_batch_size or 0),
    )


def checked_fraction(start_fraction: object) -> float:
    """Return the `start_fraction` of join() as a float. Raises SettingError if it is out of range."""
    if not (isinstance(start_fraction, Real) and 0 <= float(start_fraction) <= 1):
        raise SettingError(
            f"start_fraction must be from 0 to 1, not {start_fraction!r}; divide the checkpoint's step by the script's "
            "number of steps"
        )
    return float(start_fraction)


def checked_delay(start_delay: object) -> float:
    """Return the `start_delay` of join() as a float. Raises SettingError if it is out of range."""
    if not (isinstance(start_delay, Real) and 0 <= float(start_delay) <= 1):
        raise SettingError(f"start_delay must be from 0 to 1, not {start_delay!r}; pass a saved session.progress.delay")
    return float(start_delay)


def announce_length(
    learner: str,
    length: ScriptLength,
    heartbeat: SyncerHeartbeat,
    settings: RunSettings,
    warnings: ModelWarnings,
    *,
    has_hash: bool,
) -> None:
    """Log the run's length, with a warning if the script implies a different one."""
    learners = max(1, heartbeat.initial_learners)
    if (budget := heartbeat.time_budget) is not None and not heartbeat.model_hash:
        left = format_duration(max(0.0, budget.max_seconds - budget.used_seconds))
        log.info("time_limit", learner=learner, message=f"the run ends within {left}, even if it has steps left")
    if heartbeat.job is not None:
        message = heartbeat.job.describe(learners, settings.compensation)
        log.info("run_length", learner=learner, steps=heartbeat.steps, message=message)
        _compare_with_job(warnings, length, heartbeat.job, is_built_in=has_hash and bool(heartbeat.task))
    elif length.steps:
        if has_hash and length.in_epochs:  # the run does not share the epochs, so the other hashes may differ
            length = length._replace(shared_data=False)
        log.info(
            "run_length", learner=learner, steps=heartbeat.steps, message=length.describe(heartbeat.steps, learners)
        )
        own = length.steps
        if own < heartbeat.steps and not length.shared_data:
            message = (
                f"this script implies {own} global steps, but the run has {heartbeat.steps}, usually because a site "
                "with more data set its length; this learner should repeat its data until the end, and a schedule that "
                "follows the run's progress is stretched"
            )
            log.info("schedule_scaled", learner=learner, message=message)
        elif own not in (heartbeat.steps, ENDLESS_STEPS):
            message = (
                f"this script implies {own} global steps, but the run has {heartbeat.steps}; the run's length "
                "applies, and a schedule that follows the run's progress is scaled to it"
            )
            log.warning("length_differs", learner=learner, message=message)
    elif length.in_epochs and heartbeat.steps == RunSettings.steps:  # any other length was chosen by the user
        message = (
            f"the number of steps in an epoch is unknown, so the run ends after {heartbeat.steps} global steps, or "
            "earlier if all learners are out of data; to change that, give the script or the run (--steps) a length "
            "in steps"
        )
        warnings.warn("length_unknown", message)


def _compare_with_job(warnings: ModelWarnings, length: ScriptLength, job: Job, *, is_built_in: bool) -> None:
    epochs = length.steps * (length.epochs_per_step or job.epochs / job.steps)
    if length.shared_data and job.rows and length.dataset_size not in (0, job.rows):
        if is_built_in:  # the syncer sends a notice, whose advice is not about scripts
            return
        message = (
            f"this learner's dataset has {length.dataset_size} rows, but the run's has {job.rows}, so this learner's "
            "steps are merged but do not shorten the run; give all learners the same data, use --steps, or pass "
            "--private-data (shared_data=False) to all of them"
        )
        warnings.warn("dataset_size_differs", message)
    elif not job.has_epochs:
        if length.steps not in (0, job.steps):
            message = f"this script has {length.steps} steps, but the run has {job.steps}; the run's length applies"
            warnings.warn("length_differs", message)
    elif epochs and not math.isclose(epochs, job.epochs, rel_tol=0.01):
        message = (
            f"this script implies {epochs:.4g} epochs, but the run has {job.epochs:.4g}; the run's length applies, and "
            "a schedule that follows the run's progress is scaled to it"
        )
        warnings.warn("epochs_differ", message)


def shares_rows(rows: int, length: ScriptLength, job: Job | None) -> bool:
    """Return True if the run assigns dataset rows to this learner, and False if the learner shuffles on its own.

    Raises SettingError if the dataset is empty, or if the run shares epochs and join() was not told their size.
    """
    if not rows:
        raise SettingError("the dataset is empty, so sampler() has no rows to yield")
    if job is None or not length.shared_data:
        return False
    if rows != length.dataset_size or not length.epochs_per_step:
        raise SettingError(
            f"the learners share the run's epochs, so sampler() needs to know their size; pass dataset_size={rows} and "
            "steps_per_epoch to join()"
        )
    return rows == job.rows


def may_stop(key: Key | None) -> bool:
    """Return whether this learner may end the run, according to its key or, without one, to DILOCO_MAY_STOP."""
    return key.may_stop if key else os.environ.get(variable("may_stop"), "").lower() in ("1", "true", "yes")


def fingerprint(batch: object) -> int:
    """Return a checksum of evenly spaced elements of a batch. Raises SettingError if it is not a tensor."""
    if not isinstance(batch, Tensor):
        raise SettingError(f"batch must be one tensor, such as the input ids, not a {type(batch).__name__}")
    values = getattr(batch, "to_local", batch.detach)().detach()
    if values.is_nested or values.layout != torch.strided:
        values = (values.coalesce() if values.is_sparse else values).values()
    # An odd stride does not select the same few columns in every row.
    sample = values.flatten()[:: values.numel() // SAMPLED_ELEMENTS | 1]
    return zlib.crc32(sample.cpu().clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy().data)
