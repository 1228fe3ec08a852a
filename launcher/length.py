"""How --steps, --epochs and --max-time set the length of a new run, and change that of an existing one. No I/O.

A length in epochs is *open* until the first learners have counted their data. The syncer then fixes the global steps,
and after that, changing --steps or --epochs scales the other in proportion.

Each value applies only once, because Compose, Kubernetes and Slurm restart a process with its original options. For
example, a syncer and its spare start with --steps 1000, and the syncer is later given --steps 2000. When the spare
restarts, the run has already seen its --steps 1000, and stays at 2000.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from ..common.config import MAX_EPOCHS, MAX_TIME_SECONDS, check_bounds, flag
from ..common.data.job import round_up
from ..common.errors import SettingError
from ..common.run.folder import Setup

_OPTIONS = ("steps", "epochs", "max_time")


def with_new_length(setup: Setup, given: Mapping[str, Any]) -> Setup:
    """Return `setup` with the `given` --steps, --epochs and --max-time, for a run that has no step count yet.

    Raises SettingError if they are invalid.
    """
    _check(setup, given)
    setup = with_time_limit(setup, given)
    if "steps" in given:
        return replace(setup, settings=replace(setup.settings, steps=given["steps"], epochs=0.0), open_length=False)
    if setup.task is None:
        return replace(setup, open_length=True)
    epochs = given.get("epochs") or setup.settings.epochs
    return replace(setup, settings=replace(setup.settings, epochs=epochs), open_length=epochs > 0)


def with_changed_length(where: str, setup: Setup, given: Mapping[str, Any]) -> Setup:
    """Apply --steps, --epochs and --max-time from `given` to the existing run named `where`. Raises SettingError."""
    if setup.open_length:
        return with_new_length(setup, given)
    _check(setup, given)
    setup, old = with_time_limit(setup, given), setup.settings
    steps = given.get("steps", old.steps)
    if "epochs" in given:
        if not old.epochs:
            raise SettingError(f"the length of {where} is {old.steps} steps; use --steps instead of --epochs")
        steps = round_up(old.steps * given["epochs"] / old.epochs)
    return replace(setup, settings=replace(old, steps=steps, epochs=old.epochs * (steps / old.steps)))


def with_resumed_length(where: str, setup: Setup, given: Mapping[str, Any], reached_step: Callable[[], int]) -> Setup:
    """Apply the length options that are new to a resumed run. Raises SettingError if it has passed the new end."""
    given = {name: given[name] for name, option in _spelled(given).items() if option not in setup.applied_options}
    changed = with_changed_length(where, setup, given)
    is_shortened = not setup.open_length and changed.settings.steps < setup.settings.steps
    if is_shortened and changed.settings.steps <= (reached := reached_step()):
        name = "epochs" if "epochs" in given else "steps"
        raise SettingError(
            f"--{name} {given[name]:.13g} would end {where} at step {changed.settings.steps}, but it has reached step "
            f"{reached} of {setup.settings.steps}; choose a later end, or go back in a new run, with --init "
            f"{setup.settings.run}@STEP (DILOCO_INIT)"
        )
    return mark_applied(changed, given)


def with_time_limit(setup: Setup, given: Mapping[str, Any]) -> Setup:
    """Return `setup` with the --max-time in `given`, if any. Raises SettingError if it is out of range."""
    max_time = given.get("max_time", setup.max_time)
    check_bounds("max_time", max_time, at_least=0, at_most=MAX_TIME_SECONDS)
    return replace(setup, max_time=max_time)


def mark_applied(setup: Setup, given: Mapping[str, Any]) -> Setup:
    """Return `setup` with a record of the `given` length options, so that a restart does not apply them again."""
    return replace(setup, applied_options=(*setup.applied_options, *_spelled(given).values()))


def forget_applied(setup: Setup, given: Mapping[str, Any]) -> Setup:
    """Return `setup` without its record of the `given` length options, so that they apply again."""
    repeated = _spelled(given).values()
    return replace(setup, applied_options=tuple(each for each in setup.applied_options if each not in repeated))


def describe_ignored(setup: Setup, given: Mapping[str, Any]) -> Iterator[str]:
    """Yield a notice for each `given` length option that a later one has replaced."""
    time_limits = [option for option in setup.applied_options if option.startswith(flag("max_time"))]
    lengths = [option for option in setup.applied_options if option not in time_limits]
    for name, option in _spelled(given).items():
        history = time_limits if name == "max_time" else lengths
        if option in history[:-1]:
            yield (
                f"ignoring {option}, because run {setup.settings.run} has since been given {history[-1]}; to change "
                "it again, pass a value that it has not had before, or run `diloco up --resume` in a terminal"
            )


def _spelled(given: Mapping[str, Any]) -> dict[str, str]:
    """Return the `given` length options as on a command line. Runs store these strings, so their form is fixed."""
    units = {"max_time": "s"}
    return {name: f"{flag(name)} {given[name]:.13g}{units.get(name, '')}" for name in _OPTIONS if name in given}


def _check(setup: Setup, given: Mapping[str, Any]) -> None:
    if "epochs" not in given:
        return
    check_bounds("epochs", given["epochs"], above=0, at_most=MAX_EPOCHS)
    if "steps" in given:
        raise SettingError("--steps and --epochs both set the run's length; omit one of them")
    if setup.task is None:
        raise SettingError("--epochs applies only to the built-in learner; set the epochs in your script")
