"""`diloco up`: one run on this machine, from the preflight checks to the final report."""

from __future__ import annotations

import shlex
import shutil
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

from ..common.config import FIRST_LEARNER
from ..common.durations import format_duration
from ..common.errors import DilocoError, SettingError
from ..common.log import Repeats, configure, get_logger
from ..common.printable import json_line
from ..common.process.outcome import recorded_outputs
from ..common.process.signals import stop_exit_code
from ..common.process.stdio import deliver, make_stdout_expendable
from ..common.registry.client import redis_advice
from ..common.registry.keys import RedisKeys
from ..common.run.folder import all_runs, display_path
from ..common.run.metrics import RunMetrics
from ..monitor.console_without_markup import PlainConsole
from ..monitor.dashboard.report import write_report
from ..monitor.read_status import RunSource, RunStatus, read_summary
from ..monitor.watch import Display, open_display
from .dashboard import Dashboard
from .final_report import evaluate_final_model, save_report, show_results, show_verdict, show_warnings
from .hub import invitation_for
from .ports import port_of
from .preflight import AlreadyFinished, Prepared, prepare
from .programs import outcomes_folder
from .remote_access import RemoteAccess
from .run_storage import release
from .signals import StopRequest
from .supervisor import Supervisor

log = get_logger("up")

_POLL_SECONDS = 0.1
_DISPLAY_SECONDS = 1.0


def up(given: Mapping[str, Any], logging: Mapping[str, Any]) -> int:
    """Check and prepare the run, supervise its processes until it finishes or is stopped, and report.

    Args:
        given: Options set on the command line or in the environment.
        logging: The global logging options.

    Returns:
        The exit code.
    """
    as_json = bool(given.get("as_json"))
    if not as_json:
        make_stdout_expendable()
    console = PlainConsole(stderr=as_json)
    with StopRequest() as stop_request:
        try:
            prepared = replace(prepare(given), is_verbose=bool(logging.get("verbose")))
        except AlreadyFinished as finished:
            console.print(str(finished), soft_wrap=True)
            if as_json:
                _deliver(json_line(read_summary(finished.folder).results()), finished.folder.name)
            return 0
        access = RemoteAccess(prepared.folder, prepared.config)
        with prepared.lock, closing(Dashboard(prepared.folder)) as dashboard, closing(access):
            try:
                access.open()
            except SettingError:
                if prepared.fresh:
                    _remove_run(prepared)
                raise
            _begin_log(prepared, logging)
            supervisor = Supervisor(prepared, show=lambda lines: console.print(*lines, sep="\n", soft_wrap=True))
            stop_request.on_second = supervisor.processes.kill_now
            stop_request.second_message = f"killed; {_how_to_continue(supervisor)}"
            try:
                _serve(supervisor, dashboard, access, stop_request, console)
            except DilocoError as error:
                is_removed = isinstance(error, SettingError) and _remove_if_never_started(supervisor)
                if not is_removed:
                    supervisor.stop()
                    with suppress(DilocoError):  # a syncer that failed has written no summary
                        show_warnings(read_summary(prepared.folder), console)
                        show_verdict(RunSource.of_summary(prepared.folder), console)
                raise
            finally:
                supervisor.processes.kill()
            _show(supervisor, stop_request, console)
    if not supervisor.is_done:
        return stop_exit_code()
    if supervisor.failure and prepared.command is not None:  # the script may not have saved its own results
        raise DilocoError(f"the run has finished and its model is saved, but {supervisor.failure}")
    return 0


def _begin_log(prepared: Prepared, logging: Mapping[str, Any]) -> None:
    file = logging["log_file"] or prepared.folder.log("up")
    configure("up", json_file=file, level=logging["log_level"], terminal=False)
    with suppress(FileNotFoundError):  # a summary from before the resume must not be mistaken for a new one
        (prepared.folder.path / "summary.json").unlink()


def _serve(
    supervisor: Supervisor, dashboard: Dashboard, access: RemoteAccess, stop_request: StopRequest, console: PlainConsole
) -> None:
    """Start all processes, supervise them until the run finishes or is stopped, then stop them in order."""
    if stop_request.requested:
        return
    supervisor.start()
    _print_start(supervisor, dashboard, access, console)
    with closing(open_display(console)) as display:
        _supervise(supervisor, dashboard, access, stop_request, display)
        if supervisor.is_done:
            if supervisor.prepared.config.evaluator:
                display.note("training has ended; evaluating the final model")
            supervisor.finish(is_interrupted=lambda: stop_request.requested)
        else:
            display.note("stopping: merging the learners' work and saving (press Ctrl-C again to kill the run)")
            supervisor.stop(dismiss_external=stop_request.is_by_user)
            supervisor.check_saved()


def _print_start(supervisor: Supervisor, dashboard: Dashboard, access: RemoteAccess, console: PlainConsole) -> None:
    settings = supervisor.prepared.setup.settings
    folder = supervisor.folder
    verb = "" if supervisor.prepared.fresh else "resuming "
    lines = [f"{verb}run {settings.run} in {folder.name}, broker {supervisor.broker}"]
    if settings.epochs:
        lines += [f"  length:       {settings.epochs:.4g} {'epoch' if settings.epochs == 1 else 'epochs'}"]
    if max_time := supervisor.prepared.setup.max_time:
        lines += [f"  time limit:   {format_duration(max_time)} from the first step"]
    if settings.start_step and supervisor.prepared.fresh:
        origin = display_path(init) if (init := supervisor.prepared.config.init) else "a checkpoint"
        lines += [f"  starts at:    step {settings.start_step} of {settings.steps}, from {origin}"]
    if (config := supervisor.prepared.config).dashboard:
        lines += [f"  dashboard:    {dashboard.start(config.dashboard_port, supervisor.redis)}"]
    lines += [f"  {f'{label}:' if label else '':<14}{text}" for label, text in access.description]
    lines += _how_to_join(supervisor, is_terminal=console.file.isatty())  # FORCE_COLOR would fool console.is_terminal
    if supervisor.prepared.config.redis is None:
        lines += [f"  inspect:      redis-cli -p {port_of(supervisor.redis)} HGETALL {RedisKeys(settings.run).run}"]
    if folder.name.startswith("runs/"):
        lines += [f"  status:       diloco status {shlex.quote(folder.path.name)}"]
    are_steps_unknown = settings.epochs and supervisor.prepared.setup.open_length
    advice = [] if are_steps_unknown else settings.advice()
    notes = (*supervisor.notes, *advice, *redis_advice(supervisor.redis), *_unfinished_run_advice(supervisor.prepared))
    lines += [f"  note:         {message}" for message in notes]
    for line in lines:
        console.print(line, soft_wrap=True)
    log.info("run_started", run=settings.run, broker=supervisor.broker, pids=supervisor.processes.running())


def _unfinished_run_advice(prepared: Prepared) -> list[str]:
    """Return a note if the last run is unfinished, because the user may have repeated its command to continue it."""
    others = [folder for folder in all_runs() if folder.path != prepared.folder.path]
    starts_over = prepared.fresh and not prepared.setup.settings.start_step
    with suppress(SettingError):  # another run's damaged summary must not stop this one
        if starts_over and others and others[-1].summary().get("state") == "stopped":
            return [f"this is a new run; to continue the last one: diloco up --resume {shlex.quote(others[-1].name)}"]
    return []


def _how_to_join(supervisor: Supervisor, *, is_terminal: bool) -> list[str]:
    """Return the lines that explain how to add a learner.

    The invitation is shown only on a terminal, because redirected output ends up in logs.
    """
    config = supervisor.prepared.config
    task = supervisor.prepared.setup.task
    lines = []
    folder = shlex.quote(display_path(supervisor.folder.path))
    if config.host is None:
        words = ["learner", "--broker", supervisor.broker]
    elif is_terminal:
        words = ["join", invitation_for(supervisor.folder).text()]
        lines += [f"  invitation:   keep it secret; to show it again: diloco invite {folder}"]
    else:
        words = ["join", "INVITATION"]
        lines += [f"  invitation:   it is secret, and this is not a terminal; to show it: diloco invite {folder}"]
    command = supervisor.prepared.command
    script = ["python", "YOUR_SCRIPT.py"] if command is None else command.abbreviated()
    if task is None:
        words += [*config.script_flags(), "--", *script]
    elif config.data is not None:
        words += ["--data", str(config.data) if config.host is None else "FILE"]  # paths differ between machines
    if task is None and config.host is not None and not config.learners:
        lines += ["  note:         one learner must add --share-model, which uploads its initial weights to this run"]
    if task is None and not config.learners:
        lines += ["  note:         learners bring their own script; for the built-in one, add --task text"]
        lines += [f"  end early:    diloco stop {folder} (a learner that stops early only leaves the run)"]
    return [f"  join:         {shlex.join(['diloco', *words])}", *lines]


def _supervise(
    supervisor: Supervisor, dashboard: Dashboard, access: RemoteAccess, stop_request: StopRequest, display: Display
) -> None:
    """Restart processes and show progress until the run finishes or a stop is requested."""
    source = RunSource(supervisor.prepared.setup.settings.run, supervisor.redis, supervisor.folder, is_url_given=True)
    now = RunStatus(metrics=RunMetrics(run=source.run, state="starting"))
    shown_at = 0.0
    sync_choice = ""
    # Its traffic matters only on the links to other machines.
    shows_interval = supervisor.prepared.is_verbose or supervisor.prepared.config.host is not None
    failures = Repeats(60.0)
    reported: dict[str, Any] = {}
    while not (supervisor.is_done or stop_request.requested):
        messages = supervisor.check_processes(merged=bool(now.metrics.merges))
        for message in (*messages, *dashboard.check(), *access.check()):
            display.note(message)
        if supervisor.is_done or time.monotonic() - shown_at >= _DISPLAY_SECONDS:
            shown_at = time.monotonic()
            try:
                now = read_summary(supervisor.folder) if supervisor.finished else source.read()
                # The final values come from the summary, as in the results. Those in Redis change as learners leave.
                if supervisor.finished or now.metrics.state != "finished":
                    display.update(now)
                summary = supervisor.folder.summary()
                if summary.get("state") == "finished" and summary != reported and not supervisor.is_done:
                    reported = summary  # a script may never exit, so the report does not wait for that
                    with suppress(SettingError):  # the last attempt, after the scripts, prints its error
                        write_report(RunSource.of_summary(supervisor.folder))
            except Exception:  # a bug in the display must not end the run
                if failures.due(shown_at):
                    log.exception("display_failed")
                    display.note("the progress display has failed (see logs/up.jsonl), but the run continues")
            if shows_interval and now.sync_choice not in ("", sync_choice):
                display.note(sync_choice := now.sync_choice)
        time.sleep(_POLL_SECONDS)


def _remove_if_never_started(supervisor: Supervisor) -> bool:
    """Remove the folder of a new run that never started, so that the command can be retried. Return True if removed."""
    never_started = supervisor.prepared.fresh and not supervisor.has_begun
    if never_started:
        supervisor.processes.kill()
        _remove_run(supervisor.prepared)
    return never_started


def _remove_run(prepared: Prepared) -> None:
    if storage := prepared.setup.storage:
        release(storage)
    shutil.rmtree(prepared.folder.path, ignore_errors=True)


def _show(supervisor: Supervisor, stop_request: StopRequest, console: PlainConsole) -> None:
    """Print the results of a finished run, or how to continue a stopped one."""
    folder = supervisor.folder
    config = supervisor.prepared.config
    final = read_summary(folder)  # first, because the folder may be removed
    if supervisor.finished and not stop_request.requested:
        if config.evaluator:
            evaluate_final_model(folder, config.data, config.eval_device or config.device)
        show_results(folder, console, config.data, is_verbose=supervisor.prepared.is_verbose)
        for output in recorded_outputs(outcomes_folder(folder, FIRST_LEARNER)):
            console.print(f"the Trainer's output is in {display_path(output)}", soft_wrap=True)
        final = read_summary(folder)
    elif supervisor.finished:
        save_report(folder, console)
        console.print(f"finished; show its results with: diloco report {shlex.quote(folder.name)}", soft_wrap=True)
    elif config.host is None and _remove_if_never_started(supervisor):  # a key may have been handed out already
        console.print("stopped before training began; the run's folder was removed")
    else:
        save_report(folder, console)
        show_warnings(final, console)
        show_verdict(RunSource.of_summary(folder), console)
        if names := ", ".join(supervisor.killed_learners):
            warning = f"warning: {names} did not exit in time after SIGTERM, so their latest steps may not be merged"
            console.print(warning, style="yellow", soft_wrap=True)
        console.print(f"stopped at step {final.metrics.step or 0}; {_how_to_continue(supervisor)}", soft_wrap=True)
    if supervisor.finished and supervisor.is_script_unfinished:
        warning = "warning: the script failed or was interrupted, and may not have saved its own results"
        console.print(warning, style="yellow", soft_wrap=True)
    if config.as_json:
        _deliver(json_line(final.results()), folder.name)


def _how_to_continue(supervisor: Supervisor) -> str:
    return f"continue with: diloco up --resume {shlex.quote(supervisor.folder.name)}"


def _deliver(line: str, name: str) -> None:
    """Print the JSON line of `diloco up --json`. Raises DilocoError on failure; the run is already saved."""
    try:
        deliver(line + "\n")
    except OSError as error:
        raise DilocoError(
            f"cannot write the results of {name} to standard output: {error.strerror}; the run is saved, and "
            f"`diloco status {shlex.quote(name)} --json` prints them again"
        ) from error
