"""Final results of a run: the exported model, summary.json, and the warnings to repeat."""

from __future__ import annotations

import json

from ..common.files import write_text
from .protocol.coordinator import Coordinator
from .protocol.core import Phase, SyncerCore
from .status.run_metrics import run_metrics
from .status.telemetry import Telemetry
from .storage.backend import patiently
from .storage.checkpoint import Checkpoints
from .storage.model_file import save_model
from .transport import Transport


def upload(core: SyncerCore, checkpoints: Checkpoints) -> None:
    """Copy the exported files of a finished run to its --storage, if it has one. Raises OSError."""
    if core.config.storage and core.phase is Phase.FINISHED:
        folder = core.config.directory.parent
        patiently(lambda: checkpoints.write_results([folder / "model.safetensors", folder / "summary.json"]))


def export(core: SyncerCore, coordinator: Coordinator, transport: Transport, telemetry: Telemetry, now: float) -> None:
    """Write model.safetensors and summary.json to the run's folder. Raises SettingError or OSError."""
    folder, model, rounds = core.config.directory.parent, core.store.model, coordinator.rounds
    save_model(model, folder / "model.safetensors")
    state = "finished" if core.phase is Phase.FINISHED else "stopped"
    summary = run_metrics(rounds, coordinator.metrics, state, now).lasting() | {
        "steps": core.settings.steps,
        "t": rounds.clock.t,
        "model_hash": model.model_hash(),
        "versions": model.versions,
        "missing_work": core.end_of_run.missing_work,
        "loss_should_fall": core.loss_should_fall,
        "learners": core.status.final_rows(rounds),
        "logged": core.status.logged.to_json(),
        "rejected": telemetry.rejection_counts(),
        "messages_dropped": transport.dropped,
        **transport.traffic(),
    }
    write_text(folder / "summary.json", json.dumps(summary, indent=1) + "\n")


def warn_outliers(core: SyncerCore, telemetry: Telemetry) -> None:
    """Repeat the warnings about learners that may have harmed the model, since the first ones have scrolled away."""
    for name, warning in sorted(core.status.outliers.warnings.items()):
        telemetry.log.warning("outlier", learner=name, message=warning)
