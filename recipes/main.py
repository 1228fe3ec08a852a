"""Built-in learner process: discovers a run at the broker's address, joins it, and trains its task to the end.

`train` uses only the public session API, as a user's own script would.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

import torch
from torch import nn

from ..common.config import LearnerConfig, RunSettings
from ..common.data.job import Job
from ..common.errors import RunStopped
from ..common.files import nearest_existing
from ..common.log import get_logger
from ..common.process.signals import stop_exit_code
from ..common.process.stdio import echo, make_stdout_expendable
from ..common.run.folder import display_path
from ..common.tensors.device import select_device
from ..learner.arguments import deployed_as
from ..learner.net.discovery import discover
from ..learner.options import DataOptions
from ..learner.session import Session, join
from .catalogue import task_of
from .process_startup import StopFlag
from .saved_model import save_final_model
from .task import WARM_UP_STEPS, Batch, Examples, Task, check_exists

log = get_logger("learner")

WARM_UP_SHARE = 0.1
"""The largest share of a run's steps that the learning rate's warm-up may take with --epochs."""
LOG_SECONDS = 10.0
"""Interval of progress log lines."""


def main(
    config: LearnerConfig,
    *,
    data: Path | None = None,
    device: str = "cpu",
    threads: int = 1,
    save_model: bool = True,
) -> int:
    """Train until the run finishes or a stop signal arrives, and return the exit code.

    The data is read before joining, so that a learner without data never counts as a member. With `save_model`, the
    final model is saved to a new folder, whose path is printed last.
    """
    check_exists(data)
    directory = config.directory or Path()
    if save_model and not os.access(nearest_existing(directory), os.W_OK):
        message = (
            f"{directory.absolute()} is read-only, so the final model will not be saved here; to keep it, set --dir"
        )
        log.warning("model_not_saved", message=message)
        save_model = False
    stop_flag = StopFlag()
    torch_device = select_device(device)
    torch.set_num_threads(threads)
    # The first optimizer loads further torch modules, which takes a second: do it before joining.
    torch.optim.SGD([torch.zeros(1, dtype=torch.float32, device="cpu")])
    try:
        heartbeat = discover(config.broker, config.run, config.join_timeout_seconds, config.key, config.name)
        log.info("run_found", run=heartbeat.run)
        work = task_of(heartbeat, data)
        log.info("reading_data", source=display_path(data) if data else "the default data")
        log.info("text_ready", source=work.data.source, size=work.data.tokens, sha256=work.data.sha256[:16])
        if heartbeat.data_hash not in ("", work.data.sha256):
            log.warning(
                "default_corpus_differs",
                run=heartbeat.run,
                message="this learner's text differs from the default corpus that the run started with, which depends "
                "on the Python version; the run now trains on both",
            )
        settings = RunSettings.from_map(heartbeat.settings)
        examples = work.examples() if settings.epochs else None
        log.info("loading_model", device=str(torch_device))
        model = work.model(settings.seed).to(torch_device)
        optimizers = work.optimizers(model)
        with deployed_as(config):
            session = join(
                model,
                optimizers,
                address=config.broker,
                name=config.name,
                run=heartbeat.run,
                job=declared_job(settings, work, examples),
                data=DataOptions(hash=work.data.sha256),
                loss_should_fall=True,
                key=config.key,
                leave_on_sigterm=True,
            )
        stop_flag.interrupts = False
    except KeyboardInterrupt:
        log.info("left_before_joining", learner=config.name)
        return stop_exit_code()
    with session:
        train(session, work, model, optimizers, examples=examples, stop=stop_flag.requested)
    log.info("learner_stopped", learner=config.name, finished=session.finished, local_steps=session.local_steps)
    if session.adapter.run_stopped:
        raise RunStopped.of(session.run)
    if session.finished and save_model:
        make_stdout_expendable()
        folder = save_final_model(model, directory.absolute() / f"{session.run}-model")
        echo(f"saved the model to {display_path(folder)}")
    return 0 if session.finished else stop_exit_code()


def declared_job(settings: RunSettings, task: Task, examples: Examples | None) -> Job:
    """Describe the run's length and this learner's data."""
    if examples is not None:
        # Each sequence counts as a micro-batch, so that learners can divide a batch down to single sequences.
        batch_size = task.settings.batch_sequences
        return Job(epochs=settings.epochs, dataset_size=examples.count, batch_size=batch_size, accumulation=batch_size)
    # The default text differs slightly between versions of Python. Without a size, it still counts as shared.
    return Job(dataset_size=task.data.tokens if task.path is not None and task.data.tokens else None)


def train(
    session: Session,
    task: Task,
    model: nn.Module,
    optimizers: Sequence[torch.optim.Optimizer],
    *,
    examples: Examples | None = None,
    stop: threading.Event,
) -> None:
    """Train until the run finishes or `stop` is set. The session loads the final weights into the model.

    With `examples`, the run chooses each batch and remembers the position.
    """
    if session.finished:  # it joined after the end
        return
    logged_at = time.monotonic()
    # Sharing epochs shortens each learner's run, and a fixed warm-up could then take up most of it.
    warm_up = WARM_UP_STEPS if examples is None else min(WARM_UP_STEPS, max(1, WARM_UP_SHARE * session.progress.steps))
    if examples is None:
        batches = task.batches(session.adapter.settings.seed, session.name, session.adapter.incarnation)
    else:
        batches = _assigned_batches(session, examples)
    for batch in batches:
        fraction = session.progress.fraction if examples is None else _decayed_fraction(session)
        loss = task.inner_step(
            model, optimizers, batch, fraction=fraction, local_step=session.local_steps, warm_up_steps=warm_up
        )
        if not session.step(tokens=task.tokens(batch), loss=loss) or stop.is_set():
            return
        if time.monotonic() - logged_at >= LOG_SECONDS:
            logged_at = time.monotonic()
            run = session.progress
            values = {"loss": round(loss, 3), "lr": float(f"{optimizers[0].param_groups[0]['lr']:.3g}")}
            log.info("training", step=run.step, steps=run.steps, **values, local_steps=session.local_steps)


def _assigned_batches(session: Session, examples: Examples) -> Iterator[Batch]:
    sampler = session.sampler(range(examples.count))
    session.adapter.feed.declare_micro_batches(examples.count)
    while True:
        epoch = iter(sampler)
        while rows := list(islice(epoch, session.accumulation_steps())):
            yield examples.batch(rows)


def _decayed_fraction(session: Session) -> float:
    """Return how far the learning rate has decayed, from 0 at its peak to 1 at zero, ignoring any warm-up."""
    return 1 - session.learning_rate(lambda fraction: 1 - fraction) / session.adapter.ramp
