"""Preflight checks for `diloco up` and `diloco syncer`, which report errors before anything is started or written."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import IO, Any

from ..common.config import (
    DEFAULT_PORT,
    OUT_OF_TIME,
    SYNC_EVERY_NAMES,
    RunSettings,
    SyncerConfig,
    TaskSettings,
    check_name,
    flag,
    preset,
)
from ..common.durations import format_duration
from ..common.errors import DilocoError, SettingError
from ..common.net.auth_keys import held_key, run_of
from ..common.process.stdio import echo
from ..common.registry.client import check_redis
from ..common.run.folder import RUNS, RunFolder, Setup, find_run
from ..common.run.tensorboard import check_installed
from ..common.tensors.fragmentation import balanced_plan
from ..syncer.storage.origin import Origin, find_origin, split_init
from .command import Command, visible_gpus
from .config import ROUTE_OPTIONS, UpConfig
from .hub import local_host
from .length import (
    describe_ignored,
    forget_applied,
    mark_applied,
    with_changed_length,
    with_new_length,
    with_resumed_length,
    with_time_limit,
)
from .ports import LOOPBACK, broker_port, is_taken, port_of
from .run_storage import (
    check_run_name,
    create_run,
    current_setup,
    may_have_begun,
    reached_step,
    refuse_if_served,
    required_setup,
    save_setup,
    stored_setup,
)
from .script_options import ScriptOptions, dropped_join_options

_MODEL_SHAPE = ("task", "layers", "width")
"""The task settings that a checkpoint's tensors depend on."""


@dataclass(frozen=True, kw_only=True)
class Prepared:
    """The locked folder, settings and options of a run that has passed all checks and is ready to start."""

    folder: RunFolder
    setup: Setup
    config: UpConfig
    """The configuration with its ports resolved and, for an existing run, with the saved options filled in."""
    fresh: bool
    """Whether this command created the folder."""
    lock: IO[bytes]
    """The run folder's lock file, which is held until this `diloco up` exits."""
    command: Command | None = None
    """The command that learners run; None for the built-in learner."""
    gpus: list[str] = field(default_factory=list)
    """The CUDA_VISIBLE_DEVICES entries that the copies of the command divide among them."""
    is_verbose: bool = False
    """Whether the console shows all events and metrics."""


class AlreadyFinished(Exception):
    """The run in `folder` has nothing left to train. That is not an error, because schedulers repeat their command."""

    def __init__(self, folder: RunFolder, setup: Setup) -> None:
        summary = folder.summary()
        epochs = setup.settings.epochs
        length = f"--epochs above {epochs:g}" if epochs else f"--steps above {setup.settings.steps}"
        limit = "--max-time" if summary.get("ended_early") == OUT_OF_TIME else length
        super().__init__(
            f"{folder.name} has already finished, at step {summary.get('t')}, and its model is "
            f"{folder.name}/{folder.model.name}. To train a new model, choose a different --run; to train this one "
            f"further, raise {limit}; to view its results, run `diloco report {folder.name}`"
        )
        self.folder = folder


def _check_optimizer(setup: Setup, config: UpConfig) -> None:
    """Check that the built-in learners can use Muon, if it is selected. The default needs no check, and so no torch."""
    if config.learners and setup.task is not None and setup.task.inner_optimizer == "muon":
        from ..recipes.catalogue import make_task

        task = make_task(setup.task, config.data)
        task.optimizers(task.model(setup.settings.seed))


def prepare(given: Mapping[str, Any]) -> Prepared:
    """Run all checks, then open the run's folder if the run exists, and otherwise create it.

    Args:
        given: Options set on the command line or in the environment.

    Raises:
        SettingError: A check failed.
        AlreadyFinished: The run and its script have finished, and the options do not extend it.
    """
    config = UpConfig.of(given)
    if (existing := config.resume or _existing_run(given, config)) is not None:
        return _resume(existing, given)
    if (origin := find_origin(config.init, (config.directory, config.storage))) is not None:
        # The old run's other machines may be gone.
        given = {"wait_for": 0, "via": "", **given, "init": origin.init}
        config = _with_remembered(origin.folder.setup() if origin.folder else origin.setup, given)
        command = _inherited_command(origin.folder, origin.setup, given, config)
        own_model = origin.setup.task is None
    else:
        command = _given_command(given, config)
        is_hub_without_task = not config.learners and not _task_options(given)
        own_model = command is not None or is_hub_without_task
    _check_script_options(given, command)
    if own_model:
        config = replace(config, evaluator=False)
    learners = given.get("quorum") if config.is_hub else config.learners
    setup = new_setup({"run": new_name(), **given, "own_model": own_model}, learners, config.remembered())
    setup = mark_applied(setup, given)
    config.check(setup.settings)
    _check_exporters(config)
    if origin is not None and setup.task is not None:
        setup = replace(setup, data_hash=_hash_text(config.data, setup.task))
        if config.data is None and setup.data_hash != origin.setup.data_hash:
            raise SettingError(f"{origin.setup.settings.run} was not trained on the default text; pass its --data")
    _check_optimizer(setup, config)
    gpus = visible_gpus(config.device) if command else []
    config = _with_ports(config, setup.settings.run, {})
    folder = create_run(config.directory or RUNS / setup.settings.run, setup, config.storage)
    setup = replace(setup, storage=folder.setup().storage)
    return Prepared(
        folder=folder, setup=setup, config=config, fresh=True, lock=_lock(folder), command=command, gpus=gpus
    )


def _existing_run(given: Mapping[str, Any], config: UpConfig) -> Path | None:
    """Return the folder in which to continue the run that --run, --dir or --storage names, or None for a new run."""
    run = check_name("--run", given["run"]) if "run" in given else ""
    folder = config.directory or (RUNS / run if run else None)
    if folder is not None and RunFolder(folder).holds_run:
        return folder.absolute()
    stored = stored_setup(config.storage)
    if stored is None:
        return None
    check_run_name(replace(stored, storage=config.storage), run)
    return (folder or RUNS / stored.settings.run).absolute()


def _task_options(given: Mapping[str, Any]) -> list[str]:
    """Return the given options that apply only to the built-in learner."""
    return [flag(name) for name in (*TaskSettings.types(), "eval_device", "data", "epochs") if name in given]


def _given_command(given: Mapping[str, Any], config: UpConfig) -> Command | None:
    if not given.get("command"):
        return None
    command = Command(given["command"], Path.cwd())
    if options := _task_options(given):
        raise SettingError(
            f"{options[0]} applies only to the built-in learner; put your script's options after its command"
        )
    if not config.learners:
        raise SettingError("--learners 0 starts no copy of the command; raise --learners, or omit the command")
    return command


def _check_script_options(given: Mapping[str, Any], command: Command | None) -> None:
    if command is None and (options := [flag(name) for name in ScriptOptions.types() if name in given]):
        raise SettingError(f"{options[0]} applies only to your own script; pass it where you give `-- COMMAND`")


def _with_remembered(setup: Setup, given: Mapping[str, Any]) -> UpConfig:
    """Return the options with which `diloco up` started the run of `setup`, overridden by the `given` ones."""
    remembered = dict(setup.local or {})
    for name in ("data", "init"):
        remembered[name] = Path(remembered[name]) if remembered.get(name) else None
    old_via = remembered.get("via", "")
    changes_tunnel = given.get("via", old_via) != old_via
    sets_direct_address = given.get("advertise") and not old_via
    if changes_tunnel or sets_direct_address:  # the old --advertise and --host served the old route
        remembered = {name: value for name, value in remembered.items() if name not in ROUTE_OPTIONS}
    config = UpConfig.of({**remembered, **given})
    if dropped := dropped_join_options(remembered.get("join_options", ""), config.join_options):
        names = ", ".join(dropped)  # their values may be secret
        echo(f"diloco: these --join-options replace the earlier ones; to keep {names}, pass that again", err=True)
    return config


def _inherited_command(
    folder: RunFolder | None, setup: Setup, given: Mapping[str, Any], config: UpConfig
) -> Command | None:
    """Return the command for learners that continue the run of `setup`: the given one, or else that run's."""
    command = _given_command(given, config)
    name = folder.name if folder else setup.settings.run
    if setup.task is not None:
        if command is not None:
            raise SettingError(f"{name} is trained by the built-in learner; omit the command")
    elif options := _task_options(given):
        raise SettingError(f"the learners of {name} bring their own model; omit {options[0]}")
    elif config.learners and command is None:
        command = Command.load(folder) if folder else None
        if command is None:
            raise SettingError(
                f"the learners of {name} bring their own model; add `-- COMMAND` to start them here, or "
                "--learners 0 if they are started elsewhere"
            )
    return command


def _resume(run: Path, given: Mapping[str, Any]) -> Prepared:
    if given.get("storage") and not any(RunFolder(path).holds_run for path in (run, RUNS / run)):
        stored = required_setup(given["storage"])
        check_run_name(stored, str(run))
        create_run(run if len(run.parts) > 1 else RUNS / run, stored, stored.storage, is_stored=True)
    folder = find_run(str(run))
    saved = current_setup(folder, given.get("storage", ""))  # first, because locking creates a file in the folder
    with ExitStack() as stack:
        lock = stack.enter_context(_lock(folder))
        is_requested = "resume" in given  # otherwise, this repeats the command that has started the run
        is_typed = is_requested and sys.stdin is not None and sys.stdin.isatty()  # and so not an automatic restart
        setup = continued_setup(folder.name, forget_applied(saved, given) if is_typed else saved, given, folder)
        refuse_if_served(folder, setup)
        config = _with_remembered(setup, given)
        config.check(setup.settings)
        command = _inherited_command(folder, setup, given, config)
        _check_script_options(given, command)
        if not is_requested:
            _check_same_command(folder, command)
        if not folder.has_finished(setup.settings.steps, setup.max_time):
            _check_time_left(folder, setup)
        elif not (command and given.get("serve_finished")):
            _check_script_finished(folder)
            raise AlreadyFinished(folder, saved)  # only a length beyond the saved one continues the run
        if given.get("wait_for") and folder.has_merged():
            echo("diloco: --wait-for has no effect, because this run has begun; others can join at any time", err=True)
        if setup.task is None:
            config = replace(config, evaluator=False)
            setup = replace(setup, local=config.remembered())
        else:
            check_text(folder, setup, config.data)
            routes = {name: getattr(config, name) for name in ROUTE_OPTIONS}  # invitations depend on them
            setup = replace(setup, local={**(setup.local or config.remembered()), **routes})
        _check_optimizer(setup, config)
        _check_exporters(config)
        gpus = visible_gpus(config.device) if command else []
        config = _with_ports(config, setup.settings.run, folder.run_map())
        save_setup(folder, setup, changes_length=setup.applied_options != saved.applied_options)
        stack.pop_all()
    return Prepared(folder=folder, setup=setup, config=config, fresh=False, lock=lock, command=command, gpus=gpus)


def _check_same_command(folder: RunFolder, command: Command | None) -> None:
    """Raise SettingError if a run's name is reused with a different command, which is probably a new experiment."""
    saved = Command.load(folder)
    if saved is None or command is None or not may_have_begun(folder.storage_location):
        return
    if list(command.words) != list(saved.words):
        raise SettingError(
            f"{folder.name} was last trained with a different command; choose a different --run for a new model, or "
            f"pass `--resume {folder.name}` instead to continue it with this command"
        )


def _check_script_finished(folder: RunFolder) -> None:
    """Raise SettingError if a finished run's script did not exit successfully, so that a retry does not hide that.

    Running it again is the user's decision: it could overwrite its best checkpoint, an EMA or its local tensors.
    """
    if folder.run_map().get("script_unfinished"):
        raise SettingError(
            f"{folder.name} has finished training, and its model is {folder.name}/{folder.model.name}, but the script "
            "failed or was interrupted, and may not have saved its own results. To run it again with the final model, "
            "back up any files that it would overwrite, and add --serve-finished. To train a new model, choose a "
            "different --run"
        )


def _check_time_left(folder: RunFolder, setup: Setup) -> None:
    """Raise SettingError if --max-time would end a resumed run before its next step."""
    summary = folder.summary()
    used_seconds = summary.get("time_used_seconds") or 0
    before = summary.get("max_time_seconds") or 0
    if summary.get("state") != "finished" and setup.max_time == before:
        return  # even without any time left, it needs its last rounds
    if summary.get("ended_early") == OUT_OF_TIME:
        used_seconds = max(used_seconds, before)
    if 0 < setup.max_time <= used_seconds:
        raise SettingError(
            f"{folder.name} has already used {format_duration(used_seconds)}, and --max-time counts from its first "
            "step; to continue it, pass a higher --max-time, or 0 for no limit"
        )


def syncer_config(given: Mapping[str, Any], *, redis_is_checked: bool = False) -> SyncerConfig:
    """Build a syncer's configuration, creating the run's folder if needed.

    An unreachable Redis is accepted, since Redis is only a view of the run: the registry reports the outage and
    repopulates Redis when it is back.

    Args:
        given: Options set on the command line or in the environment.
        redis_is_checked: Skip the Redis check.

    Raises:
        SettingError: The options are invalid or conflict with the existing run, or Redis is unsuitable.
    """
    key = held_key(given.get("key"), "syncer")
    storage = given.get("storage", "")
    directory = given.get("directory")
    run = run_of(key, given.get("run", ""), given.get("key")) or given.get("run", RunSettings.run)
    is_run_specified = key is not None or "run" in given or bool(directory)
    if not is_run_specified and (stored := stored_setup(storage)):
        run = stored.settings.run
    folder = RunFolder((directory or RUNS / check_name("--run", run)).absolute())
    is_new = not folder.holds_run
    before = stored_setup(storage) if is_new else current_setup(folder, storage, waits=True)
    if before is None:
        setup = new_setup({**given, "run": run, "directory": folder.path}, given.get("quorum"))
        setup = mark_applied(setup, given)
    else:
        if is_new:
            before = replace(before, storage=storage)
            check_run_name(before, key.run if key else given.get("run", ""))
        try:
            setup = continued_setup(f"--storage {storage}" if is_new else folder.name, before, given, folder)
        except SettingError as error:
            if not folder.is_finished():
                raise
            raise SettingError(
                f"run {before.settings.run} has already finished, and its model is {folder.model}. To train a new "
                f"model, choose another run name (DILOCO_RUN). It cannot be continued with these settings: {error}"
            ) from None
        if key is not None and key.run != setup.settings.run:
            raise SettingError(
                f"{folder.name} holds run {setup.settings.run}, but the key is for run {key.run}; use a different "
                "--dir or --key"
            )
        if given.get("own_model") and setup.task is not None:
            raise SettingError(
                f"{folder.name} trains the built-in model; omit --own-model, or choose a different --run"
            )
        if "data" in given:
            check_text(folder, setup, given["data"])
    if given.get("redis") and not redis_is_checked:
        try:
            check_redis(given["redis"], setup.settings.run)
        except DilocoError as error:
            if isinstance(error, SettingError):
                raise
    if is_new:
        create_run(folder.path, setup, storage, is_stored=before is not None)
        setup = replace(setup, storage=folder.setup().storage)
    changes_length = before is not None and setup.applied_options != before.applied_options
    save_setup(folder, setup, changes_length=changes_length, waits=True)
    if before is not None and before.known_steps not in (0, setup.known_steps):
        change = f"from {before.known_steps} to {setup.known_steps} steps"
        echo(f"diloco: this command changes the length of run {setup.settings.run} {change}", err=True)
    has_data = given.get("data") or (setup.local or {}).get("data")
    needs_data = setup.task is not None and bool(has_data)
    return SyncerConfig.of({**given, **vars(setup), "directory": folder.path / "global", "needs_data": needs_data})


def new_setup(given: Mapping[str, Any], learners: int | None, local: Mapping[str, Any] | None = None) -> Setup:
    """Build the setup of a new run. `given` options override the preset for `learners`, which overrides the defaults.

    Raises:
        SettingError: An option is invalid, a file or the data is unusable, or the model has too few tensors for
            --fragments.
    """
    options = {**preset(given.get("preset", "decoupled"), learners), **given}
    if (origin := find_origin(given.get("init"), (given.get("directory"), given.get("storage")))) is not None:
        return _setup_from(origin, options, local)
    settings = RunSettings.of(options)
    task = TaskSettings.of(options)
    if "init" in given:
        from ..syncer.storage.model_file import check_model_file

        check_model_file(given["init"])
    if settings.outer_optimizer != RunSettings.outer_optimizer:  # the default needs no check, which would load torch
        from ..syncer.model.outer_optimizer import make_outer_optimizer

        make_outer_optimizer(settings)
    if given.get("own_model"):
        if "data" in given:
            raise SettingError("with --own-model, learners load their own data; omit --data")
        return with_new_length(Setup(settings=settings, task=None, local=local), given)
    setup = with_new_length(Setup(settings=settings, task=task, local=local), given)
    data_hash = _hash_text(given.get("data"), task, in_epochs=settings.epochs > 0)
    if settings.fragments:
        from ..learner.model.layout import layout_of
        from ..recipes.catalogue import make_task

        balanced_plan(layout_of(make_task(task).model(settings.seed)), settings.fragments)
    return replace(setup, data_hash=data_hash)


def _setup_from(origin: Origin, options: Mapping[str, Any], local: Mapping[str, Any] | None) -> Setup:
    """Build the setup of a new run that --init starts from another run: that run's setup, overridden by `options`."""
    old = origin.setup
    run = options.get("run", RunSettings.run)
    # The run of an orphan's file is gone, so its name may be used again, along with its keys.
    if run == old.settings.run and origin.checkpoint is not None:
        raise SettingError(f"--init starts a new run, so it needs a name other than {run}; choose a different --run")
    # As in any new run, --steps takes precedence over epochs.
    old = with_new_length(old, options) if "steps" in options else with_changed_length(old.settings.run, old, options)
    options = {name: value for name, value in options.items() if name != "epochs"}  # now rounded to whole steps
    inherited = vars(old.settings) | {"run": run, "start_step": origin.step}
    inherited["shares_job"] &= "steps" not in options
    settings = RunSettings.of({**inherited, **options})
    task = old.task
    data_hash = old.data_hash
    if task is None:
        if own := _task_options(options):
            raise SettingError(f"the learners of {old.settings.run} bring their own model; omit {own[0]}")
    elif options.get("own_model"):
        raise SettingError(f"{old.settings.run} trains the built-in model; omit --own-model")
    else:
        task.check_supported(origin.folder.name if origin.folder else old.settings.run)
        for name in _MODEL_SHAPE:
            if options.get(name, getattr(task, name)) != getattr(task, name):
                raise SettingError(f"the checkpoint of {old.settings.run} fixes the model; omit {flag(name)}")
        task = TaskSettings.of({**vars(task), **options})
        if "data" in options:
            data_hash = _hash_text(options["data"], task)
    setup = Setup(settings=settings, task=task, data_hash=data_hash, local=local, open_length=old.open_length)
    return with_time_limit(setup, options)  # a new run has its own clock, so the old limit does not apply


def continued_setup(where: str, setup: Setup, given: Mapping[str, Any], folder: RunFolder) -> Setup:
    """Return the setup for resuming the run in `where`: its saved setup, with the `given` length.

    Raises:
        SettingError: Any other given option would change the run.
    """
    if setup.task is not None:
        setup.task.check_supported(where)
    if (init := split_init(given.get("init"))) is not None:
        # A restart repeats the --init that created the run. Any other one would be ignored without notice.
        source, step = init
        is_itself = source.rstrip("/").rpartition("/")[2] == setup.settings.run
        start = setup.settings.start_step
        due_step = start - start % (setup.settings.checkpoint_every or 1)
        if is_itself or step not in ("best", start, due_step):
            raise SettingError(
                f"--init {source}@{step} starts a new run, but {where} exists already; choose a different --run"
            )
    implied = preset(given.get("preset", "decoupled"), setup.settings.quorum)
    if any(name not in given and getattr(setup.settings, name) != value for name, value in implied.items()):
        raise SettingError(f"{where} continues with its own settings; omit --preset")
    for name, current in {**vars(setup.settings), **(vars(setup.task) if setup.task else {})}.items():
        if name not in ("steps", "epochs") and given.get(name, current) != current:
            option = flag(name)
            remedy = f"omit {option}"
            if name != "run" and name in vars(setup.settings):
                remedy += (
                    f", or keep the weights: `diloco export {where} --to model.safetensors`, "
                    "then start a new run with --init model.safetensors"
                )
            if name not in ("run", *_MODEL_SHAPE):
                remedy += f", or continue from a checkpoint in a new run, with --init {setup.settings.run}@STEP"
            new, old = (SYNC_EVERY_NAMES.get(v, v) if name == "sync_every" else v for v in (given[name], current))
            raise SettingError(f"{option} {new} cannot change {where}, which has {old}; {remedy}")
    for notice in describe_ignored(setup, given):
        echo(f"diloco: {notice}", err=True)
    return with_resumed_length(where, setup, given, lambda: reached_step(folder, setup))


def check_text(folder: RunFolder, setup: Setup, data: Path | None) -> None:
    """Raise SettingError if `data` is not the corpus that the run in `folder` was started with."""
    if setup.task is None or _hash_text(data, setup.task) != setup.data_hash:
        text = "this machine's standard library" if data is None else f"--data {data}"
        raise SettingError(
            f"{text} is not the corpus that {folder.name} was started with; pass the original corpus as --data"
        )


def _hash_text(data: Path | None, task: TaskSettings, *, in_epochs: bool = False) -> str:
    """Return the SHA-256 of the task's data. Raises SettingError if the data is missing, too small or has no epochs."""
    from ..recipes.catalogue import make_task

    made = make_task(task, data)
    if in_epochs:
        made.examples()
    return made.data.sha256


def new_name(now: datetime | None = None) -> str:
    """Return a timestamped run name that is not yet used under `runs/`."""
    name = f"run-{now or datetime.now().astimezone():%Y%m%d-%H%M%S}"
    numbered = (name if number == 1 else f"{name}-{number}" for number in count(1))
    return next(candidate for candidate in numbered if not (RUNS / candidate).exists())


def _check_exporters(config: UpConfig) -> None:
    """Check that --tensorboard and --metrics-address can work, so that the syncer does not fail at startup."""
    if config.tensorboard:
        check_installed()
    if config.metrics_address:
        from ..common.net.metrics_server import check_address

        check_address(config.metrics_address)


def _with_ports(config: UpConfig, run: str, former: Mapping[str, Any]) -> UpConfig:
    """Return `config` with its ports resolved.

    The ports in the `former` run.json are reused unless they are overridden or in use, since users and separately
    started learners still expect the broker and Redis there.

    Raises:
        SettingError: A given port is in use, or the given Redis is unsuitable.
    """
    host = config.host or LOOPBACK
    broker = port_of(former.get("broker"), local_host(host))
    store = port_of(former.get("redis"))
    is_mapped = bool(config.advertise) and not config.via
    if is_mapped:  # the mapping would not follow the broker to the next free port
        config = replace(config, broker_port=config.broker_port or broker or DEFAULT_PORT)
        if is_taken(config.broker_port, host):
            raise SettingError(
                f"port {config.broker_port} is in use; free it, or set --broker-port to the port that "
                f"{config.advertise} leads to"
            )
    if not config.broker_port and broker and not is_taken(broker, host):
        config = replace(config, broker_port=broker)
    if config.redis is not None:
        check_redis(config.redis, run)
    elif not config.redis_port and store and not is_taken(store):
        config = replace(config, redis_port=store)
    elif config.redis_port and is_taken(config.redis_port):
        raise SettingError(
            f"port {config.redis_port} on 127.0.0.1 is in use; choose a different --redis-port, or omit it"
        )
    return replace(config, broker_port=broker_port(config.broker_port, host))


def _lock(folder: RunFolder) -> IO[bytes]:
    lock = folder.lock()
    if lock is None:
        raise SettingError(f"{folder.name} is already running; stop that `diloco up` first")
    return lock
