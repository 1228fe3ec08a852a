"""Supervisor of one run's processes on this machine: Redis, broker, syncer, evaluator and learners.

programs.py defines the command of each process, and restarts.py the restart policy. This module does the I/O.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import replace

from ..common.config import FIRST_LEARNER
from ..common.errors import PERMANENT_EXIT_CODES, DilocoError, SaveFailed, SettingError
from ..common.files import write_text
from ..common.log import Silence, get_logger
from ..common.process import outcome
from ..common.process.signals import DISMISS_SIGNAL, STOP_EXIT_CODES
from ..common.redaction import redact_url
from . import programs
from .child_processes import Child, ChildProcesses, Tail, last_line
from .embedded_redis import EmbeddedRedis
from .hub import REMOTE, key_file, public_address
from .preflight import Prepared
from .repeated_errors import RepeatedErrors
from .restarts import Exit, ExitAction, Role, RunStage
from .run_events import RunEvents
from .run_storage import may_have_begun
from .wrappers import suspend_wrappers

log = get_logger("up")

JOIN_NOTICE_SECONDS = 60.0
"""Time after which the user is told that a script has not joined."""
# Time between the stop signal and SIGKILL for, respectively: the evaluator and learners with nothing to save; the
# broker and Redis.
_LEARNERS_STOP_SECONDS = 2.0
_REST_STOP_SECONDS = 1.0
_LEARNERS_FINISH_SECONDS = 20.0
_EVALUATOR_FINISH_SECONDS = 120.0
"""How long the built-in learners and the evaluator get to exit on their own after the syncer has finished."""
_NOT_JOINED = (
    "{name} has not joined after {seconds:.0f} s, which is normal while it loads or downloads. If it is training "
    "already, " + outcome.HOW_TO_JOIN
)
_ONLY_LOCAL = (
    "--wait-for {wait_for} exceeds --learners {learners}; start the others on this machine, or add --via, "
    "--advertise or --host to accept other machines"
)
_NO_WAIT = (
    "the {learners} learners on this machine already meet --wait-for {wait_for}, so training starts without other "
    "machines; to wait for them, lower --learners or raise --wait-for"
)
_STORAGE_LOST = (
    "the syncer cannot continue: {error}\nThe learners keep running until they have saved the global model, which "
    "takes their orphan timeout (ten minutes by default). If the storage is intact or can be restored, press Ctrl-C, "
    "fix the cause, and run `diloco up --resume {resume}`"
)
_EXITED_EARLY = (
    "the script exited before the end of the run, with its local weights; train until session.step() returns False, "
    "or call session.finish() after the last batch"
)


class Supervisor:
    """Starts, restarts and stops the processes of one run.

    Args:
        prepared: The run.
        show: Receives the lines that the user's scripts print. Output during shutdown only goes to the log files:
            torchrun responds to SIGTERM with a traceback, which would bury the real cause.
    """

    def __init__(self, prepared: Prepared, show: Callable[[list[str]], None]) -> None:
        self.prepared = prepared
        self.folder = prepared.folder
        self.processes = ChildProcesses()
        self.learners = programs.learner_names(prepared)
        self.broker = programs.broker_address(prepared)
        self.redis = prepared.config.redis or ""
        """URL of Redis; "" until the embedded one has started."""
        self.notes: list[str] = []
        """Messages to show the user at startup, such as which GPUs each learner has."""
        self.failure: DilocoError | None = None
        """The error of the last learner that failed and will not be restarted."""
        self.faults: int = self.folder.run_map().get("faults", 0)
        self.finished = False
        """Whether the run is finished and the syncer has exited."""
        self.killed_learners: tuple[str, ...] = ()
        """The learners that `stop` killed before they had uploaded their work."""
        self.is_script_unfinished = prepared.command is not None
        """Whether the main learner's script, which saves the user's results, has yet to exit successfully."""
        self._show = show
        self._repeated = RepeatedErrors()
        self._outputs: dict[str, Tail] = {}
        """A reader of each script's output file, by learner name."""
        self._join_notices: dict[str, Silence] = {}
        may_rename = prepared.command is not None and prepared.config.host is None
        self._events = RunEvents(self.folder, self.learners, may_rename=may_rename)
        self._published_pids: dict[str, int] | None = {}
        """Pids last written to run.json; None if the write failed."""
        self._has_merged = False
        self._is_storage_lost = False

    @property
    def has_begun(self) -> bool:
        """Whether the run has ever had an initial model (version 0), even if its storage was lost since."""
        return self._has_merged or may_have_begun(self.prepared.setup.storage or str(self.folder.path / "global"))

    @property
    def is_done(self) -> bool:
        """Whether the run has finished and all user scripts have exited. They may take long to evaluate or save."""
        return self.finished and not self._active_scripts()

    def _active_scripts(self) -> list[Child]:
        children = self.processes.children.values()
        return [child for child in children if child.role is Role.SCRIPT and not child.is_retired]

    # --- start -------------------------------------------------------------------------------------------------------
    def start(self) -> None:
        """Start all processes. The learners come first: they take the longest to load, and then wait for the rest."""
        prepared = self.prepared
        config = self.prepared.config
        if config.host is not None:
            for name in (REMOTE, "syncer", "evaluator", *self.learners):  # before the broker reads their grants
                key_file(self.folder, name)
            write_text(self.folder.address_file, public_address(config.host, config.broker_port) + "\n")
        self.start_learners()
        if config.redis is None:
            store = EmbeddedRedis(self.folder.path / "logs", config.redis_port)
            self.add(programs.Program("redis", Role.SERVICE, store.start))
            self.redis = store.url
        self.add(programs.broker(prepared))
        self.add(programs.syncer(prepared, self.redis))
        if config.evaluator:
            self.add(programs.evaluator(prepared))
        self.write_run_map()

    def start_learners(self) -> None:
        if self.prepared.command is not None:
            self.prepared.command.save(self.folder)
        learners = programs.learners(self.prepared)
        if shares := [f"{each.name} has {','.join(each.gpus)}" for each in learners if each.gpus]:
            self.notes.append("GPUs: " + "; ".join(shares))
        config = self.prepared.config
        needs_local_joiners = config.wait_for > config.learners and config.host is None
        if needs_local_joiners and not self.folder.has_merged():
            self.notes.append(_ONLY_LOCAL.format(wait_for=config.wait_for, learners=config.learners))
        if config.host is not None and 0 < config.wait_for <= config.learners:
            self.notes.append(_NO_WAIT.format(wait_for=config.wait_for, learners=config.learners))
        for learner in learners:
            self.add(learner)

    def add(self, program: programs.Program) -> None:
        """Start a process and supervise it."""
        if program.role is Role.SCRIPT:
            self._outputs[program.name] = Tail(self.folder.stderr(program.name))
        self.processes.add(program.name, program.launch, program.role)

    def write_run_map(self) -> None:
        """Write addresses and pids to run.json, for `diloco status` and for users.

        If the write fails, for example on a full disk, the run continues and the next check retries.
        """
        pids = self.processes.running()
        run_map = {
            "run": self.prepared.setup.settings.run,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "broker": self.broker,
            "redis": redact_url(self.redis),
            "learners_asked": self.learners,
            "faults": self.faults,
            "processes": pids,
            "script_unfinished": self.is_script_unfinished,
        }
        try:
            self.folder.write_run_map(run_map)
            self._published_pids = pids
        except OSError as error:
            if self._published_pids is not None:
                log.warning("run_map_not_written", error=str(error))
            self._published_pids = None

    # --- running -----------------------------------------------------------------------------------------------------
    def check_processes(self, *, merged: bool) -> list[str]:
        """Forward the scripts' output, detect exits and restart processes.

        Args:
            merged: Whether the run has merged anything yet.

        Returns:
            One message per event.

        Raises:
            DilocoError: The run cannot continue.
        """
        self._has_merged |= merged
        now = time.monotonic()
        was_finished = self.finished
        exits = self.processes.poll(now)
        messages = self._events.update()  # after the poll, so that it has all events that preceded these exits
        exited = {child.name for child, _ in exits}
        for name, output in self._outputs.items():
            if lines := output.lines(flush=name in exited):
                self._show_output(name, lines)
        messages += [self._handle_exit(child, self._with_exit_details(child, ended), now) for child, ended in exits]
        if exits or self.processes.running() != self._published_pids:
            self.write_run_map()
        self._check_enough_learners()
        messages += self._check_late_scripts(now)
        if self.finished and not was_finished and not self.is_done:
            names = ", ".join(child.name for child in self._active_scripts())
            messages.append(f"the run has finished; waiting for {names} to exit")
        return [message for message in messages if message]

    def _show_output(self, name: str, lines: list[str]) -> None:
        # A session records its error before it raises it, so the record precedes the traceback.
        outcomes = outcome.recorded(programs.outcomes_folder(self.folder, name))
        errors = [each.message for each in outcomes if each.is_error]
        if new_lines := [new for line in lines if (new := self._repeated.without_repetition(line, name))]:
            self._show([f"[{name}] {self._repeated.shorten(line, name, errors)}" for line in new_lines])

    def _with_exit_details(self, child: Child, ended: Exit) -> Exit:
        """Return `ended` with two details filled in: whether the process had joined, and the error that ended it."""
        ended = replace(ended, has_joined=child.name in self._events.joined)
        if child.role is not Role.SCRIPT:
            return replace(ended, error=ended.error or self._last_error(child.name)) if ended.is_failure else ended
        outcomes = outcome.recorded(programs.outcomes_folder(self.folder, child.name))
        if outcome.has_finished(outcomes):  # even if a full disk has kept that out of the syncer's log
            self._events.has_final_model = True
            ended = replace(ended, has_joined=True)
        # Python and torchrun exit with 1 after any exception. Only the session knows that it was, say, Diverged.
        has_failed = ended.is_failure or (ended.code == 0 and outcome.ends_with_error(outcomes))
        error = outcome.session_error(outcomes) if has_failed else None
        return replace(ended, code=error.exit_code, error=error.message) if error else ended

    def _handle_exit(self, child: Child, ended: Exit, now: float) -> str:
        """Act on an exit, and return a message for the user, if any."""
        if child.role is Role.SYNCER and ended.code in (SettingError.exit_code, SaveFailed.exit_code):
            # Its storage is gone, damaged, outdated or unreachable. Merges alone do not mean that a learner holds
            # them: with --redis, they may be those of an earlier `diloco up`.
            learners_have_progress = self._has_merged and not self._events.joined.isdisjoint(self.learners)
            self._is_storage_lost = learners_have_progress and not self._events.has_final_model
        name = child.name
        stage = self._stage(child)
        self._events.joined.discard(name)
        self._join_notices.pop(name, None)
        action = child.handle(ended, stage, now)
        self._log_exit(name, ended)
        match action:
            case ExitAction.RESTART:
                what = f"died ({ended})" if ended.is_failure else "was stopped"
                return f"{name} {what}; restarting in {child.history.delay_seconds:.1f} s"
            case ExitAction.DONE:
                if child.role is Role.SYNCER:
                    self.finished = True
                elif child.role is Role.LEARNER:  # it exits with 0 only once it has the final model
                    self._events.has_final_model = True
                elif name == FIRST_LEARNER:
                    self.is_script_unfinished = False
                is_early = child.role is Role.SCRIPT and stage is not RunStage.FINISHED
                return f"{name} exited before the end of the run" if is_early else ""
            case ExitAction.GIVE_UP if child.role is Role.SYNCER:
                return _STORAGE_LOST.format(error=ended.error or ended, resume=self.folder.name)
            case ExitAction.GIVE_UP:
                error = self._error(child, ended)
                if name in self.learners:
                    self.failure = error
                return self._repeated.shorten(f"{name} will not be restarted: {error}", name, [ended.error])
            case ExitAction.ABORT:
                self.write_run_map()
                error = self._error(child, ended)
                if child.role is Role.SCRIPT and error.exit_code == DilocoError.exit_code:
                    raise SettingError(str(error))  # the command itself is wrong
                if self._has_merged and error.exit_code == DilocoError.exit_code:
                    raise DilocoError(f"{error}; once fixed, continue with `diloco up --resume {self.folder.name}`")
                raise error

    def _stage(self, child: Child) -> RunStage:
        if self._is_storage_lost:
            return RunStage.STORAGE_LOST
        # Learners are done once the final model exists, but the syncer only once it has saved the results.
        is_finished = self._is_summary_final() if child.role is Role.SYNCER else self._events.has_final_model
        if is_finished:
            return RunStage.FINISHED
        return RunStage.TRAINING if self._has_merged else RunStage.STARTING

    def _is_summary_final(self) -> bool:
        return self.folder.summary().get("state") == "finished"

    def _log_exit(self, name: str, ended: Exit) -> None:
        if ended.is_failure:
            self.faults += 1
            log.warning("process_died", name=name, how=str(ended), ran_seconds=round(ended.ran_seconds, 1))
        else:
            log.info("process_ended", name=name)

    def _error(self, child: Child, ended: Exit) -> DilocoError:
        """Build the error for a process that is not restarted. Permanent and settings errors keep their exit code."""
        name = child.name
        keeps_code = ended.is_rejection or ended.code in PERMANENT_EXIT_CODES
        failed = f"{name} failed ({ended})"
        if child.role is Role.SCRIPT and ended.code == 0:
            message = f"{name} exited without joining; {outcome.HOW_TO_JOIN}"
        elif child.role is Role.SCRIPT:
            when = "" if ended.has_joined else " before it joined"
            message = f"{failed}{when}: {ended.error}" if ended.error else f"{failed}{when}; see its output above"
        elif keeps_code or child.history.failures <= 1:
            message = ended.error or failed
        else:
            message = (
                f"{name} failed {child.history.failures} times in a row at startup ({ended}); last line of output: "
                f"{ended.error or 'none'} (full output: {self.folder.stderr(name)})"
            )
        if not keeps_code:
            return DilocoError(message)
        error = SettingError(message)
        error.exit_code = ended.code
        return error

    def _last_error(self, name: str) -> str:
        return last_line(self.folder.stderr(name)).removeprefix("diloco: ")

    def _check_enough_learners(self) -> None:
        """Raise DilocoError if so many learners have exited for good that the run would wait forever."""
        retired = [
            name for name, child in self.processes.children.items() if name in self.learners and child.is_retired
        ]
        if not retired or self._events.has_final_model or self.finished:
            return
        if self._is_storage_lost:
            if len(retired) == len(self.learners):  # each has had the chance to save its copy
                raise self.failure or DilocoError("the syncer cannot continue, and all learners have exited")
            return
        remaining = len(self.learners) - len(retired) + len(self._events.external_learners)
        more_may_join = self.prepared.config.host is not None
        if remaining >= (1 if more_may_join else self.prepared.setup.settings.quorum):
            return
        cause = self.failure or DilocoError(_EXITED_EARLY)
        error = type(cause)(f"{cause}; too few learners are left, so continue with {self.folder.how_to_continue}")
        error.exit_code = cause.exit_code
        raise error

    def _check_late_scripts(self, now: float) -> list[str]:
        """Return warnings about scripts that are slow to join.

        If the run has finished meanwhile, restart the syncer so that they can still get the final model.
        """
        late = [child for child in self._active_scripts() if child.name not in self._events.joined]
        if late and self.finished and (syncer := self.processes.children["syncer"]).is_retired:
            syncer.restart_at = now  # to serve the final model
        notices = []
        for child in late:
            seconds = now - child.started_at
            silence = self._join_notices.setdefault(child.name, Silence(JOIN_NOTICE_SECONDS))
            if child.process is not None and silence.report_due(seconds):
                notices.append(_NOT_JOINED.format(name=child.name, seconds=seconds))
        return [] if self._events.is_syncer_busy else notices

    # --- end ---------------------------------------------------------------------------------------------------------
    def finish(self, is_interrupted: Callable[[], bool]) -> None:
        """After the syncer has finished, wait for learners and evaluator to exit, then stop the rest."""
        now = time.monotonic()
        for child in self.processes.children.values():
            child.restart_at = None
        self._events.update()
        late = [name for name in (*self.learners, "evaluator") if name not in self._events.joined]
        self.processes.stop(late, now + _LEARNERS_STOP_SECONDS)  # the syncer no longer responds to them
        self.processes.wait(self.learners, now + _LEARNERS_FINISH_SECONDS, is_interrupted)
        self.processes.wait(["evaluator"], now + _EVALUATOR_FINISH_SECONDS, is_interrupted)
        for child, ended in self.processes.poll(time.monotonic()):
            if child.name not in late:
                self._log_exit(child.name, ended)
        self.stop()

    def stop(self, *, dismiss_external: bool = False) -> None:
        """Stop the learners, which upload their work; then the syncer, which merges it and saves; then the rest.

        Args:
            dismiss_external: Whether learners that were started elsewhere leave too, instead of awaiting a resume.
        """
        self._events.update()
        saving = [name for name in self.learners if self.prepared.command is not None or name in self._events.joined]
        others = [name for name in (*self.learners, "evaluator") if name not in saving]
        for name, pid in self.processes.running(saving).items():
            suspend_wrappers(pid, outcome.recorded_pids(programs.outcomes_folder(self.folder, name)))
        limits = [outcome.stop_seconds(programs.outcomes_folder(self.folder, name)) for name in saving]
        killed = self.processes.stop(saving, time.monotonic() + max(limits, default=0.0))
        self.killed_learners = tuple(killed)
        killed += self.processes.stop(others, time.monotonic() + _LEARNERS_STOP_SECONDS)
        killed += self._stop_syncer(DISMISS_SIGNAL if dismiss_external else signal.SIGTERM)
        killed += self.processes.stop(["broker", "redis"], time.monotonic() + _REST_STOP_SECONDS)
        if killed:
            log.warning("processes_killed", names=killed)
        self.write_run_map()
        self.finished = self._is_summary_final()

    def _stop_syncer(self, number: int) -> list[str]:
        """Signal the syncer, and show its progress until it exits. Returns its name if it stalled and was killed."""
        outcomes = programs.outcomes_folder(self.folder, "syncer")
        deadline = time.monotonic() + outcome.SYNCER_STOP_SECONDS

        def has_stalled() -> bool:
            if (notes := self._events.update()) and self._events.is_syncer_busy:
                self._show(notes)
            return time.monotonic() >= deadline and not outcome.is_making_progress(outcomes)

        return self.processes.stop(["syncer"], 0.0, number, may_kill=has_stalled)

    def check_saved(self) -> None:
        """Raise SaveFailed if the stopped syncer did not exit successfully."""
        process = self.processes.children["syncer"].process
        code = None if process is None else process.poll()
        if process is None and self.has_begun and not self.finished:
            problem = "the syncer was down when the run was stopped, so the latest work is not saved"
        elif code in (None, 0, -signal.SIGTERM, -DISMISS_SIGNAL, *STOP_EXIT_CODES):
            return
        elif code == SaveFailed.exit_code:
            problem = self._last_error("syncer")
        else:
            problem = f"the syncer failed (exit code {code})"
        raise SaveFailed(f"{problem}; continue from the last checkpoint with `diloco up --resume {self.folder.name}`")
