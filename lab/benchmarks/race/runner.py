"""Runs the trials of a race one at a time, and saves each result as it arrives."""

from __future__ import annotations

import math
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import torch
from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.files import LineTail, append_lines
from decoupled_diloco.common.process import signals
from decoupled_diloco.common.process.run_module import module_command
from decoupled_diloco.common.process.stdio import echo

from ...experiments.same_job import held_out_loss
from ..result import current_commit
from . import referee
from .events import Event, EventLog, result_of
from .trials import TUNED_METHODS, TUNING_SEED, TUNING_STAGES, UNTUNED, Result, Trial, Tuning, best_of, race_trials
from .worker import JOB

NAMESPACES = ("--map-root-user", "--net", *referee.OWN_PID_NAMESPACE)
PROGRAMS = ("unshare", "nsenter", "ip", "tc", "hostname")
TORCHFT_PACKAGES = "torchft==0.2.0 'opentelemetry-sdk==1.39.*' 'opentelemetry-exporter-otlp-proto-http==1.39.*'"
"""torchft 0.2.0 cannot be imported with the newest OpenTelemetry."""


class Race:
    """Runs the trials that a results file lacks.

    Args:
        file: The raw rows, in JSON Lines.
        measure: Runs a trial with a limit on its seconds of training.
    """

    def __init__(self, file: Path, measure: Callable[[Trial, float], Result]) -> None:
        self._file = file
        self._measure = measure
        self._saved = read_results(file)
        self._commit = current_commit()

    def run(
        self,
        *,
        methods: Sequence[str],
        situations: Sequence[str],
        seeds: Sequence[int],
        steps: int,
        cut: float,
        tuned: Tuning | None = None,
    ) -> list[Result]:
        """Return the results of the controls and the chosen trials. The arguments are the command's options."""
        results: list[Result] = []
        # The seed is the outer loop, so that a drift in the machine's speed affects all methods alike.
        for seed_number, seed in enumerate(seeds, 1):
            stage = f"seed {seed_number}/{len(seeds)}"
            alone = self._result(Trial(method="alone", seed=seed, steps=steps), math.inf, f"{stage}, control")
            results.append(alone)
            limit_seconds = cut * alone.training_seconds
            if TUNED_METHODS.intersection(methods) and tuned is None:
                tuned = self._tune(steps, limit_seconds)
            trials = race_trials(alone.trial, methods, situations, tuned)
            for number, trial in enumerate(trials, 1):
                results.append(self._result(trial, limit_seconds, f"{stage}, run {number}/{len(trials)}"))
        return results

    def _tune(self, steps: int, limit_seconds: float) -> Tuning:
        """Search torchft's settings on the slow link, with a seed that the race does not use."""
        trial = Trial(method="torchft", situation="slow-link", seed=TUNING_SEED, steps=steps)
        best = UNTUNED
        tried = []
        for number, stage in enumerate(TUNING_STAGES, 1):
            progress = f"tuning, stage {number}/{len(TUNING_STAGES)}"
            for changes in stage:
                candidate = replace(trial, outer=replace(best, **changes))
                tried.append(self._result(candidate, limit_seconds, progress))
            best = best_of(tried).trial.outer or UNTUNED
        # torchft's loss does not depend on the link, and on a fast one, all settings take about the same time.
        lowest = min(tried, key=lambda result: result.loss)
        return Tuning(slow_link=best, fast_link=lowest.trial.outer or UNTUNED)

    def _result(self, trial: Trial, limit_seconds: float, progress: str) -> Result:
        if saved := self._saved.get(trial):
            was_cut_sooner = saved.is_cut and saved.training_seconds < limit_seconds
            if not was_cut_sooner:
                return saved
        echo(f"[{progress}] {trial}", err=True)
        result = replace(self._measure(trial, limit_seconds), commit=self._commit)
        self._saved[trial] = result
        append_lines(self._file, [msgspec.json.encode(result).decode()])
        outcome = "cut" if result.is_cut else "finished"
        echo(f"  {outcome} after {result.training_seconds:.1f} s of training, at a loss of {result.loss:.3f}", err=True)
        return result


def read_results(file: Path) -> dict[Trial, Result]:
    """Return the newest saved result of each trial."""
    results = {}
    for number, line in enumerate(LineTail(file).read(), 1):
        try:
            result = msgspec.json.decode(line, type=Result)
        except msgspec.DecodeError as error:
            echo(f"ignoring line {number} of {file}, which is not a complete result: {error}", err=True)
        else:
            results[result.trial] = result
    return results


def check_requirements(methods: Sequence[str]) -> None:
    """Raise SettingError if this machine cannot race these methods."""
    if missing := [program for program in PROGRAMS if not shutil.which(program)]:
        raise SettingError(f"the race needs Linux with {', '.join(missing)} on the PATH; install what is missing")
    if reason := _failure_of(["unshare", *NAMESPACES, "ip", "tuntap", "add", "mode", "tun"]):
        raise SettingError(f"cannot create the race's network ({reason}); allow user namespaces and /dev/net/tun")
    needs_torchft = any(method.startswith("torchft") for method in methods)
    if needs_torchft and (reason := _failure_of([sys.executable, "-c", "import torchft"])):
        raise SettingError(f"cannot import torchft ({reason}); run `pip install {TORCHFT_PACKAGES}`, or use --method")


def run_trial(folder: Path, trial: Trial, limit_seconds: float) -> Result:
    """Run a trial in `folder`, which is emptied first, and then evaluate its snapshots.

    Raises:
        DilocoError: The trial failed.
    """
    if folder.exists():
        shutil.rmtree(folder)
    folder.mkdir(parents=True)
    (folder / "trial.json").write_bytes(msgspec.json.encode(trial))
    rows = trial.steps * JOB.batch_size
    problem = JOB.problem(rows, None)
    die_with_parent = [*module_command(signals.__name__), os.getpid()]
    command = [*module_command(referee.__name__), folder.resolve(), rows, limit_seconds]
    if reason := _failure_of([*die_with_parent, shutil.which("unshare"), *NAMESPACES, *command]):
        raise DilocoError(f"{trial} failed: {reason}; see the logs in {folder}, and repeat the command to resume")

    def evaluate(snapshot: Event) -> float:
        problem.model.load_state_dict(torch.load(folder / snapshot.snapshot_name, weights_only=True))
        return held_out_loss(problem)

    torch.set_num_threads(1)
    return result_of(trial, EventLog(folder).read(), limit_seconds, evaluate)


def _failure_of(command: Sequence[object]) -> str | None:
    """Run a command, and return the last line of its errors if it fails."""
    process = subprocess.run([str(word) for word in command], capture_output=True, text=True, check=False)
    if process.returncode == 0:
        return None
    return process.stderr.strip().rpartition("\n")[2] or f"exit code {process.returncode}"
