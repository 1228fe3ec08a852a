"""Final results of a run: the exported model, summary.json, and warnings about missing learners and buffers."""

from __future__ import annotations

import json
import shlex

from ..common.files import write_text
from ..common.tensors.fragments import TRAINABLE_DTYPES
from .protocol.coordinator import Coordinator
from .protocol.core import Phase, SyncerCore
from .protocol.end_of_run import describe_missing
from .protocol.final_buffers import FinalBuffers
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
    origin = model.static_origin
    names = origin.names if origin else ()
    state = "finished" if core.phase is Phase.FINISHED else "stopped"
    summary = (
        run_metrics(rounds, coordinator.metrics, state, now).lasting()
        | {
            "steps": core.settings.steps,
            "t": rounds.clock.t,
            "model_hash": model.model_hash(),
            "versions": model.versions,
            "missing_work": core.end_of_run.missing_work,
            "learners": core.status.final_rows(rounds),
            "logged": core.status.logged.to_json(),
            "rejected": telemetry.rejection_counts(),
            "messages_dropped": transport.dropped,
            "unconfirmed": core.end_of_run.unconfirmed,
            "buffers_from": origin.learner if origin else None,  # None: the buffers of version 0
            "buffers": len(names),
            "buffers_first": names[:3],
            "buffers_failed": core.end_of_run.buffers.failed,
            **transport.traffic(),
        }
    )
    write_text(folder / "summary.json", json.dumps(summary, indent=1) + "\n")


def warn_unconfirmed(core: SyncerCore, telemetry: Telemetry) -> None:
    """Log the learners that did not confirm the final model, and how they can still get it."""
    unconfirmed, config = core.end_of_run.unconfirmed, core.config
    if not unconfirmed:
        return
    names, folder = describe_missing(unconfirmed), shlex.quote(str(config.directory.parent))
    message = (
        f"{names} had not confirmed the final model when the syncer exited (it waits {config.drain_seconds:g} s "
        f"after the run ends or a learner's last request, and {config.drain_most_seconds:g} s at most); the model is "
        f"saved, and `diloco syncer --broker {config.broker} --dir {folder}` sends it to learners that are still "
        "training"
    )
    telemetry.warn("unconfirmed", learners=names, count=len(unconfirmed), message=message)


def warn_outliers(core: SyncerCore, telemetry: Telemetry) -> None:
    """Repeat the warnings about learners that may have harmed the model, since the first ones have scrolled away."""
    for name, warning in sorted(core.status.outliers.warnings.items()):
        telemetry.log.warning("outlier", learner=name, message=warning)


def warn_buffers(core: SyncerCore, telemetry: Telemetry) -> None:
    """Warn if the exported model has the buffers of version 0 although training changed them."""
    if core.coordinator is None or core.store.model.static_origin is not None:
        return
    finished, buffers = core.phase is Phase.FINISHED, core.end_of_run.buffers
    static = core.store.model.plan.layout.static
    live = [s.name for s in static if s.kind == "buffer" and s.dtype in TRAINABLE_DTYPES]
    # Restored members may have offered their buffers to a syncer that crashed, and exited since.
    members = core.coordinator.members.by_name.values()
    is_unheard = core.end_of_run.unconfirmed or (
        all(m.is_restored for m in members) and any(m.state != "left" for m in members)
    )
    if (finished and (buffers.offered or (live and is_unheard))) or (live and not finished):
        reason = _without_buffers(buffers) if finished else "the run was stopped"
        telemetry.warn(
            "buffers_of_version_0",
            message=f"model.safetensors has the buffers of version 0, because {reason}; only the learners have "
            f"the trained values (first of {len(live)}: {', '.join(live[:1]) or 'frozen parameters'})",
        )


def _without_buffers(buffers: FinalBuffers) -> str:
    if buffers.checking:
        return f"the buffers of {buffers.checking.last.name} were not stored in time"
    failed = "; ".join(buffers.failed[:3])
    return "no learner delivered its buffers" + (f" ({failed})" if failed else "")
