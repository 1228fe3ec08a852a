"""The `diloco` command and its subcommands.

Each subcommand builds its settings and calls one component, which it imports lazily. An error is printed as one line on
standard error, and its class determines the exit code (common/errors.py).
"""

from __future__ import annotations

import atexit
import errno
import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from importlib.util import find_spec
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, NoReturn

import click

from ..common.config import (
    DASHBOARD_PORT,
    DEPLOYMENT_FIELDS,
    LAB_ONLY,
    SYNCER_ONLY,
    BrokerConfig,
    LearnerConfig,
    RunSettings,
    SyncerConfig,
    TaskSettings,
    variable,
)
from ..common.errors import DilocoError, SettingError
from ..common.printable import json_line
from ..common.process.limits import limit_of, usable_cores
from ..common.process.loading import loading
from ..common.process.signals import stop_exit_code
from ..common.process.stdio import echo, make_stdout_expendable, protect
from ..common.redaction import KeySource, KeyText, is_invitation, redact
from ..common.run.folder import RunFolder, display_path, find_run
from ..launcher.config import UpConfig
from ..launcher.script_options import ScriptOptions, logging_environment
from .docs import docs
from .environment import EnvironmentGroup, effective_settings, from_environment, unknown_variables
from .invitations import INVITATION_ARGUMENT, JoinCommand, invite, read_invitation
from .keys_command import keys
from .options_from_settings import AS_JSON, PATH, KeyOption, explicit_options, options_of, reject_options
from .plan import plan

if TYPE_CHECKING:
    from ..monitor.doctor.checks import Check
    from ..syncer.storage.catalog import KeptModel, Wanted

_EVALUATOR_NICENESS = 10
"""Nice value of the evaluator. On a busy machine, a learner's thread gets about ten times as much CPU time."""
_REDIS_TO_READ = click.option(
    "--redis",
    help="Redis URL, such as redis://HOST:6379/0. Defaults to the Redis of the local `diloco up`.",
)
_BUILT_IN_ONLY = "applies only to the built-in learner, not to a COMMAND"
_NEEDS_FOLDER = "applies only to a Hugging Face folder; pass --to FOLDER"
_RUN_ARGUMENT = click.argument("run", metavar="[RUN]", default="")
_FOLDER_ARGUMENT = click.argument("folder", metavar="[RUN]", default="", type=find_run)


@click.group(
    "diloco",
    cls=EnvironmentGroup,
    invoke_without_command=True,
    context_settings={"max_content_width": 110},
    commands=[docs, invite, keys, plan],
)
@click.version_option(package_name="decoupled-diloco")
@click.option("--parent", type=int, hidden=True)
@click.option("--supervise", is_flag=True, hidden=True)
@click.option("--log-file", type=PATH, help="Append log events to this file as JSON lines.")
@click.option("--error-file", type=PATH, help="Also write a fatal error to this file, such as /dev/termination-log.")
@click.option(
    "--log-level", default="info", show_default=True, help="Minimum log level: debug, info, warning or error."
)
@click.option("--verbose", is_flag=True, help="Show the learners' log events, and all metrics in the summary.")
@click.pass_context
def group(context: click.Context, /, parent: int | None, *, supervise: bool, **logging: Any) -> None:
    """Train one model across distant, heterogeneous and unreliable machines.

    `diloco up` trains a small language model on this machine, and `diloco status` shows its progress. To add a
    machine, pass --via USER@HOST, and run the printed `diloco join` there. Run `diloco COMMAND --help` for details.
    """
    if supervise:  # the first process of a Compose container, which runs the rest of its command line as a child
        from ..launcher import container

        arguments = sys.argv[1:]
        arguments.remove("--supervise")
        context.exit(container.supervise(arguments))
    if parent is not None:
        from ..common.process.signals import die_with

        die_with(parent)
    if warning := unknown_variables(group, os.environ):
        echo(f"diloco: {warning}", err=True)
    context.ensure_object(dict).update(terminal=parent is None, **logging)
    if context.invoked_subcommand is None:
        echo(context.get_help())


def _open_log(context: click.Context, process: str, config: Any, describe: Any = None, **more: Any) -> None:
    """Configure logging, then log the effective settings and which of them came from the environment."""
    from ..common.log import configure, get_logger, use_sentences

    logging = context.obj
    configure(process, json_file=logging["log_file"], level=logging["log_level"], terminal=logging["terminal"])
    if describe is not None:
        use_sentences(describe)
    variables = [*from_environment(context), *from_environment(context.find_root())]
    get_logger(process).info("settings", **effective_settings(config, **more), from_environment=variables)


@group.command(context_settings={"allow_interspersed_args": False})
@click.argument("command", metavar="[-- COMMAND]", nargs=-1)
@options_of(RunSettings, leave_out=(*LAB_ONLY, *SYNCER_ONLY), defaults={"run": "date and time"})
@options_of(TaskSettings)
@options_of(SyncerConfig, "max_time", "serve_finished")
@options_of(ScriptOptions)
@options_of(UpConfig, leave_out=tuple(ScriptOptions.types()))
@click.pass_context
def up(context: click.Context, /, **_options: Any) -> int:
    """Train on this machine, with one process per component.

    Starts Redis, the broker, the syncer, the evaluator and the learners, and restarts any that fail. The first Ctrl-C
    merges the learners' work, saves and exits; the second kills everything. With --run NAME, the same command starts
    the run, continues it after an interruption, and exits with code 0 once it has finished. --verbose shows more.

    With a COMMAND, each learner runs that command on its own GPUs. A Hugging Face or Lightning Trainer joins the run
    automatically; any other loop calls join_epochs() or join(). {learner} in COMMAND becomes the learner's name.

    Example: diloco up --learners 2 -- python train.py

    Example: diloco up --learners 2 -- trl sft --config my-config.yaml

    Example: diloco up --learners 1 --wait-for 2 --via me@host -- python train.py

    Example: diloco up --learners 4 --steps 1000 --data my-text.txt
    """
    from ..launcher import up

    return up.up(explicit_options(context), context.obj)


@group.command()
@options_of(BrokerConfig)
@click.pass_context
def broker(context: click.Context, /, **options: Any) -> int:
    """Run the message broker that all other processes connect to.

    It forwards messages between the syncer, the learners and observers, on one TCP port.

    Example: diloco broker --host 0.0.0.0 --keys keys
    """
    from ..broker.__main__ import main as run_broker

    config = BrokerConfig.of(options)
    _open_log(context, "broker", config)
    return run_broker(config)


@group.command()
@options_of(SyncerConfig, "broker", "redis", "init", "key", "threads", "memory_gb", "tape", "stop_redis", "learners")
@options_of(SyncerConfig, "keep_gb", "wait_for", "max_time")
@options_of(SyncerConfig, "lease_seconds", "keep_serving", "serve_finished", "metrics_address", "tensorboard")
@options_of(UpConfig, "directory", "storage", "data", "preset")
@click.option(
    "--own-model",
    is_flag=True,
    help="Train a custom model that the learners supply through join(). Defaults to the built-in language model.",
)
@click.option("--check", is_flag=True, help="Validate the settings, model and data of a new run, then exit.")
@options_of(RunSettings, leave_out=LAB_ONLY)
@options_of(TaskSettings)
@click.pass_context
def syncer(context: click.Context, /, *, check: bool, **_options: Any) -> int:
    """Run the syncer, which merges deltas into the global model.

    The syncer resumes an existing run from its folder, and exits when the run finishes. If another syncer serves the
    run from the same storage, this one waits as a spare.

    Example: diloco syncer --broker tcp://HOST:5550 --run my-run --steps 1000
    """
    from ..launcher.preflight import new_setup, syncer_config

    if check:
        given = explicit_options(context)
        new_setup(given, given.get("quorum"))
        echo("the settings are valid")
        return 0
    is_child = not context.obj["terminal"]  # `diloco up` has checked Redis for its children
    config = syncer_config(explicit_options(context), redis_is_checked=is_child)
    _open_log(context, "syncer", config)
    from ..syncer.__main__ import main as run_syncer

    return run_syncer(config)


@group.command(context_settings={"allow_interspersed_args": False})
@click.argument("command", metavar="[-- COMMAND]", nargs=-1)
@click.option(
    "--name", help="Learner name, unique within the run. Defaults to a name derived from the key and host name."
)
@options_of(LearnerConfig, leave_out=("name", "share_model"))
@click.option(
    "--share-model",
    is_flag=True,
    help="Let the COMMAND of `diloco join` upload its initial weights if the run has none yet. The hub and all members "
    "can then read them.",
)
@options_of(UpConfig, "data", "device")
@click.option(
    "--save-model/--no-save-model",
    default=True,
    show_default=True,
    help="At the end of the run, save the built-in learner's final model to a new folder in --dir.",
)
@options_of(ScriptOptions)
@click.option(
    "--threads", type=click.IntRange(0), default=0, show_default=True, help="Number of CPU threads. 0 = all cores."
)
@click.pass_context
def learner(context: click.Context, /, command: tuple[str, ...], **options: Any) -> int:
    """Join a run at a broker's address, and train its model.

    All settings come from the run. Press Ctrl-C to leave the run at any time; the other learners continue.

    With a COMMAND, that script is the learner, and its Hugging Face or Lightning Trainer joins automatically. The exit
    codes match the built-in learner's, even under torchrun: 0 only if the run finished, 143 after SIGTERM, and
    otherwise the code of the session's error, whose message is printed.

    Example: diloco learner --broker tcp://HOST:5550 --device cuda

    Example: diloco learner --broker tcp://HOST:5550 -- torchrun --nproc-per-node 4 train.py
    """
    if command and is_invitation(command[0]):
        raise SettingError("to use an invitation, run `diloco join INVITATION`")
    return _run_learner(context, command, options)


def _run_learner(context: click.Context, command: tuple[str, ...], options: dict[str, Any]) -> int:
    # Spin-waiting OpenMP threads starve the other processes on this machine and make steps many times slower. torch
    # reads this variable at import time.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    if command:
        from ..launcher.learner_command import run_learner_command

        forwarded = ("broker", "run", "name", "key", *DEPLOYMENT_FIELDS)
        accepted = (*forwarded, *ScriptOptions.types(), "share_model")
        reject_options([name for name in options if name not in accepted], _BUILT_IN_ONLY)
        given = {variable(name): str(options[name]) for name in forwarded if options[name] not in (None, "")}
        is_invited = context.command.name == "join"  # the hub may be someone else's
        share_model = options["share_model"] or not is_invited
        given |= ScriptOptions.of(options).script_environment(options["run"], share_model=share_model)
        if isinstance(key := options["key"], KeyText):
            given[variable("key")] = os.fsdecode(key.content)
        given |= logging_environment(context.obj)
        check = partial(_check_invitation, options, is_verbose=context.obj["verbose"]) if is_invited else None
        return run_learner_command(command, given, options["name"], check)
    reject_options(ScriptOptions.types(), "applies only to your own script; add `-- COMMAND`")
    from ..learner.net.discovery import resolve_name
    from ..learner.terminal import describe

    own = resolve_name(options["run"], options["name"] or None, options["key"], "learner")
    config = LearnerConfig.of(options | own)
    with loading():
        from ..recipes.main import main as run_learner

    work = {name: options[name] for name in ("data", "device", "save_model")}
    work["threads"] = options["threads"] or usable_cores()
    _open_log(context, config.name, config, None if context.obj["verbose"] else describe, **work)
    return run_learner(config, **work)


def _check_invitation(options: dict[str, Any], *, is_verbose: bool) -> None:
    """Raise DilocoError unless the hub accepts the invitation. A script may load for minutes before it finds out."""
    from ..common.log import use_sentences
    from ..learner.net.discovery import discover
    from ..learner.terminal import describe

    if not is_verbose:
        use_sentences(describe)
    discover(options["broker"], "", options["join_timeout_seconds"], options["key"], options["name"])


@group.command(
    cls=JoinCommand, params=[each for each in learner.params if each.name not in ("command", "broker", "run", "key")]
)
@INVITATION_ARGUMENT
@click.option("--broker", help="Connect to this address, tcp://HOST:PORT, instead of those in the invitation.")
@click.pass_context
def join(context: click.Context, /, invitation: tuple[str, ...], command: tuple[str, ...], **options: Any) -> int:
    """Join a run on another machine, with its invitation.

    `diloco up` prints the invitation if it has --via, --advertise or --host, and `diloco invite` prints it again.
    Without the argument, it is read from DILOCO_INVITATION or from a prompt, which keeps it out of the process list and
    the shell's history. If the hub is not directly reachable, the proxy in ALL_PROXY or HTTPS_PROXY is used.

    In all other respects, this command is `diloco learner`: the settings come from the run, and Ctrl-C leaves it. If
    the hub trains your own script, pass the same COMMAND here.

    Example: diloco join dd1_...

    Example: diloco join dd1_... -- python train.py
    """
    from ..common.net.auth_keys import held_key, run_of

    options |= read_invitation(invitation, prompt=True)
    options["run"] = run_of(held_key(options["key"]), "", options["key"])
    return _run_learner(context, command, options)


@group.command()
@options_of(LearnerConfig, "broker", "run", "join_timeout_seconds", "key")
@click.option(
    "--dir",
    "directory",
    type=PATH,
    help="Output folder for evaluations.jsonl, usually the run's folder. Defaults to the working directory.",
)
@options_of(UpConfig, "data", "eval_every", "eval_device")
@click.option("--report", is_flag=True, help="At the end of the run, write report.html and print a summary.")
@click.pass_context
def evaluator(context: click.Context, /, **options: Any) -> int:
    """Evaluate a run's global model on validation data.

    The evaluator only observes the run: it sends no deltas and does not count toward the quorum.

    Example: diloco evaluator --broker tcp://HOST:5550 --eval-every 60
    """
    from ..learner.net.discovery import resolve_name

    own = resolve_name(options["run"], None, options["key"], "observer", "learner", otherwise="evaluator")
    config = LearnerConfig.of(options | own)
    _open_log(context, "evaluator", config, **{name: options[name] for name in ("data", "eval_every", "eval_device")})
    os.nice(_EVALUATOR_NICENESS)  # before importing torch, which would take a second of CPU time from the learners
    make_stdout_expendable()
    arguments = config, options["data"], options["eval_every"], options["eval_device"]
    with loading():
        from ..recipes.evaluator import main as evaluate
    if not options["report"]:
        return evaluate(*arguments)
    from ..launcher.final_report import evaluate_and_report

    return evaluate_and_report(*arguments, is_verbose=context.obj["verbose"])


@group.command()
@INVITATION_ARGUMENT
@options_of(LearnerConfig, "broker", "key")
@click.option("--run", default="", help="Name of the run. Defaults to the key's run, or any run.")
@click.option(
    "--device", default="", help="Also train a small model on this device, such as auto or cuda:1, and check its bits."
)
@click.option("--quick", is_flag=True, help="Check a single round trip only; for use as a health check.")
@click.option("--require-run", is_flag=True, help="Fail unless the run's syncer is sending heartbeats.")
@click.option("--timeout", "timeout_seconds", default=5.0, show_default=True, help="Seconds to wait for each reply.")
@AS_JSON
def doctor(invitation: tuple[str, ...], device: str, *, as_json: bool, **options: Any) -> int:
    """Check whether this machine can join a run.

    Checks the broker, the key, the versions and the link, and estimates how much of this machine's work would be
    merged. It takes a few seconds, transfers at most 64 MiB in each direction, and does not join the run. With a list
    of brokers, the one that a learner would use determines the exit code. An INVITATION, or one in
    DILOCO_INVITATION, supplies --broker and --key. With --device and none of these, only the device is checked.

    Exit codes: 0 no check failed; 2 a rejected key, a different protocol or an invalid option; 3 no reply; 8 the link
    is too slow, or the device is missing or computes wrong values.

    Example: diloco doctor dd1_... --device cuda

    Example: diloco doctor --device auto

    Example: diloco doctor --broker tcp://HOST:5550 --quick --require-run
    """
    from ..monitor.doctor.diagnose import diagnose, exit_code

    if options["quick"]:  # a health check ignores the DILOCO_DEVICE of its learner
        reject_options(["device"], "cannot be combined with --quick")
        device = ""
    if device and not find_spec("torch"):
        raise SettingError("--device needs PyTorch, which is not installed here; run it where the learner runs")
    checks = []
    has_broker = click.get_current_context().get_parameter_source("broker") is not click.core.ParameterSource.DEFAULT
    if invitation or not has_broker:
        options |= read_invitation(invitation, prompt=False)
    broker = options.pop("broker")
    checks_network = has_broker or options["key"] or not device
    for check in chain(diagnose(broker, **options) if checks_network else (), _device_checks(device)):
        checks.append(check)
        if not as_json:
            echo(check.line())
    code = exit_code(checks)
    if as_json:
        echo(json_line({"ok": not code, "exit_code": code, "checks": [check.to_json() for check in checks]}))
    return code


def _device_checks(device: str) -> Iterator[Check]:
    if device:
        with loading():
            from ..monitor.doctor.device import check_device
        yield from check_device(device)


@group.command()
@click.argument("run")
@click.option(
    "--broker",
    help="Comma-separated broker addresses. Defaults to the broker of the run's `diloco up`, or the default address.",
)
@click.option("--key", type=KeyOption(), help="Key file or its text: the syncer's, or one created with --may-stop.")
@click.option(
    "--timeout", "timeout_seconds", default=10.0, show_default=True, help="Seconds to wait for an unresponsive syncer."
)
def stop(run: str, broker: str | None, key: KeySource | None, timeout_seconds: float) -> None:
    """Finish a run early.

    RUN is a run name or folder. The syncer merges the remaining work and saves the final model, and every learner
    receives that model. To pause a run instead, press Ctrl-C in its terminal.

    Example: diloco stop my-run
    """
    from ..monitor.stop_run import locate, stop_run

    heartbeat = stop_run(*locate(run, broker, key), timeout_seconds)
    echo(
        f"run {heartbeat.run} finished at step {heartbeat.t} of {heartbeat.steps}; final model "
        f"{heartbeat.model_hash[:16]}"
    )


@group.command()
@_RUN_ARGUMENT
@_REDIS_TO_READ
@click.option(
    "--storage", default="", help="List the checkpoints in this storage. Defaults to that of the run's folder."
)
@click.option("--watch", is_flag=True, help="Show the live status until the run ends. Waits for a named run to start.")
@AS_JSON
def status(run: str, redis: str | None, storage: str, *, watch: bool, as_json: bool) -> None:
    """Show the state of a run, and its checkpoints with their losses.

    RUN is a run name or folder. Defaults to the active run on this machine, or else the most recent one.

    Example: diloco status my-run --json

    Example: diloco status my-run --watch --redis redis://HOST:6379/0
    """
    from ..monitor import checkpoints
    from ..monitor.console_without_markup import PlainConsole
    from ..monitor.dashboard.view import RunView
    from ..monitor.read_status import find_source
    from ..monitor.watch import follow, table

    if watch:
        reject_options(("storage", "as_json"), "cannot be combined with --watch")
        follow(run, redis)
        return
    view = RunView(find_source(run, redis))
    now = view.source.read()
    models = []
    try:
        models = checkpoints.read_checkpoints(view.source.folder, storage)
    except DilocoError as error:
        echo(f"diloco: the checkpoints cannot be listed: {error}", err=True)
    view.read()
    if as_json:
        shown = now.to_json()
        shown["warnings"] |= {"loss": view.verdict.alert.message} if view.verdict.alert else {}
        echo(json_line(shown | {"checkpoints": [checkpoints.to_json(model) for model in models]}))
        return
    console = PlainConsole()
    console.print(table(now))
    if models:
        console.print()
        console.print(checkpoints.checkpoint_table(models))
    if view.verdict.alert is not None:
        console.print(f"warning: {view.verdict.alert.message}", style="yellow", soft_wrap=True)


@group.command()
@_FOLDER_ARGUMENT
@click.option("--prompt", default="def ", show_default=True, help="Prompt for the model to continue.")
@click.option("--bytes", "length", type=int, default=200, show_default=True, help="Number of bytes to generate.")
@click.option("--seed", type=int, default=0, show_default=True, help="Random seed for sampling.")
def sample(folder: RunFolder, prompt: str, length: int, seed: int) -> None:
    """Generate text with the global model of a run.

    RUN is a run name or folder. Defaults to the most recent run in runs/. An unfinished run uses its last published
    model. Only runs of the built-in learner are supported.

    Example: diloco sample my-run --prompt "import " --bytes 500
    """
    from ..launcher.final_report import sample_text

    echo(sample_text(folder, prompt, length, seed))


@group.command()
@_RUN_ARGUMENT
@click.option(
    "--storage", default="", help="Read the run from this storage folder or object store; no run folder is needed."
)
@click.option(
    "--to",
    type=PATH,
    help="Where to write the model: a .safetensors file, - for the same on standard output, or a folder for "
    "from_pretrained(). Defaults to a file in the run's folder, or with --merge or --model, to a folder there.",
)
@click.option("--merge", is_flag=True, help="Merge a LoRA adapter into its base model and write the full model.")
@click.option("--model", default="", help="Hub name or folder of the original model. Defaults to the run's model.")
@click.option("--step", type=click.IntRange(0), help="Export the checkpoint of this step. `diloco status` lists them.")
@click.option("--best", is_flag=True, help="Export the model with the lowest evaluation loss.")
def export(run: str, storage: str, to: Path | None, model: str, *, merge: bool, **which: Any) -> None:
    """Export a run's global model to a file or a Hugging Face folder.

    RUN is a run name or folder. Defaults to the most recent run in runs/. An unfinished run exports its last published
    model. A LoRA run is exported as an adapter for PeftModel.from_pretrained().

    Example: diloco export my-run --to my-model

    Example: diloco export my-run --best

    Example: diloco export --storage s3://bucket/my-run --to model.safetensors
    """
    from ..launcher.final_report import find_kept
    from ..launcher.run_storage import temporary_run_folder
    from ..syncer.model import spill
    from ..syncer.storage.origin import split_init

    run, suffix = split_init(Path(run)) or (run, None)
    choices: list[Wanted] = [
        each for each in (suffix, which["step"], "best" if which["best"] else None) if each is not None
    ]
    if len(choices) > 1:
        raise SettingError("--step, --best and RUN@STEP all choose the checkpoint; use only one of them")
    wanted = choices[0] if choices else None
    with temporary_run_folder(storage, run, to) if storage else nullcontext(find_run(run)) as folder:
        spill.configure(folder.path, stopped=lambda: True)  # a full disk is an error here, not a reason to wait
        kept = None if wanted is None else find_kept(folder, wanted)
        if to == Path("-"):
            reject_options(("model", "merge"), _NEEDS_FOLDER)
            _export_to_stdout(folder, kept)
        else:
            _export(folder, to, model, kept, merge=merge)


def _export_to_stdout(folder: RunFolder, kept: KeptModel | None) -> None:
    from ..launcher.final_report import export_model

    if sys.stdout.isatty():
        raise SettingError("--to - writes binary data; redirect it, as in `> model.safetensors`")
    with TemporaryDirectory(prefix=".export-", dir=folder.path) as scratch:
        file = export_model(folder, Path(scratch) / "model.safetensors", kept)
        _note_missing_tensors(file)
        with file.open("rb") as source:
            shutil.copyfileobj(source, sys.stdout.buffer)


def _export(folder: RunFolder, to: Path | None, model: str, kept: KeptModel | None, *, merge: bool) -> None:
    from ..launcher.final_report import export_folder, export_model, is_folder_name

    is_file = to is not None and to.suffix == ".safetensors"
    if not is_file and (merge or model or is_folder_name(to)):
        echo(display_path(export_folder(folder, to, model, merge=merge, kept=kept)))
        return
    reject_options(("model", "merge"), _NEEDS_FOLDER)
    echo(display_path(file := export_model(folder, to, kept)))
    _note_missing_tensors(file)


def _note_missing_tensors(file: Path) -> None:
    from ..syncer.storage.model_file import read_base

    if (base := read_base(file)).tensors:
        echo(f"the file omits the base model; load it on top of {base.provenance.describe_base()}", err=True)
    if base.provenance.local:
        echo(base.provenance.describe_local(), err=True)


@group.command()
@_RUN_ARGUMENT
@_REDIS_TO_READ
@click.option(
    "--host",
    "dashboard_host",
    default="127.0.0.1",
    show_default=True,
    help="Address to listen on. On any other than a loopback address, requests need the token.",
)
@click.option(
    "--port",
    "dashboard_port",
    type=click.IntRange(0, 65_535),
    default=0,
    show_default=True,
    help=f"TCP port to listen on. 0 = the first free one from {DASHBOARD_PORT}.",
)
@click.option(
    "--token",
    "dashboard_token",
    default="",
    help="Secret that requests must present. Default: none on loopback, and otherwise a random one.",
)
@click.option(
    "--allow-host", multiple=True, metavar="NAME", help="Also accept this host name in requests. May be repeated."
)
@click.option("--exit-when-finished", is_flag=True, help="Exit a few seconds after the run has finished.")
def dashboard(run: str, redis: str | None, *, exit_when_finished: bool, **options: Any) -> None:
    """Serve a run's live dashboard, a read-only web page.

    RUN is a run name or folder. Default: the active run on this machine, or else the newest one. For a run on another
    machine, pass its Redis. `diloco up` starts a dashboard by itself.

    Example: diloco dashboard my-run --redis redis://HOST:6379/0
    """
    from ..monitor.dashboard.server import serve
    from ..monitor.read_status import find_source

    host, port, token = (options[f"dashboard_{name}"] for name in ("host", "port", "token"))
    source = find_source(run, redis, may_wait=True)
    make_stdout_expendable()
    serve(source, host, port, token, options["allow_host"], exit_when_finished=exit_when_finished)


@group.command()
@_RUN_ARGUMENT
@_REDIS_TO_READ
@click.option(
    "--to", type=PATH, help="File to write, or - for standard output. Default: report.html in the run's folder."
)
def report(run: str, redis: str | None, to: Path | None) -> None:
    """Save a run's dashboard as one self-contained HTML file.

    RUN is a run name or folder. Default: the active run on this machine, or else the newest one. Also prints a summary,
    and writes the run's evaluations to metrics.csv.

    Example: diloco report my-run
    """
    from ..launcher.final_report import show_report
    from ..monitor.dashboard.report import render_report
    from ..monitor.read_status import find_source

    source = find_source(run, redis)
    if to == Path("-"):
        sys.stdout.buffer.write(render_report(source).encode())
    else:
        show_report(source, to)


def main(arguments: list[str] | None = None, program: click.Group = group) -> NoReturn:
    """Run the command and exit the process with its exit code."""
    output = protect()
    code = run_command(arguments, program)
    # All files are closed and all threads joined by now. A normal exit would spend a second of CPU time unloading
    # torch, which adds up when all processes of a run exit at once.
    atexit._run_exitfuncs()  # noqa: SLF001 the only public way is the slow one
    sys.stdout.flush()
    if code == 0 and output.failure is not None:
        reader_has_left = output.failure.errno == errno.EPIPE  # as in `diloco status | head`
        if not (output.expendable or reader_has_left):
            code = _fail(program, f"cannot write to standard output: {output.failure.strerror}", 1)
    sys.stderr.flush()
    os._exit(code)


def run_command(arguments: list[str] | None = None, program: click.Group = group) -> int:
    """Run one command and return its exit code. Errors are printed to standard error as one line."""
    logging: dict[str, Any] = {}
    try:
        return int(program.main(arguments, prog_name=program.name, standalone_mode=False, obj=logging) or 0)
    except click.ClickException as error:
        message = redact(error.format_message())
        code = 2
    except DilocoError as error:
        message = str(error)
        code = error.exit_code
    except (KeyboardInterrupt, click.Abort):
        return stop_exit_code()
    except ModuleNotFoundError as error:  # a broker's installation has only some of the dependencies
        message = f"this command needs a library that is not installed ({error}); see `diloco docs first-run`"
        code = 2
    except Exception as error:
        reason = limit_of(error)
        if not reason:
            raise
        message = f"{type(error).__name__}: {error}: {reason}"
        code = 1
    if file := logging.get("error_file"):
        try:
            # write in place: Kubernetes bind-mounts this file
            file.write_text(f"{message}\n", "utf-8", "backslashreplace")
        except OSError as error:
            message += f" (cannot write --error-file: {error.strerror})"
    return _fail(program, message, code)


def _fail(program: click.Group, message: str, code: int) -> int:
    echo(f"{program.name}: {' '.join(message.split())}", err=True)
    return code
