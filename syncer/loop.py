"""The syncer's I/O loop: sockets, clocks, storage and merge threads. Read this file first, then protocol/core.py.

The core makes all decisions. The loop (`Syncer._serve`) feeds it messages and the time, and executes its actions.
Startup and recovery (`_build_core`) and the final save (`_save_end`) are at the end of the class.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import NamedTuple, cast

import torch
from typing_extensions import assert_never

from ..common.config import DEFAULT_KEEP_GB, RunSettings, SyncerConfig
from ..common.errors import (
    LOST_STORAGE_ADVICE,
    DilocoError,
    MergeFailed,
    SaveFailed,
    SettingError,
    Superseded,
)
from ..common.files import LineTail
from ..common.log import Repeats, Silence
from ..common.net.messages import Delta, Hello, Message, Plane, Seed
from ..common.process import outcome
from ..common.process.limits import usable_cores
from ..common.registry.client import redis_advice
from ..common.run.evaluation import from_evaluator
from ..common.run.folder import RunFolder, parse_evaluations
from ..common.run.metrics import LoggedValue
from ..common.tensors.kernels import load_kernels
from .final_results import ResultWriter, describe_finished_run, summarize, warn_outliers
from .keep_alive import KeepAlive, Wait
from .model import spill
from .model.global_model import GlobalModel, MergeResult
from .outdated_storage import StoredRun
from .protocol import actions
from .protocol.bookkeeping import Bookkeeping
from .protocol.core import SyncerCore
from .protocol.fragment_store import FragmentStore
from .protocol.leader import Leader
from .protocol.seeding import Seeding
from .protocol.weighting import Weighting
from .protocol.write_ahead import Records, WriteAhead
from .rounds.recording import open_tape
from .rounds.rounds import Rounds
from .rounds.types import ClosedRound
from .startup import Startup
from .status.telemetry import Telemetry
from .status.tracker import describe_storage_outage
from .storage.backend import PATIENCE_SECONDS, open_storage, patiently, reported
from .storage.checkpoint import Checkpoints, Restored
from .storage.lease import Lease, process_name
from .storage.log import Log
from .storage.log_reader import LogReader
from .storage.log_writer import MAX_RETRY_SECONDS, LogWriter
from .storage.model_file import read_model
from .storage.run_setup import read_setup, write_setup
from .storage.stall import Deadline, Watchdog
from .storage.writer import CheckpointWriter
from .transport import Transport

SLOW_SAVE_SECONDS = 30.0
"""Interval between warnings that the final log entry or checkpoint is still being written."""
SAVED_SECONDS = 0.05
"""Polling interval while the end of the run is waiting for a write."""
REPLAY_KERNELS_FROM = 10**8
"""Model size, in parameters, from which recovery waits for the compiled kernels to speed up the replay."""
HELLO_SECONDS = 0.05
"""Time per loop iteration for joins. Further Hellos are dropped, and their senders repeat them. So a crowd of joiners
cannot delay heartbeats and deltas, and leaves no backlog."""
PAUSE_SECONDS = 2.0
"""A loop iteration longer than this counts as a pause (suspended, swapped out, or a very long merge)."""


class Syncer:
    """One syncer process, from startup to the final save."""

    def __init__(
        self,
        config: SyncerConfig,
        transport: Transport,
        telemetry: Telemetry,
        *,
        results_are_saved: bool = False,
    ) -> None:
        """With `results_are_saved`, a finished run is served until `stop` is called, since nothing awaits the exit."""
        self._results_are_saved = results_are_saved
        torch.set_num_threads(1)
        self.config = config
        self.transport = transport
        self.telemetry = telemetry.guard.wrap(telemetry)
        keep_gb = DEFAULT_KEEP_GB if config.keep_gb is None else config.keep_gb
        self.checkpoints = Checkpoints(
            open_storage(config.storage_location), keep_gb * 1e9, keeps_periodic=config.keep_gb is not None
        )
        self.writer = CheckpointWriter(self.checkpoints)
        self._results = ResultWriter(config, self.checkpoints)
        self._summarized: object = None
        """(learners that have not left, logged metrics) as of the last summary.json. A change triggers a rewrite."""
        self.workers = MergeWorkers(config.threads, transport.wake)
        spill.configure(config.directory, config.memory_gb, lambda: self._stop_requested or self.workers.is_closed)
        self.clock = SteadyClock()
        self.leader: Leader | None = None
        """This syncer's term, status and pending actions; None until it has taken over the run."""
        self.core: SyncerCore | None = None
        """The protocol logic that merges deltas and answers learners; None until the run has a model."""
        self._keep_alive = KeepAlive(config.settings, transport, telemetry.log)
        self.startup = Startup(config, self.checkpoints, transport, self.telemetry, lambda: self._stop_requested)
        self.rerun_error: SettingError | None = None
        """Set if `run` has returned at once, because an earlier hub has finished the run."""
        self._lease: Lease
        self._final_save: Wait | None = None
        self._stop_requested = self._dismisses_learners = False
        self._log_writer: LogWriter
        self._log_reader: LogReader
        self._error: DilocoError | None = None
        self._evaluations = LineTail(RunFolder(config.directory.parent).evaluations_file)
        self._evaluator_loss: LoggedValue | None = None

    def run(self) -> None:
        """Serve the run until it finishes or a stop is requested.

        Raises:
            SaveFailed: The final state could not be saved.
            Diverged: Merges kept producing non-finite values. The last good state was saved.
            Superseded: Another syncer took over.
        """
        if not self.startup.take_over():
            self._close_writer()
            return
        log = self.checkpoints.log
        is_complete = False
        self._lease = Lease(log, self.config.directory, self.config.lease_seconds, self.telemetry.warn)
        try:
            self._lead(log)
            is_complete = self.finished
        finally:
            self._lease.release(finished=is_complete, steps=self.core.steps if self.core else 0)

    def _lead(self, log: Log) -> None:
        core = self.core = self._build_core(log)
        if core is not None and self.rerun_error is not None:
            self._announce_exit(core)
            core.update_status(self.clock.now(), time.monotonic(), has_exited=True)
            self._publish_status(core.leader)
            self._close_writer()
        elif core is not None:
            self._serve(core, log)
        if self._error is not None:
            raise self._error

    def _serve(self, core: SyncerCore, log: Log) -> None:
        """Run the loop until the core ends it, and then save the run."""
        self.transport.on_malformed = lambda topic, error: core.undecodable(topic, error, self.clock.now())
        self._log_reader = LogReader(log, self.transport.wake)
        with closing(LogWriter(log, self.transport.wake)) as self._log_writer, closing(self._results):
            with closing(self.workers):
                while not core.leader.ended:
                    self._turn(core)
            if not isinstance(self._error, Superseded):
                self._save_end(core)

    def _turn(self, core: SyncerCore) -> None:
        """Run one iteration of the loop: pass finished work, messages and the time to the core, and act for it."""
        now, real = self._wait(core.leader, self._idle_seconds(core))
        if self._stop_requested:
            (core.dismiss if self._dismisses_learners else core.stop)(real)
        self._take_merged(core)
        self._take_logged(core)
        for entry, updates in self._log_reader.finished():
            core.store.retransmissions.loaded(entry, updates)
        for message in self._messages():
            core.receive(message, now, real)
            is_upload = isinstance(message, Delta) and not message.is_marker
            if is_upload and self._stop_requested:
                outcome.record_progress()
            self._carry_out(core)
        self._take_written(core)
        core.health.bulk_blocked = self.transport.blocked
        core.tick(now, real)
        self._carry_out(core)

    def stop(self) -> None:
        """Request a stop: finish the open rounds and save the run. Only sets a flag, so it is signal-safe."""
        self._stop_requested = True

    def dismiss(self) -> None:
        """Like `stop`, but first tell the learners to upload their work and exit, because no syncer will follow."""
        self._dismisses_learners = self._stop_requested = True

    @property
    def finished(self) -> bool:
        """Whether all global steps are done. A stopped run is not finished and can be resumed."""
        return self.core is not None and self.core.is_finished

    # --- input -------------------------------------------------------------------------------------------------------
    def _wait(self, leader: Leader, seconds: float) -> tuple[float, float]:
        """Wait up to `seconds` for messages, check the lease and the broker, and return the time as (now, real).

        `now` excludes pauses of this process and broker outages. `real` is `time.monotonic()`.
        """
        self.transport.wait(seconds)
        self._lease.turn(connected=self.transport.is_connected)
        self.clock.turn(connected=self.transport.is_connected)
        kind, problem = self.transport.problem
        if kind not in ("", "broker_absent") and problem != leader.health.broker_problem:
            self.telemetry.warn(kind, message=problem)
        leader.health.broker_problem = problem
        return self.clock.now(), time.monotonic()

    def _messages(self) -> Iterator[Message]:
        """Yield the received messages, but drop Hellos once the caller has spent HELLO_SECONDS on them."""
        hello_seconds = 0.0
        for message in self.transport.receive():
            began = time.monotonic()
            if isinstance(message, Hello) and hello_seconds >= HELLO_SECONDS:
                continue
            yield message
            if isinstance(message, Hello):
                hello_seconds += time.monotonic() - began
        if self.transport.reconnect_if_silent():
            self.telemetry.log.info("reconnecting", broker=self.config.broker)

    def _idle_seconds(self, core: SyncerCore) -> float:
        core.health.bulk_blocked = self.transport.blocked
        idle = core.idle_seconds(self.clock.now(), time.monotonic())
        return min(idle, SAVED_SECONDS) if core.awaits_save else idle

    def _take_written(self, core: SyncerCore) -> None:
        """Report the checkpoint writer's events, and finish the run once the final save has been attempted."""
        core.actions.extend(self.writer.events())
        if not core.awaits_save:
            return
        if self._final_save is None:
            self._final_save = Wait("writing the final checkpoint", self.writer.watchdog.has_stalled)
        has_stalled = self._final_save.log_if_due(self.telemetry.log)
        if self.writer.settled or has_stalled:  # the log holds the final model, so the learners can have it
            with self._busy("hashing the final model", core.store.payload_bytes["model_bytes"]):
                core.finish(time.monotonic())
            core.end_of_run.restart_wait(time.monotonic())

    # --- actions -----------------------------------------------------------------------------------------------------
    def _carry_out(self, core: SyncerCore) -> None:
        """Execute the core's pending actions, including any that their results trigger."""
        while core.actions:
            match core.actions.popleft():
                case actions.StartMerge(closed, weighting):
                    self.workers.start(core.store, closed, weighting)
                case actions.AppendLog():
                    self._log_writer.submit(core.log_entry())
                case actions.ReadLog(entry):
                    self._log_reader.start(entry)
                case actions.StoreLength(settings):
                    self._store_length(settings)
                case actions.Save(snapshot, bookkeeping, t):
                    self.writer.submit(snapshot, bookkeeping, t=t)
                case actions.RecordEvaluation() as action:
                    self.writer.record_evaluation(action)
                case actions.PublishStatus() as action:
                    self._output(core.leader, action)
                    # If another syncer has taken over, the lease raises Superseded in a later turn.
                    with self.telemetry.guard.optional("metrics"), suppress(Superseded):
                        self._take_evaluations(core)
                        self._update_results(core)
                case action:
                    self._output(core.leader, action)

    def _output(self, leader: Leader, action: actions.Output) -> None:
        """Send a message, write telemetry, or record the error to exit with. These actions need no model."""
        match action:
            case actions.Send(message, plane):
                self.transport.send(message, plane)
            case actions.End(error):
                self._error = error
            case actions.Event() | actions.Rejected() | actions.RecordMetrics() | actions.PublishStatus():
                with self.telemetry.guard.optional("metrics"):
                    self._report(leader, action)
            case unknown:
                assert_never(unknown)

    def _report(self, leader: Leader, action: actions.Report) -> None:
        """Write an event, a rejection, logged metrics or the status to the telemetry."""
        telemetry = self.telemetry
        match action:
            case actions.Event(kind, fields, is_warning):
                (telemetry.warn if is_warning else telemetry.event)(kind, **fields)
            case actions.Rejected(learner, reason, fields):
                telemetry.reject(learner, reason, **fields)
            case actions.RecordMetrics(learner, values):
                telemetry.record_logged(self.config.directory.parent, learner, values)
            case actions.PublishStatus(forgotten):
                for name in forgotten:
                    telemetry.registry.forget_learner(name)
                self._publish_status(leader)
            case unknown:
                assert_never(unknown)

    def _update_results(self, core: SyncerCore) -> None:
        """Write a finished run's results without waiting for its learners, whose scripts may hang."""
        are_saved = self._results_are_saved and core.end_of_run.serves_until_stopped
        if not self.finished or are_saved:
            return
        if self._results.is_busy:
            return
        if error := self._results.take_error():  # it is retried at the next change, and before the exit
            self.telemetry.warn("export_failed", error=error)
        current = core.end_of_run.awaited, core.status.logged_values()
        if current != self._summarized:
            self._summarized = current
            summary = summarize(core, self.transport, self.telemetry)
            self._results.start(core.store.model, summary)

    def _publish_status(self, leader: Leader) -> None:
        """Publish the latest status, adding this process's name and the outcome of the last checkpoint."""
        if (status := leader.status.latest) is None:
            return
        with self.telemetry.guard.optional("status"):
            saved_at = self.writer.saved_at and round(self.writer.saved_at, 3)
            run = replace(status.run, leader=process_name(), saved_at=saved_at, save_error=self.writer.last_error)
            validation_loss = self._evaluator_loss or leader.status.logged.evaluation_loss()
            self.telemetry.publish_status(replace(status, run=run), self.config.directory.parent, validation_loss)

    def _take_evaluations(self, core: SyncerCore) -> None:
        """Pass the best and the newest of the evaluator's unread results to the core. A restart rereads them all."""
        if new := from_evaluator(parse_evaluations(self._evaluations.read())):
            self._evaluator_loss = LoggedValue(step=new[-1].step, value=new[-1].loss)
            for evaluation in dict.fromkeys([min(new, key=lambda each: each.loss), new[-1]]):
                core.evaluated(evaluation)

    def _store_length(self, settings: RunSettings) -> None:
        folder = RunFolder(self.config.directory.parent)
        setup = folder.setup().with_length(settings)

        def write() -> None:
            self.checkpoints.log.check()
            stored = read_setup(self.checkpoints.storage) or setup  # a spare may have changed --max-time
            write_setup(self.checkpoints.storage, stored.with_length(settings))

        with reported(self.checkpoints.storage):
            patiently(write)
        folder.write_setup(setup)

    def _take_merged(self, core: SyncerCore) -> None:
        """Pass the merges that worker threads have finished to the core, and execute the resulting actions."""
        results = self.workers.finished()
        core.health.spill_problem = spill.problem()
        core.health.spill_aborted = self.workers.has_aborted
        for closed, result, seconds in results:
            core.merged(closed, result, self.clock.now(), seconds)
            self._carry_out(core)

    def _take_logged(self, core: SyncerCore, wait_seconds: float = 0.0) -> None:
        """Publish the merges that have become durable. Raises Superseded if another syncer has taken over the log."""
        number = self._log_writer.result(wait_seconds)
        problem = self._log_writer.error
        if problem and not core.health.storage_problem:
            with self.telemetry.guard.optional("advice"):
                self.telemetry.warn("log_failed", message=describe_storage_outage(problem))
        elif core.health.storage_problem and not problem:
            self.telemetry.event("log_recovered", seconds=round(self.clock.now() - core.wal.began_at, 1))
        core.health.storage_problem = problem
        if number is not None:
            if self._stop_requested:
                outcome.record_progress()
            merges = core.logged(number, self.clock.now())
            self._carry_out(core)
            for merge in merges:
                self.telemetry.report_merge(core.store.model, merge.closed, merge.result, merge.update.t, merge.seconds)

    # --- the start ---------------------------------------------------------------------------------------------------
    def _build_core(self, log: Log) -> SyncerCore | None:
        """Recover the stored model, or obtain version 0. Returns None if the syncer must exit before it has either."""
        with self._busy("reading its checkpoint"):
            restored = self.startup.restore()
        self.config = self.startup.config
        leader = self.leader = Leader(
            self.config, log.term, secrets.randbits(53), time.monotonic(), guard=self.telemetry.guard
        )
        return self._seed(leader) if restored is None else self._recover(leader, restored, log)

    def _seed(self, leader: Leader) -> SyncerCore | None:
        """Obtain and store the initial model, and return a core for it, or None if the syncer must exit first.

        A new run has no model to build a core from, so this stage has a smaller loop of its own.
        """
        self.startup.refuse_outdated(StoredRun())
        seeding = Seeding(leader, read_model)
        self.transport.on_malformed = lambda topic, error: leader.undecodable(topic, error, self.clock.now())
        seeding.update_status(self.clock.now(), time.monotonic())
        self._announce_start(leader, resumed=False, step=0)
        while seeding.model is None and not leader.ended:
            self._seeding_turn(leader, seeding)
        if seeding.model is not None:
            return self._start_run(leader, seeding, seeding.model)
        self._close_writer()
        if self._error is None:
            self.telemetry.event("syncer_stopped", state="stopped", saved=True)
            seeding.update_status(self.clock.now(), time.monotonic())
            self._publish_status(leader)
        return None

    def _seeding_turn(self, leader: Leader, seeding: Seeding) -> None:
        now, real = self._wait(leader, seeding.idle_seconds(time.monotonic()))
        if self._stop_requested:
            seeding.stop(now, dismisses_learners=self._dismisses_learners)
        for message in self._messages():
            # A Hello may cause --init to be read, and the last chunk of an upload causes it to be verified.
            may_block = isinstance(message, Hello | Seed)
            with self._busy("loading the initial model", seeding.upload_bytes) if may_block else nullcontext():
                seeding.receive(message, now, real)
            if seeding.model is not None:
                return
            self._flush_output(leader)
        seeding.tick(now, real)
        self._flush_output(leader)

    def _flush_output(self, leader: Leader) -> None:
        """Execute the pending actions of the seeding stage."""
        while leader.actions:
            self._output(leader, cast("actions.Output", leader.actions.popleft()))

    @contextmanager
    def _busy(self, work: str, pending_bytes: int = 0) -> Iterator[None]:
        """Run work on the whole model in this thread, with a deadline of its own. See `Deadline.postpone`."""
        watchdog = Watchdog()
        with watchdog.operation(pending_bytes), self._blocked_by(work, watchdog):
            yield

    @contextmanager
    def _blocked_by(self, work: str, watchdog: Watchdog) -> Iterator[None]:
        """Keep the lease and the learners while a thread's work blocks the loop. See `KeepAlive.during`."""
        self._lease.busy(watchdog.has_stalled)
        with self._keep_alive.during(Wait(work, watchdog.has_stalled), self.checkpoints.log.term):
            yield
        self._lease.busy(Deadline().has_passed)  # the code up to the next turn may hang too

    def _start_run(self, leader: Leader, seeding: Seeding, model: GlobalModel) -> SyncerCore:
        """Make version 0 durable, and return a core that serves it."""
        config = self.config
        needs_copy = config.storage and config.task is not None  # for an evaluator that starts after the first merge
        copy_to = open_storage(config.directory) if needs_copy else None
        with self._busy("writing the initial model"):
            self.checkpoints.write_version_zero(model, copy_to)
        RunFolder(config.directory.parent).initial_model.unlink(missing_ok=True)
        leader.actions.event("seeded", source=seeding.source, fragments=model.plan.P, parameters=model.plan.parameters)
        self._flush_output(leader)
        core = self._new_core(leader, FragmentStore(model, leader.term), WriteAhead())
        core.admission.gate.take_over(seeding.gate)
        return core

    def _recover(self, leader: Leader, restored: Restored, log: Log) -> SyncerCore:
        """Replay the log onto a checkpoint, and return a core that continues from the result."""
        telemetry = self.telemetry
        settings = self.config.settings
        for warning in restored.warnings:
            telemetry.warn("checkpoint_damaged", message=warning)
        with self._busy("replaying its log", 4 * restored.state.plan.parameters):
            if restored.state.plan.parameters >= REPLAY_KERNELS_FROM and settings.codec_down == "int4":
                load_kernels(restored.state.plan.parameters)
            store = FragmentStore(restored.state, leader.term)
            wal = WriteAhead()
            resumed = wal.replay(store, restored.bookkeeping, self._read_log(log, wal))
            digests = [store.model.version_digest(p)[:16] for p in range(store.model.plan.P)]
        members = {member.who for member in resumed.rounds.members} if resumed else ()
        self.startup.refuse_outdated(StoredRun(store.model.versions, digests, members))
        self.clock.turn(connected=False)  # the recovery must not shorten the wait for the learners
        core = self._new_core(leader, store, wal, resumed)
        if resumed is not None:
            telemetry.keep_published_step(core.steps)
        core.update_status(self.clock.now(), time.monotonic())
        self._announce_start(leader, resumed=True, step=core.rounds.clock.t)
        if core.is_finished:
            self._handle_finished_run(core)
        return core

    def _handle_finished_run(self, core: SyncerCore) -> None:
        """Decide who gets the final model of a run that had finished before this syncer took over."""
        config = self.config
        message = describe_finished_run(config, core)
        self.telemetry.event("already_finished", message=message)
        if self._results_are_saved or config.serve_finished:  # this hub has seen the run end, or the user insists
            core.end_of_run.serves_until_stopped = self._results_are_saved
            if self.startup.follows_clean_finish:
                # This syncer was started only to serve a script, which may prepare its data before it joins.
                core.end_of_run.first_peer_seconds = config.drain_most_seconds
        elif self.startup.follows_clean_finish and not config.keep_serving:
            self.rerun_error = SettingError(message)
        else:
            # After a crash, the results may be unsaved, and the run's own learners may still wait for the model.
            core.admission.rerun_refusal = message
            core.end_of_run.serves_until_stopped = config.keep_serving

    def _announce_start(self, leader: Leader, *, resumed: bool, step: int) -> None:
        config = self.config
        telemetry = self.telemetry
        telemetry.event("syncer_started", term=leader.term, resumed=resumed, step=step)
        for message in (*config.settings.advice(), *(redis_advice(config.redis) if config.redis is not None else ())):
            telemetry.warn("advice", message=message)
        self._publish_status(leader)
        # The term comes last, so that Redis switches from the predecessor's state to this one's in one transaction.
        telemetry.registry.write_term(leader.term)

    def _read_log(self, log: Log, wal: WriteAhead) -> Iterator[tuple[int, Records]]:
        """Yield the entries that `wal` has not replayed yet, waiting for the storage if necessary."""
        warnings = Repeats(SLOW_SAVE_SECONDS)
        while True:
            try:
                yield from ((entry.number, entry.records) for entry in log.read(wal.position))
            except OSError as error:
                problem = f"cannot read the log in {log.storage} ({error})"
                if self._stop_requested:
                    raise DilocoError(f"{problem}; restart the syncer once the storage is back") from error
                if warnings.due(time.monotonic()):
                    self.telemetry.warn("log_failed", message=f"{problem}; retrying")
                time.sleep(MAX_RETRY_SECONDS)
            else:
                return

    def _new_core(
        self, leader: Leader, store: FragmentStore, wal: WriteAhead, resumed: Bookkeeping | None = None
    ) -> SyncerCore:
        """Return a core for version 0, or for a recovered model and its `resumed` bookkeeping."""
        model = store.model
        plan = store.model.plan
        task = self.config.task
        term = leader.term
        if "int4" in (model.settings.codec_up, model.settings.codec_down):
            # Compiling takes seconds and learners are waiting for heartbeats, so use a thread. Merges use torch
            # meanwhile.
            threading.Thread(target=load_kernels, args=(plan.parameters,), daemon=True).start()
        sizes = [fragment.parameters for fragment in plan.fragments]
        tape = open_tape(
            self.config.tape,
            model.settings,
            sizes,
            term=term,
            plan_digest=plan.digest,
            task=task.to_map() if task else None,
            data_hash=self.config.data_hash,
        )
        rounds = Rounds(model.settings, sizes, term, tape)
        if self.startup.initial_streams is not None:
            rounds.continue_streams(self.startup.initial_streams)
        now = self.clock.now()
        real = time.monotonic()
        core = SyncerCore(leader, rounds, store, now, wal=wal, unix_offset=time.time() - real)
        if resumed is not None:
            with self._busy("resuming the run", store.payload_bytes["model_bytes"]):  # hashes a finished run's model
                core.resume(resumed, now, real)
            core.end_of_run.restart_wait(time.monotonic())
        self.telemetry.publish_fragments(model, rounds.clock.t)
        if message := self.checkpoints.describe_small_budget(model):
            self.telemetry.warn("no_older_checkpoints", message=message)
        return core

    # --- the end -----------------------------------------------------------------------------------------------------
    def _flush_log(self, core: SyncerCore) -> str:
        """Log and publish the remaining merges. Returns an error message, or '' on success.

        Like the final checkpoint, a write is abandoned only if it is failing. That is safe, because it has not been
        published. If it stalls, the lease expires.
        """
        model_bytes = core.store.payload_bytes["model_bytes"]
        deadline = Deadline(model_bytes)
        writing = Wait("writing its log", deadline.has_passed, Silence(SLOW_SAVE_SECONDS))
        self._lease.busy(deadline.has_passed)
        self._take_merged(core)
        self._carry_out(core)
        while core.wal.is_writing:
            position = core.wal.position
            self._take_logged(core, SAVED_SECONDS)
            if core.wal.position > position:
                deadline.postpone(model_bytes)
            seconds = self.clock.now() - core.wal.began_at
            patience = self.config.stop_seconds if self._stop_requested else PATIENCE_SECONDS
            if core.health.storage_problem and seconds >= patience:
                return core.health.storage_problem
            self._keep_alive.announce_if_due(writing, core.leader.term)
        return ""

    def _close_writer(self) -> bool:
        """Wait for the final checkpoint and return whether it is durable.

        There is no deadline here. If the write stalls, the lease expires, and a launcher kills this process.
        """
        began = time.monotonic()
        while not self.writer.close(SLOW_SAVE_SECONDS) and self.writer.running:
            self.telemetry.warn("checkpoint_slow", seconds=round(time.monotonic() - began))
        return self.writer.healthy

    def _announce_exit(self, core: SyncerCore) -> None:
        """Send this syncer's last heartbeat. The broker replays it to newcomers, who must not wait for this run."""
        self.transport.send(replace(core.heartbeat(self.clock.now()), state="stopping"), Plane.CONTROL)

    def _save_end(self, core: SyncerCore) -> None:
        """Write the final checkpoint, the model and the summary. Raises SaveFailed if any of them fails."""
        telemetry = self.telemetry
        model_bytes = core.store.payload_bytes["model_bytes"]
        outage = self._flush_log(core)
        if not self.finished:  # announce that no round is open, so that leaving learners stop waiting for receipts
            self.transport.send(core.heartbeat(self.clock.now()), Plane.CONTROL)
        if not outage:
            self._take_evaluations(core)
            # Before closing the ledger, or a learner that returns later would be counted twice.
            core.save_before_exit(self.clock.now())
            outage = self._flush_log(core)
        if self.finished:
            core.rounds.close_accounts()
        core.rounds.close_tape()
        self._carry_out(core)
        with self._blocked_by("writing its last checkpoint", self.writer.watchdog):
            saved = not outage and self._close_writer()
        self._take_written(core)
        self._carry_out(core)
        with self._busy("hashing the model", model_bytes):
            summary = summarize(core, self.transport, telemetry)
        with self._blocked_by("exporting the model", self._results.watchdog):
            self._results.start(core.store.model, summary, has_storage=not outage)
            error = self._results.take_error()
        if error:
            telemetry.warn("export_failed", error=error)
            saved = False
        self._announce_exit(core)
        warn_outliers(core, telemetry)
        cause = {"error": str(self._error)} if self._error else {}
        telemetry.event("syncer_stopped", state="finished" if self.finished else "stopped", saved=saved, **cause)
        core.update_status(self.clock.now(), time.monotonic(), has_exited=True)
        self._publish_status(core.leader)
        if outage:
            raise SaveFailed(
                f"the syncer stopped while its log could not be written ({outage}); every published update was stored "
                f"before that, so restart it once the storage works to continue from step {core.wal.durable.t}; "
                f"if the storage is lost, {LOST_STORAGE_ADVICE}"
            )
        if not saved:
            failure = self.writer.last_error or "see the log"
            raise SaveFailed(f"cannot save the run's final state to {self.config.storage_location}: {failure}")


class SteadyClock:
    """A monotonic clock that excludes the time during which this process was paused or had no broker."""

    def __init__(self) -> None:
        self._turned_at = time.monotonic()
        self._forgiven = 0.0
        self._last = 0.0

    def now(self) -> float:
        """Return the seconds since an arbitrary origin. Never decreases."""
        self._last = max(self._last, time.monotonic() - self._forgiven)
        return self._last

    def turn(self, *, connected: bool) -> None:
        """Advance the clock. Call once per loop iteration."""
        real = time.monotonic()
        took = real - self._turned_at
        self._turned_at = real
        self._forgiven += took if not connected else took - PAUSE_SECONDS / 2 if took > PAUSE_SECONDS else 0.0
        # Time that `now` has already reported cannot be taken back: the clock would stall for that long.
        self._forgiven = min(self._forgiven, real - self._last)


class WorkerResult(NamedTuple):
    closed: ClosedRound
    result: MergeResult | MergeFailed
    seconds: float


class MergeWorkers:
    """A thread pool that computes merges. Results do not depend on the number of threads."""

    def __init__(self, threads: int, wake: Callable[[], object]) -> None:
        """Create up to `threads` threads (0 = one per core). `wake` is called from a worker after each merge."""
        self._wake = wake
        self.is_closed = self.has_aborted = False
        self._threads = ThreadPoolExecutor(threads or usable_cores(), "merges")
        self._in_flight: list[Future[WorkerResult | None]] = []

    def start(self, store: FragmentStore, closed: ClosedRound, weighting: Weighting) -> None:
        future = self._threads.submit(_compute, store, closed, weighting, self._threads)
        self._in_flight.append(future)
        future.add_done_callback(lambda _: self._wake())

    def finished(self) -> list[WorkerResult]:
        """Return the merges completed since the last call. Re-raises any exception other than MergeFailed."""
        done = [future for future in self._in_flight if future.done()]
        self._in_flight = [future for future in self._in_flight if future not in done]
        results = [future.result() for future in done if not future.cancelled()]
        self.has_aborted |= None in results
        return [result for result in results if result]

    def close(self) -> None:
        """Wait for the merges in flight, and cancel those that have not started."""
        self.is_closed = True
        wait([future for future in self._in_flight if not future.cancel()])  # running merges still submit tasks
        self._threads.shutdown()


def _compute(store: FragmentStore, closed: ClosedRound, weighting: Weighting, pool: Executor) -> WorkerResult | None:
    began = time.perf_counter()
    try:
        result: MergeResult | MergeFailed = store.merge(closed, weighting, pool)
    except spill.SpillAborted:
        return None
    except MergeFailed as failed:
        result = failed.with_traceback(None)  # the traceback would keep the deltas alive
    return WorkerResult(closed, result, time.perf_counter() - began)
