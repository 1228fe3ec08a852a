"""The command line and environment of each process that `diloco up` starts."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ..common.config import COPY_VARIABLE, FIRST_LEARNER, LEARNER_TIMEOUTS, RESTART_VARIABLE, flag, variable
from ..common.net.sockets import Address
from ..common.process import outcome
from ..common.process.limits import usable_cores
from ..common.process.run_module import module_command
from ..common.run.folder import RunFolder
from ..common.run.tape import FOLDER
from . import reaper
from .child_processes import Launch, spawn
from .command import Command, split_gpus
from .hub import key_file, local_host
from .ports import free_port
from .preflight import Prepared
from .restarts import Role
from .script_options import logging_environment


class Program(NamedTuple):
    name: str
    role: Role
    launch: Launch
    gpus: tuple[str, ...] = ()
    """The GPUs that a script can see."""


def broker_address(prepared: Prepared) -> str:
    """Return the address at which processes on this machine reach the broker."""
    return str(Address(local_host(prepared.config.host), prepared.config.broker_port))


def learner_names(prepared: Prepared) -> list[str]:
    return [f"learner-{number}" for number in range(1, prepared.config.learners + 1)]


def outcomes_folder(folder: RunFolder, name: str) -> Path:
    """Return the folder in which a script's sessions record how they ended."""
    return folder.path / ".outcomes" / name


def broker(prepared: Prepared) -> Program:
    config = prepared.config
    options = _options(port=config.broker_port)
    if config.host is not None:
        options += ["--host", config.host, "--keys", str(prepared.folder.keys)]
    return Program("broker", Role.SERVICE, _diloco(prepared, "broker", ["broker", *options]))


def syncer(prepared: Prepared, redis: str) -> Program:
    config = prepared.config
    options = ["--dir", str(prepared.folder.path), "--broker", broker_address(prepared), *_tape(prepared)]
    options += ["--learners", str(config.learners), "--memory-gb", str(config.memory_gb)]
    options += [] if config.keep_gb is None else ["--keep-gb", str(config.keep_gb)]
    options += _options(init=config.init, metrics_address=config.metrics_address)
    options += _options(wait_for=config.wait_for)
    options.append("--serve-finished")  # for scripts that are late, or that run again to save their results
    if config.tensorboard:
        options.append("--tensorboard")
    # The URL may contain a password, and other users can read command lines.
    environment = {variable("redis"): redis, outcome.VARIABLE: str(outcomes_folder(prepared.folder, "syncer"))}
    launch = _diloco(prepared, "syncer", ["syncer", *options], environment=environment)
    return Program("syncer", Role.SYNCER, launch)


def evaluator(prepared: Prepared) -> Program:
    config = prepared.config
    options = _options(eval_every=config.eval_every, eval_device=config.eval_device or config.device)
    launch = _diloco(prepared, "evaluator", ["evaluator", *_run_and_inputs(prepared), *options])
    return Program("evaluator", Role.OPTIONAL, launch)


def learners(prepared: Prepared) -> list[Program]:
    """Return the learners: copies of the user's command, or else of `diloco learner`."""
    config = prepared.config
    names = learner_names(prepared)
    if not names:
        return []
    if prepared.command is None:
        devices = learner_devices(config.device, len(names))
        return [_built_in_learner(prepared, name, device) for name, device in zip(names, devices, strict=True)]
    shares = split_gpus(prepared.gpus, len(names))
    return [
        Program(name, Role.SCRIPT, partial(_launch_script, prepared, prepared.command, name, gpus), tuple(gpus))
        for name, gpus in zip(names, shares, strict=True)
    ]


def learner_devices(device: str, learners: int) -> list[str]:
    """Return the device of each learner: "auto" and "cuda" assign the GPUs round-robin, any other is shared."""
    if device == "auto":  # the learners resolve it, which saves this process from importing torch
        return [f"auto:{index}" for index in range(learners)]
    if device in ("cuda", "xpu"):
        from ..common.tensors.device import device_count

        if gpus := device_count(device):  # without GPUs, the learners report why there are none
            return [f"{device}:{index % gpus}" for index in range(learners)]
    return [device] * learners


def _built_in_learner(prepared: Prepared, name: str, device: str) -> Program:
    config = prepared.config
    threads = config.threads or max(1, usable_cores() // config.learners)
    options = [*_run_and_inputs(prepared), *_options(name=name, device=device, threads=threads), *_tape(prepared)]
    options.append("--no-save-model")  # `diloco up` saves it once
    return Program(name, Role.LEARNER, _diloco(prepared, name, ["learner", *options], threads=threads))


def _launch_script(prepared: Prepared, command: Command, name: str, gpus: list[str]) -> subprocess.Popen[bytes]:
    config = prepared.config
    outcomes = outcomes_folder(prepared.folder, name)
    is_restart = outcome.has_joined(outcomes) or prepared.folder.has_merged()
    shutil.rmtree(outcomes, ignore_errors=True)  # those of the previous start
    with suppress(OSError):  # on a full disk, only the script's own exit code is available
        outcomes.mkdir(parents=True)
    environment = {
        # Only the timeouts are inherited, because `diloco up` has its own --dir and --tape.
        **{each: os.environ[each] for each in map(variable, LEARNER_TIMEOUTS) if each in os.environ},
        variable("broker"): broker_address(prepared),
        variable("run"): prepared.setup.settings.run,
        variable("name"): name,
        COPY_VARIABLE: str(learner_names(prepared).index(name) + 1),
        RESTART_VARIABLE: "1" if is_restart else "",
        outcome.VARIABLE: str(outcomes),
        "PYTHONUNBUFFERED": "1",
        "OMP_WAIT_POLICY": os.environ.get("OMP_WAIT_POLICY", "PASSIVE"),
        **logging_environment({"log_file": prepared.folder.log(name), "verbose": prepared.is_verbose}),
        **config.script_environment(prepared.setup.settings.run),
        **_access(prepared, name),
    }
    if gpus or config.device == "cpu":
        environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
    if config.learners > 1:
        # torchrun reads its options from PET_*. In standalone mode it picks free ports, regardless of its arguments.
        environment |= {"MASTER_PORT": str(free_port()), "PET_STANDALONE": "1", "PET_LOCAL_ADDR": "127.0.0.1"}
    inherited = os.environ.get("OMP_NUM_THREADS", "")
    share = int(inherited) if inherited.isdecimal() else usable_cores() // (config.learners * max(1, len(gpus)))
    words = reaper.wrap(command.for_learner(name))
    threads = config.threads or max(1, share)
    return spawn(words, prepared.folder.stderr(name), threads, environment, command.directory)


def _diloco(
    prepared: Prepared, name: str, arguments: list[str], *, threads: int = 1, environment: dict[str, str] | None = None
) -> Launch:
    """Return a function that starts `diloco ARGUMENTS` as the process `name`."""
    own = ["--parent", str(os.getpid()), "--log-file", str(prepared.folder.log(name))]
    command = [*module_command("decoupled_diloco.cli"), *own, *arguments]
    return partial(spawn, command, prepared.folder.stderr(name), threads, (environment or {}) | _access(prepared, name))


def _access(prepared: Prepared, name: str) -> dict[str, str]:
    """Return the variables that give a process its rights: its key, or without keys, whether it may stop the run."""
    if prepared.config.host is not None and name != "broker":
        return {variable("key"): str(key_file(prepared.folder, name))}
    return {variable("may_stop"): "1" if name == FIRST_LEARNER else "0"}


def _run_and_inputs(prepared: Prepared) -> list[str]:
    """Return the options that the built-in learners and the evaluator share."""
    run = ["--broker", broker_address(prepared), "--run", prepared.setup.settings.run]
    return [*run, "--dir", str(prepared.folder.path), *_options(data=prepared.config.data)]


def _tape(prepared: Prepared) -> list[str]:
    return ["--tape", str(prepared.folder.path / FOLDER)] if prepared.config.tape else []


def _options(**values: object) -> list[str]:
    """Convert the non-empty values to command-line options."""
    return [word for name, value in values.items() if value for word in (flag(name), str(value))]
