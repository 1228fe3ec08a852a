"""Final results of a run: the exported model, summary.json, and the warnings to repeat."""

from __future__ import annotations

import json
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from ..common.config import OUT_OF_TIME, SyncerConfig
from ..common.errors import SettingError
from ..common.files import write_text
from .model.global_model import GlobalModel
from .protocol.core import SyncerCore
from .status.telemetry import Telemetry
from .storage.backend import patiently
from .storage.catalog import FolderName
from .storage.checkpoint import Checkpoints
from .storage.model_file import save_model
from .storage.stall import Watchdog
from .transport import Transport


class ResultWriter:
    """Writes model.safetensors and summary.json to the run's folder, and those of a finished run to its --storage.

    It uses a thread, because learners are downloading the final model at the same time. The model no longer changes,
    so it is written once. The summary is rewritten as learners log their last values and leave.
    """

    def __init__(self, config: SyncerConfig, checkpoints: Checkpoints) -> None:
        self.watchdog = Watchdog()
        self._config = config
        self._checkpoints = checkpoints
        self._thread = ThreadPoolExecutor(1, "results")
        self._job: Future[None] | None = None
        self._has_model = False
        self._uploaded: FolderName | None = None

    @property
    def is_busy(self) -> bool:
        return self._job is not None and not self._job.done()

    def start(self, model: GlobalModel, summary: dict[str, Any], *, has_storage: bool = True) -> None:
        """Queue a background write of the summary and the model. It also retries what an earlier write failed at."""

        def write() -> None:
            with self.watchdog.operation():
                self._write(model, summary, has_storage=has_storage)

        self._job = self._thread.submit(write)

    def take_error(self) -> str:
        """Wait for the latest write, and return why it failed, or ''. Raises Superseded."""
        job, self._job = self._job, None
        try:
            if job is not None:
                job.result()
        except (SettingError, OSError) as error:
            return str(error)
        return ""

    def close(self) -> None:
        self._thread.shutdown()

    def _write(self, model: GlobalModel, summary: dict[str, Any], *, has_storage: bool) -> None:
        folder = self._config.directory.parent
        checkpoints = self._checkpoints
        model_file = folder / "model.safetensors"
        summary_file = folder / "summary.json"
        if has_storage:
            with suppress(OSError):
                checkpoints.log.check()  # a successor may share this folder; do not overwrite its results
        if not self._has_model:
            save_model(model, model_file)
            self._has_model = True
        text = json.dumps(summary, indent=1) + "\n"
        write_text(summary_file, text)
        if has_storage and self._config.storage and summary["state"] == "finished":
            if self._uploaded is None:
                self._uploaded = patiently(lambda: checkpoints.write_results([model_file, summary_file]))
            else:
                patiently(lambda: checkpoints.storage.put(f"{self._uploaded}/{summary_file.name}", text.encode()))


def summarize(core: SyncerCore, transport: Transport, telemetry: Telemetry) -> dict[str, Any]:
    """Return the content of summary.json."""
    model = core.store.model
    rounds = core.rounds
    state = "finished" if core.is_finished else "stopped"
    return {
        **(core.status.summary(rounds, state, core.end_of_run.missing_work) or {}),
        # The launcher tells from these whether the run has finished, so they must not depend on the status.
        "state": state,
        "steps_total": rounds.settings.steps,
        "ended_early": rounds.ending.ended_early,
        "steps": core.settings.steps,
        "t": rounds.clock.t,
        "model_hash": core.end_of_run.model_hash or model.model_hash(),
        "versions": model.versions,
        "max_time_seconds": core.time_limit.max_seconds,
        "time_used_seconds": round(core.time_limit.used_seconds, 3),
        "missing_work": core.end_of_run.missing_work,
        "loss_should_fall": bool(core.loss_should_fall),
        "rejected": telemetry.rejection_counts() or {},
        "messages_dropped": transport.dropped,
        **transport.traffic(),
    }


def describe_finished_run(config: SyncerConfig, core: SyncerCore) -> str:
    """Return a message that says where a finished run's model is, and how to train again."""
    model = f"in {config.storage}" if config.storage else config.directory.parent / "model.safetensors"
    if core.wal.durable.ended_early == OUT_OF_TIME:
        limit = "--max-time (DILOCO_MAX_TIME)"
    elif config.settings.epochs:
        limit = f"--epochs (DILOCO_EPOCHS) above {config.settings.epochs:g}"
    else:
        limit = f"--steps (DILOCO_STEPS) above {config.settings.steps}"
    return (
        f"run {config.settings.run} has already finished, at step {core.rounds.clock.t}, and its model is {model}. To "
        "train a new model, choose another run name (DILOCO_RUN, or `run` in Helm), and another output directory if "
        f"your script has one. To continue this run, raise {limit}. To send the final model to learners that missed "
        "it, pass --serve-finished (DILOCO_SERVE_FINISHED)"
    )


def warn_outliers(core: SyncerCore, telemetry: Telemetry) -> None:
    """Repeat the warnings about learners that may have harmed the model, since the first ones have scrolled away."""
    for name, warning in sorted(core.status.outliers.warnings.items()):
        telemetry.log.warning("outlier", learner=name, message=warning)
