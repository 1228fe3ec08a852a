"""Results of a run: summary, report, sample text and exported model."""

from __future__ import annotations

import json
import math
import os
import shlex
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from rich.table import Table

from ..common.config import ENDLESS_STEPS, OUT_OF_TIME, SLOWEST_LOCAL_BYTES_PER_SECOND, LearnerConfig, check_bounds
from ..common.errors import DilocoError, PeerLost, SettingError
from ..common.files import write_text
from ..common.log import get_logger
from ..common.printable import first_names, printable
from ..common.process.stdio import echo
from ..common.run.evaluation import EVALUATOR, Evaluation, from_evaluator, is_evaluation_loss
from ..common.run.folder import REPORTED_PART, VERSION_ZERO, RunFolder, display_path
from ..common.units import bit_rate, rounded_time, size
from ..monitor.alerts import advice_alerts, describe_early_end
from ..monitor.checkpoints import read_checkpoints
from ..monitor.console_without_markup import PlainConsole
from ..monitor.dashboard.report import write_report
from ..monitor.dashboard.view import RunView
from ..monitor.learner_rows import shown_learners
from ..monitor.read_status import RunSource, RunStatus, read_summary
from ..monitor.watch import efficiency_rows, logged_rows
from ..monitor.worth import describe_worth
from ..syncer.status.advice import describe_harmful_loss
from ..syncer.storage.backend import open_storage, reported
from ..syncer.storage.catalog import KeptModel, Wanted, find_model

log = get_logger("evaluator")

_PICKLED = (".pt", ".pth", ".bin", ".ckpt")
"""File suffixes that an export rejects, because they suggest `torch.load`, which cannot read safetensors."""
_NO_COMPARISON = "no comparison with one machine is available, usually because the learners shared a processor"
_LARGE_FOLDER_BYTES = 10**9
"""The summary gives the size of a run's folder from this size on."""
_SAMPLE_BYTES = 200
_SAME_LOSS = 0.05
"""Relative tolerance within which two learners' evaluation losses count as equal. It allows for random masks."""
_SUMMARY_SECONDS = 60.0
"""How long to wait for the syncer's summary after the run ends."""
_POLL_SECONDS = 0.2
_FINISHED_JOIN_SECONDS = 10.0
"""How long the evaluator tries to join a run that is marked as finished, in case a new syncer is extending it."""


def show_outcome(status: RunStatus, folder: RunFolder, console: PlainConsole) -> None:
    """Print what a finished run has trained, in what time, and where its model is."""
    metrics = status.metrics
    was_cut_short = metrics.ended_early and metrics.steps_total != ENDLESS_STEPS
    planned = f" of {metrics.steps_total or 0:,}" if was_cut_short else ""
    work = f"{metrics.step or 0:,}{planned} steps"
    if start_step := folder.setup().settings.start_step:
        work = f"from step {start_step:,} to {metrics.step or 0:,}{planned}"
    elif metrics.passes is not None:
        work += f" ({metrics.passes:.1f} passes over the data)"
    learners = len(status.learners) + (metrics.forgotten_learners or 0)
    outcome = f"trained {work} in {rounded_time(metrics.seconds)}, with {learners} learner{'s' * (learners != 1)}"
    console.print(outcome, style="bold", soft_wrap=True)
    if worth := describe_worth(metrics):
        console.print(worth, soft_wrap=True)
    elif learners > 1:
        console.print(_NO_COMPARISON, soft_wrap=True)
    for what, file in (("model", folder.model), ("report", folder.path / "report.html")):
        if file.exists():
            console.print(f"the {what} is in {display_path(file)}", soft_wrap=True)


def show_summary(status: RunStatus, console: PlainConsole, *, is_verbose: bool = True) -> None:
    """Print a table of the losses and any problems and, if `is_verbose`, of all other known metrics."""
    shown = status.results()
    title = f"run {shown['run']}" if is_verbose else None
    rows = Table(title=title, title_justify="left", box=None, show_header=False, padding=(0, 2, 0, 0))
    first = shown["val_loss_first"]
    last = shown["val_loss_last"]
    if last is not None:
        rows.add_row(
            "validation loss", f"{last:.3f} nats per byte" + ("" if first is None else f" (began at {first:.3f})")
        )
    for label, text in logged_rows(status):
        rows.add_row(label, text)
    if status.training_loss is not None:
        rows.add_row("training loss", f"{status.training_loss:.4g} (mean over learners)")
    if faults := _describe_faults(status):
        rows.add_row("faults", faults)
    if is_verbose:
        _add_details(rows, status)
    elif status.main_loss:
        rows.add_row("lost work", status.main_loss)
    if rows.row_count:
        console.print(rows)


def _add_details(rows: Table, status: RunStatus) -> None:
    shown = status.results()
    if "passes" in shown:
        rows.add_row("passes", f"{shown['passes']:.2f} over the data, by all learners together")
    for name in ("steps", "merges"):
        if shown[name] is not None:
            rows.add_row(name, str(shown[name]))
    for label, text in efficiency_rows(status):
        rows.add_row(label, text)
    for learner in shown_learners(status):
        values = learner.contribution()
        forms: dict[str, Callable[[float], str]] = {
            "merged_share": "{:.0%} merged".format,
            "weight_share": "{:.0%} of the recent weight".format,
            "rtt_ms": lambda ms: f"RTT {rounded_time(ms / 1000)}",
            "uplink_mbit": lambda mbit: f"{bit_rate(mbit)} up",
        }
        if known := [form(values[name]) for name, form in forms.items() if values[name] is not None]:
            rows.add_row(learner.name, ", ".join(known))


def _describe_faults(status: RunStatus) -> str:
    """Return the number of crashes under `diloco up`, and the learners that were lost and have not returned."""
    lost = [
        f"{row.name} before the syncer restarted" if row.loss_step is None else f"{row.name} at step {row.loss_step}"
        for row in status.learners
        if row.state == "lost"
    ]
    parts = [f"{status.faults} crash{'es' * (status.faults > 1)} on this machine"] if status.faults else []
    if lost:
        parts.append(f"lost {first_names(lost)}")
    return "; ".join(parts)


def show_warnings(status: RunStatus, console: PlainConsole) -> None:
    for alert in advice_alerts(status.metrics, status.learners):
        console.print(f"warning: {alert.message}", style="yellow", soft_wrap=True)


def show_verdict(source: RunSource, console: PlainConsole) -> None:
    """Print any warnings about the model, and how to export the best checkpoint if it may beat the final model."""
    view = RunView(source)
    view.read()
    metrics = view.status.metrics
    alert = view.verdict.alert
    folder = source.folder
    harmful_loss = describe_harmful_loss(metrics) if metrics.state == "finished" else ""
    for message in (metrics.missing_work, harmful_loss, alert.message if alert else None):
        if message:
            console.print(f"warning: {printable(message)}", style="yellow", soft_wrap=True)
    if metrics.ended_early:
        console.print(f"note: {describe_early_end(metrics)}", soft_wrap=True)
    if folder is None:
        return
    if note := describe_differing_evaluations(folder.logged()):
        console.print(f"note: {printable(note)}", soft_wrap=True)
        return  # the best checkpoint would be that of one site
    try:
        models = read_checkpoints(folder)
    except DilocoError as error:
        console.print(f"the checkpoints cannot be listed: {error}", soft_wrap=True)
        return
    best = next((model for model in models if model.is_best), None)
    was_cut_off = metrics.ended_early not in (None, "", OUT_OF_TIME)  # a time limit completes the schedule
    is_final_worse = best is not None and best is not models[-1] and models[-1].is_evaluated
    if best is not None and (was_cut_off or alert or is_final_worse):
        command = f"diloco export {shlex.quote(folder.name)} --best"
        console.print(f"the best checkpoint is {_describe(best)}; export it with: {command}", soft_wrap=True)
    if alert and (start := folder.setup().settings.start_step):
        note = f"this run started from step {start} of another run, which may be better than any of its own checkpoints"
        console.print(note, soft_wrap=True)


def describe_differing_evaluations(logged: Sequence[Mapping[str, Any]]) -> str:
    """Return a note that lists the learners' last evaluation losses if they differ, as with private data, or ''."""
    rows = [row for row in logged if is_evaluation_loss(row["name"]) and row["value"] is not None]
    if not rows:
        return ""
    name = rows[-1]["name"]
    step = max(row["step"] for row in rows)
    losses = {row["learner"]: row["value"] for row in rows if (row["name"], row["step"]) == (name, step)}
    if not losses or math.isclose(min(losses.values()), max(losses.values()), rel_tol=_SAME_LOSS):
        return ""
    listed = first_names([f"{learner} has {loss:.4g}" for learner, loss in sorted(losses.items())])
    return (
        f"{name} differs between the learners at step {step} ({listed}). The run's {name} mixes their values, and so "
        "does any advice that is based on it; judge each learner by its own, and read their last warnings"
    )


def save_report(folder: RunFolder, console: PlainConsole) -> None:
    """Write the report of a run that has ended. A failure is only printed, since the run's results are saved."""
    try:
        write_report(RunSource.of_summary(folder))
        _save_verdict(folder)
    except (SettingError, OSError) as error:
        console.print(f"no report: {error}", soft_wrap=True)


def _save_verdict(folder: RunFolder) -> None:
    """Add any warning about the loss to summary.json. The syncer cannot, as it may exit before the last evaluation."""
    view = RunView(RunSource.of_summary(folder))
    summary = folder.summary()
    view.read()
    if summary and (alert := view.verdict.alert):
        summary["warnings"] = {**summary.get("warnings", {}), "loss": alert.message}
        write_text(folder.path / "summary.json", json.dumps(summary, indent=1) + "\n")


def show_results(folder: RunFolder, console: PlainConsole, data: Path | None, *, is_verbose: bool = False) -> None:
    """Write a finished run's report, and print its outcome and a sample of generated text. `data` is --data."""
    save_report(folder, console)
    status = read_summary(folder)
    show_outcome(status, folder, console)
    show_summary(status, console, is_verbose=is_verbose)
    _show_sample(folder, console, "def " if data is None else "\n")
    show_warnings(status, console)
    show_verdict(RunSource.of_summary(folder), console)
    if note := describe_large_folder(folder):
        console.print(note, soft_wrap=True)


def describe_large_folder(folder: RunFolder) -> str:
    """Return the size of a finished run's folder and what may be deleted from it, or '' if the folder is small."""
    total_bytes = _bytes_in(folder.path)
    if total_bytes < _LARGE_FOLDER_BYTES:
        return ""
    note = f"the folder takes {size(total_bytes)}"
    storage = folder.path / "global"
    holds_checkpoints = (storage / VERSION_ZERO).exists()  # not with --storage
    if holds_checkpoints and folder.model.exists():
        note += f"; global/ ({size(_bytes_in(storage))}) is needed only to extend the run or to use its checkpoints"
    return note


def _bytes_in(directory: Path) -> int:
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):  # the syncer may still be deleting old checkpoints
                total += Path(parent, name).lstat().st_size
    return total


def _show_sample(folder: RunFolder, console: PlainConsole, prompt: str) -> None:
    with suppress(SettingError):  # not all tasks can generate text
        text = sample_text(folder, prompt, _SAMPLE_BYTES)
        console.rule(f"{_SAMPLE_BYTES} bytes written by the model", align="left", style="dim")
        for line in text.removeprefix("\n").split("\n"):
            console.print(line)
        console.rule(style="dim")


def evaluate_final_model(folder: RunFolder, data: Path | None, device: str = "") -> None:
    """Run the final and initial evaluations of a finished run if the evaluator missed them. `data` is --data."""
    setup = folder.setup()
    t = folder.summary()["t"]
    evaluated = {row["part"] for row in folder.evaluations() if row["size"] == "full" and row["t"] >= t}
    if REPORTED_PART in evaluated or setup.task is None:
        return

    from ..common.tensors.device import select_device
    from ..recipes.catalogue import make_task
    from ..recipes.evaluator import PARTS, Evaluator
    from .export import load_weights

    task = make_task(setup.task, data)
    seed = setup.settings.seed
    model = task.model(seed).to(select_device(device or "auto", "--eval-device"))
    evaluator = Evaluator(folder.path, task, model, seed, start_step=setup.settings.start_step)
    versions = folder.summary().get("versions", [])
    if not evaluator.has_version_zero and evaluator.load_version_zero():
        evaluator.evaluate_in_full([REPORTED_PART], evaluator.start_step, [0] * len(versions))
    load_weights(model, folder.model)
    evaluator.evaluate_in_full(PARTS, t, versions)


def export_model(folder: RunFolder, to: Path | None = None, kept: KeptModel | None = None) -> Path:
    """Write the checkpoint `kept`, by default the last published model, to a safetensors file. Raises SettingError."""
    from ..syncer.model import spill
    from ..syncer.storage.model_file import save_model
    from ..syncer.storage.published import read_kept, read_published

    target = to or (folder.model.with_stem(f"model-step-{kept.step}") if kept else folder.model)
    if target.suffix in _PICKLED:
        raise SettingError(
            f"torch.load() could not read {target}, because the export is in safetensors format; use the "
            ".safetensors extension"
        )
    if kept is not None and target.resolve() == folder.model.resolve():
        raise SettingError(f"{target} is the run's final model, which must not be replaced; choose a different --to")
    if kept is None and _has_final_model(folder):
        try:
            with suppress(shutil.SameFileError):
                shutil.copyfile(folder.model, target)
        except OSError as error:
            raise SettingError(f"cannot write {target}: {error.strerror}") from error
        return target
    spill.configure(target.parent, stopped=lambda: True)  # a full disk is an error here
    with reported(open_storage(folder.storage_location)) as storage:
        settings = folder.setup().settings
        restored = read_kept(storage, settings, kept) if kept else read_published(storage, settings)
    if restored is None:
        raise SettingError(
            f"{folder.setup().storage or folder.name} has no model yet; wait until its first learner has joined"
        )
    for warning in restored.warnings:
        echo(f"diloco: {warning}", err=True)
    save_model(restored.state, target)
    return target


def find_kept(folder: RunFolder, wanted: Wanted) -> KeptModel:
    """Return the checkpoint for `diloco export --step` or `--best`, and print its step. Raises SettingError."""
    models = read_checkpoints(folder)
    kept = find_model(models, wanted, folder.setup().settings.run)
    note = f"exporting {_describe(kept)}"
    if wanted == "best" and not models[-1].is_evaluated:
        note += f"; the newer model of step {models[-1].step} has not been evaluated"
    echo(f"diloco: {note}", err=True)
    if wanted == "best" and kept.evaluation and (better := _better_than(kept.evaluation, folder)):
        loss, step = min(better)
        warning = (
            f"step {step} had a lower loss ({loss:.4g}), but its model was not kept; see `best_not_kept` in the "
            "syncer's log, and raise --checkpoint-every if evaluations are slow"
        )
        echo(f"diloco: warning: {warning}", err=True)
    return kept


def _better_than(best: Evaluation, folder: RunFolder) -> list[tuple[float, int]]:
    """Return (loss, step) for each evaluation in the run's folder that has the metric of `best` and a lower loss."""
    if best.source == EVALUATOR:
        results = [(each.loss, each.step) for each in from_evaluator(folder.evaluations())]
    else:
        rows = (row for row in folder.logged() if row["name"] == best.metric and best.source in ("", row["learner"]))
        results = [(row["value"], row["step"]) for row in rows if row["value"] is not None]
    return [(loss, step) for loss, step in results if loss < best.loss]


def _describe(kept: KeptModel) -> str:
    evaluation = kept.evaluation if kept.is_evaluated else None
    return f"step {kept.step}" + (f" ({printable(evaluation.metric)} {evaluation.loss:.4g})" if evaluation else "")


def export_folder(
    folder: RunFolder, to: Path | None = None, model: str = "", *, merge: bool = False, kept: KeptModel | None = None
) -> Path:
    """Write the checkpoint `kept`, by default the last published model, as a Hugging Face folder. Return its path.

    `model` and `merge` are the options of `diloco export`.
    """
    from .export import write_folder

    name = "merged" if merge else "hf"
    target = to or folder.path / (f"{name}-step-{kept.step}" if kept else name)
    if kept is None:
        write_folder(folder, _newest_model(folder), target, model, merge=merge)
        return target
    with TemporaryDirectory(prefix=".export-", dir=folder.path) as scratch:
        write_folder(folder, export_model(folder, Path(scratch, "model.safetensors"), kept), target, model, merge=merge)
    return target


def is_folder_name(to: Path | None) -> bool:
    """Whether the --to of `diloco export` names a Hugging Face folder, and not a file."""
    return to is not None and to.suffix not in (".safetensors", *_PICKLED)


def sample_text(folder: RunFolder, prompt: str, length: int, seed: int = 0) -> str:
    """Return `prompt` followed by `length` tokens generated by the run's global model."""
    check_bounds("bytes", length, at_least=0)
    setup = folder.setup()
    if setup.task is None:
        raise SettingError(
            f"{folder.name} trains a custom model, which cannot be sampled here; use `diloco export` to write it "
            "to a file"
        )
    setup.task.check_supported(folder.name)
    import torch

    from ..recipes.catalogue import make_task
    from .export import load_weights

    torch.set_num_threads(1)  # single-byte steps are too small to benefit from threads
    task = make_task(setup.task)
    model = task.model(setup.settings.seed)
    load_weights(model, _newest_model(folder))
    return task.sample(model, prompt, length, seed)


def _newest_model(folder: RunFolder) -> Path:
    """Return the file with the final model, or else with the last published one."""
    return folder.model if _has_final_model(folder) else export_model(folder, folder.path / "model-now.safetensors")


def _has_final_model(folder: RunFolder) -> bool:
    """Whether the model file is final. A stopped run's file is outdated once any syncer resumes the run."""
    has_storage = bool(folder.setup().storage) or (folder.path / "global" / "log").exists()
    return folder.model.exists() and (folder.is_finished() if has_storage else bool(folder.summary()))


def show_report(source: RunSource, to: Path | None) -> None:
    """`diloco report`: write the report, and print its files and the run's metrics."""
    console = PlainConsole()
    for path in write_report(source, to):
        console.print(display_path(path), soft_wrap=True)
    status = source.read()
    show_summary(status, console)
    if worth := describe_worth(status.metrics):
        console.print(f"{worth}.", style="bold", soft_wrap=True)
    show_warnings(status, console)
    show_verdict(source, console)


# --- diloco evaluator --report ---------------------------------------------------------------------------------------
def evaluate_and_report(
    config: LearnerConfig, data: Path | None, eval_every_seconds: float, device: str = "", *, is_verbose: bool = False
) -> int:
    """Evaluate the run until it ends, then show its results as `diloco up` does; returns the exit code.

    A finished run is reported again, even without its syncer. The evaluator's errors propagate, and DilocoError is
    raised if the syncer's final summary does not appear in the folder.
    """
    from ..recipes.evaluator import main as evaluate

    folder = RunFolder((config.directory or Path()).absolute())

    def report(model_bytes: int = 0) -> None:
        seconds = _SUMMARY_SECONDS
        if folder.holds_run:  # the syncer exports the model first
            seconds += model_bytes // SLOWEST_LOCAL_BYTES_PER_SECOND
        deadline = time.monotonic() + seconds
        while not folder.is_finished():
            if time.monotonic() >= deadline:
                raise DilocoError(
                    f"the run has ended, but after {seconds:g} s {folder.name}/summary.json does not say so; "
                    "check that --dir is the folder that its syncer writes"
                )
            time.sleep(_POLL_SECONDS)
        evaluate_final_model(folder, data, device)
        show_results(folder, PlainConsole(), data, is_verbose=is_verbose)
        log.info("reported", folder=folder.name)

    if folder.is_finished():
        config = replace(config, join_timeout_seconds=min(_FINISHED_JOIN_SECONDS, config.join_timeout_seconds))
    try:
        return evaluate(config, data, eval_every_seconds, device, report)
    except PeerLost:
        if not folder.is_finished():
            raise
        log.info("finished_already", folder=folder.name)
        report()
    return 0
