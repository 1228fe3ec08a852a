"""The syncer's protocol state machine, from version 0 on. It uses no sockets, clocks, storage or threads.

Inputs are method calls that carry the time. Outputs accumulate in `actions`, which the caller executes in order. There
are two clocks: `now` pauses while no broker is connected, so that peers do not time out during a broker outage; `real`
never pauses, so that heartbeats, a stop and the end of the run are not delayed.

A merge takes effect only once it is in the write-ahead log (`merged`, then `logged`). Everything that reads the model
or the ledger, such as heartbeats, keyframes and checkpoints, therefore sees only durable versions.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import replace
from operator import le

from typing_extensions import assert_never

from ...common.config import HEARTBEAT_SECONDS, OUT_OF_TIME, allows_more_time
from ...common.data.plan import describe_steps
from ...common.errors import Diverged, Malformed, MergeFailed
from ...common.model_warnings import MODEL_WARNINGS
from ...common.net.messages import (
    MAX_METRIC_NAMES,
    WARNING_NOTICES,
    Delta,
    Fetch,
    Goodbye,
    Hello,
    Identified,
    LearnerHeartbeat,
    Message,
    Metrics,
    Receipt,
    RowSample,
    Seed,
    Stop,
    SyncerHeartbeat,
)
from ...common.printable import first_names
from ...common.run.evaluation import Evaluation
from ...common.schema import MAX_COUNT
from ..model.global_model import MergeResult
from ..rejections import describe_rejection, sender_from_topic
from ..rounds.interval import IntervalController
from ..rounds.membership import PRIVATE_SITE, RESET_AFTER, SHARED_SITE, Member
from ..rounds.rounds import Rounds
from ..rounds.types import Abandoned, ClosedRound, Drained, Lost, Requested
from ..status.advice import Advice, describe_harmful_loss
from ..status.data_notices import DataNotices
from ..status.tracker import MetricsResult, SyncerState
from .actions import (
    AppendLog,
    PublishStatus,
    ReadLog,
    RecordEvaluation,
    RecordMetrics,
    Rejected,
    Save,
    StartMerge,
    StoreLength,
)
from .admission import Admission
from .bookkeeping import Bookkeeping
from .delta_receiver import DeltaReceiver
from .end_of_run import EndOfRun, describe_missing_work
from .exclusion import LossScreen, is_training_loss
from .fragment_store import FragmentStore
from .heartbeats import UrgentState
from .leader import Leader, SyncerPhase
from .rate_check import RateCheck, describe_rates
from .row_check import RowCheck
from .start_gate import describe_datasets, differ_in_rows, leading_hello, shared_job_of, site_of
from .time_limit import TimeLimit
from .weighting import CLIP_RATIO
from .write_ahead import REQUEST_SECONDS, CriticalState, PendingMerge, Records, WriteAhead, encode_entry

SETTLING_ROUND_TRIPS = 8
"""For this many round trips after a join, a learner's late deltas are expected: its latency is still being measured."""
STOP_SILENCE_SECONDS = 8.0
"""When a stop asks the learners to leave, the syncer does not wait for those that have been silent for this long."""


class SyncerCore:
    """Serves a run that has a model. For a new run, `Seeding` comes first.

    Args:
        leader: The syncer's term, status and queue of actions.
        rounds: New rounds for the model's fragments. `resume` restores their state.
        store: Holds version 0, or a recovered model.
        now: The current time, in seconds.
        wal: The state of the log from which the model was recovered, if it was.
        unix_offset: Unix time minus the `real` clock.
    """

    def __init__(
        self,
        leader: Leader,
        rounds: Rounds,
        store: FragmentStore,
        now: float,
        *,
        wal: WriteAhead | None = None,
        unix_offset: float = 0.0,
    ) -> None:
        config = leader.config
        self.leader = leader
        self.rounds = rounds
        self.store = store
        self.config = config
        self.settings = config.settings
        self.actions = leader.actions
        self.status = leader.status
        self.health = leader.health
        self.steps = 0 if config.open_length else config.settings.steps
        """The run's length in global steps; 0 until the first learner has determined it."""
        self.loss_should_fall: bool | None = None
        """Whether a lower training loss means a better model. The first learner declares it, or leaves it None until
        the first evaluation."""
        self._screen = LossScreen(has_keys=config.key is not None)
        self._row_check = RowCheck()
        self._rate_check = RateCheck()
        self._data_notices = DataNotices()
        self._lowest_evaluation: Evaluation | None = None
        """The best evaluation so far. It is logged, because marking the best model may wait for a checkpoint."""
        self.admission = Admission(leader, store.model.plan, rounds)
        self._deltas = DeltaReceiver(leader, rounds, store)
        self.wal = wal or WriteAhead()
        self.end_of_run = EndOfRun(config, store.payload_bytes["model_bytes"])
        self.time_limit = TimeLimit(config.max_time, unix_offset)
        self._interval = IntervalController()
        self._lacked_broker = False
        self._start_from_rounds(now)
        self.status.on_model(store.model.plan, CLIP_RATIO)

    @property
    def phase(self) -> SyncerPhase:
        if self.end_of_run.model_hash:
            return SyncerPhase.FINISHED
        if self.leader.ended or self.end_of_run.stop_requested_at is not None:
            return SyncerPhase.STOPPING
        return SyncerPhase.RUNNING if self.wal.durable.state == "running" else SyncerPhase.DRAINING

    @property
    def is_finished(self) -> bool:
        """Whether the final model exists."""
        return self.phase is SyncerPhase.FINISHED

    def _start_from_rounds(self, now: float) -> None:
        """Take the current state of the rounds as durable, and as the start of the checkpoint interval."""
        # A resumed run that has already started does not gather its first learners again.
        self.admission.gate.is_open = self.rounds.clock.pacing.initial_learners > 0
        self.wal.durable = CriticalState.of(self.rounds)
        self.wal.start_clock(self.rounds.clock.t, now)

    def resume(self, bookkeeping: Bookkeeping, now: float, real: float) -> None:
        """Continue from the bookkeeping that `wal.replay` returned. Call this before any other method."""
        self.rounds.resume(bookkeeping.rounds, now)
        self._publish_start_step()
        self.loss_should_fall = bookkeeping.loss_should_fall
        self.store.weigher.history = bookkeeping.delta_history
        self._screen.findings = bookkeeping.high_losses
        self._row_check = bookkeeping.row_check
        if bookkeeping.lowest_evaluation is not None:
            self.evaluated(bookkeeping.lowest_evaluation)
        self.time_limit.restore(bookkeeping.time_limit)
        was_out_of_time = self.rounds.ending.ended_early == OUT_OF_TIME
        if was_out_of_time and allows_more_time(self.config.max_time, bookkeeping.time_limit.max_seconds):
            self.rounds.extend()
        self._start_from_rounds(now)
        if not self.rounds.is_running:
            self.end_of_run.missing_work = bookkeeping.missing_work
        self.status.on_resume(
            self.rounds, bookkeeping.status, now, was_stopped=bookkeeping.phase == SyncerPhase.STOPPING.value
        )
        # A finished run stays finished, unless a higher --steps or --max-time has returned it to RUNNING.
        if bookkeeping.phase == SyncerPhase.FINISHED.value and self.phase is SyncerPhase.DRAINING:
            self.finish(real, is_resumed=True)

    def finish(self, real: float, *, is_resumed: bool = False) -> None:
        """Declare the model final once its save has been attempted. A failed save does not delay the end."""
        model_hash = self.store.model.model_hash()
        # A run that was interrupted in its last rounds finishes before its learners have restarted.
        is_alone = self.leader.term > 1 and all(m.is_restored for m in self.rounds.members.by_name.values())
        # A learner that fell silent around the last rounds may only be cut off, and still needs the final model.
        missing = self.rounds.ending.missing(self.rounds.members, self.rounds.ending.ended_at)
        heard_at = {member.who: member.heard_at for member in (*self.rounds.members.live(), *missing)}
        self.end_of_run.finish(model_hash, heard_at, real, is_resumed=is_resumed or is_alone)
        self.rounds.finish()
        self.rounds.annotate_tape("final_model", model_hash=model_hash)
        self.time_limit.stop()
        self.leader.heartbeats.make_due(real)
        if not is_resumed:
            self.actions.event("finished", step=self.rounds.clock.t, model_hash=model_hash)
            if self.end_of_run.missing_work:
                self.actions.warn("work_missing", message=self.end_of_run.missing_work)
            with self.leader.guard.optional("lost work"):
                if message := describe_harmful_loss(self.status.run_metrics(self.rounds, "finished")):
                    self.actions.warn("tokens_lost", message=message)

    def stop(self, real: float) -> None:
        """Request a stop: finish the open rounds, merge the last deltas that are held, then exit."""
        if self.end_of_run.stop_requested_at is None:
            self.end_of_run.stop_requested_at = real
            self.rounds.stop()

    def dismiss(self, real: float) -> None:
        """Tell the learners to leave, and stop once they have uploaded their work."""
        if self.end_of_run.dismissed_at is None:
            self.end_of_run.dismissed_at = real
            self.leader.heartbeats.make_due(real)

    def _continue_dismissal(self, now: float, real: float) -> None:
        """After `dismiss`, keep asking the learners to leave, and stop once they have or the time is up.

        This uses notices, because the broker would replay a heartbeat to the learners of a resumed run.
        """
        if self.end_of_run.dismissed_at is None:
            return
        # A learner whose upload fills a thin link can seem lost for a few seconds.
        members = () if self.is_finished else self.rounds.members.by_name.values()
        heard_since = now - STOP_SILENCE_SECONDS
        training = [member.who for member in members if member.state != "left" and member.heard_at >= heard_since]
        for who in (*training, *self.admission.gate.waiting):
            self.leader.ask_to_leave(who)
        if not training or self.end_of_run.is_dismissal_overdue(real):
            self.stop(real)

    # --- messages ----------------------------------------------------------------------------------------------------
    def receive(self, message: Message, now: float, real: float) -> None:
        """Handle one message. An invalid message is counted and reported, and has no other effect."""
        try:
            self._dispatch(message, now, real)
        except Malformed as error:
            self.leader.reject(message, error)
            if isinstance(message, Identified):
                self._count_rejection(message.who, message.KIND, error.reason, str(error)[:200], now)
        else:
            # A delta counts as accepted only after its last chunk (see `DeltaReceiver`).
            if isinstance(message, Identified) and not isinstance(message, Delta):
                self.status.on_accepted(message.who, message.KIND)
            if isinstance(message, Hello | Fetch | LearnerHeartbeat | Metrics):
                self.end_of_run.note_heard(message.who, now)
                self.end_of_run.note_activity(real, is_downloading=isinstance(message, Fetch | LearnerHeartbeat))

    def _dispatch(self, message: Message, now: float, real: float) -> None:
        match message:
            case _ if message.run != self.settings.run:
                raise Malformed("run", f"a {message.KIND} of {message.run}")
            case Hello():
                self._hello(message, now, real)
            case Seed():
                pass  # a duplicate chunk of version 0
            case LearnerHeartbeat():
                self._heartbeat(message, now, real)
            case Metrics():
                self._metrics(message, now)
            case Goodbye():
                self._goodbye(message)
            case Stop():
                self._end_early(message, now)
            case Delta():
                self._deltas.receive(message, now)
                is_leaving = (member := self.rounds.members.get(message.who)) is not None and member.leaving
                if is_leaving and not message.is_marker:
                    self.end_of_run.note_last_delta(real)
            case Fetch():
                if message.term == self.leader.term:
                    self.store.retransmissions.request(message)
            case SyncerHeartbeat():
                self.leader.receive_heartbeat(message, real)
            case _:
                raise Malformed("run", f"a {message.KIND} of {message.run}")

    def _hello(self, hello: Hello, now: float, real: float) -> None:
        member = self.rounds.members.get(hello.who)
        is_turned_away = self.end_of_run.dismissed_at is not None and member is None
        if is_turned_away:
            self.leader.ask_to_leave(hello.who)
            return
        if member is not None and member.is_restored:
            self.time_limit.count_outage(real)
        self.end_of_run.has_observers |= hello.role == "observer"
        reply = self.admission.hello(hello, now, finished=self.is_finished)
        gets_final_model = (reply.verdict, hello.role) == ("finished", "learner")
        if gets_final_model and self.end_of_run.wait_for(hello.who, now):
            self.actions.event("joined_after_end", learner=hello.name)
        if hellos := self.admission.gate.release():
            self._start(hellos, now, real)
            return
        # A learner needs the run's length and the pacer for its first step.
        if self.leader.heartbeats.has_changed(self._urgent_state()):
            self._publish_heartbeat(now, real)
        self.admission.welcome(hello.who, reply, self.store.model)

    def _start(self, hellos: list[Hello], now: float, real: float) -> None:
        """Determine the run's length, and welcome its first learners together."""
        divide = self.settings.divide
        leading = leading_hello(hellos, divide)
        script = leading.job
        count = len(hellos)
        self.loss_should_fall = hellos[0].loss_should_fall
        announces_length = script.total_steps > 0 or self.steps == 0
        job = shared_job_of(leading, divide)
        declared = script.total_steps if job is None else job.global_steps(count)
        self._fix_length(declared, shares_job=job is not None)
        # It is stored with version 0, so it matches the weights even if their learner has left.
        provenance = self.store.model.plan.layout.provenance
        start_fraction = provenance.start_fraction
        if job is not None and self.settings.shares_job:
            job = job.replace(start_fraction=start_fraction, start_delay=provenance.start_delay)
            self.rounds.share_job(self.steps, count, job, site=site_of(hellos[0]))
            starters = [hello.who for hello in hellos if hello.shared_data]
            self._rate_check = RateCheck(starters, self.rounds.clock.t, self.steps)
            message = job.describe(count)
        else:
            passes_per_step = script.epochs_per_step * (count if leading.shared_data else 1)
            self.rounds.set_length(self.steps, count, passes_per_step, start_fraction)
            message = describe_steps(self.steps, count, self.steps * passes_per_step, shared_data=leading.shared_data)
        if announces_length:
            self.actions.event("run_length", steps=self.steps, message=message)
            if differ_in_rows(hellos, divide) and self.config.open_length and self.config.task is None:
                self.leader.warn_about_model("dataset_size_differs", describe_datasets(hellos))
        if start_fraction:
            self._publish_start_step()
            self.wal.start_clock(self.rounds.clock.t, now)
            self._publish_heartbeat(now, real)  # a learner takes its first step from the heartbeat before its Welcome
            message = (
                f"the run continues from a checkpoint at {start_fraction:.0%} of the job, and trains only the rest"
            )
            self.actions.event("checkpoint_resumed", step=self.rounds.clock.t, message=message)
        for hello in hellos:
            self._hello(hello, now, real)

    def _publish_start_step(self) -> None:
        """Put the step at which the run began into the settings that the learners receive."""
        self.settings = replace(self.settings, start_step=self.rounds.settings.start_step)
        self.leader.heartbeats.set_settings(self.settings)

    def _fix_length(self, declared: int = 0, *, shares_job: bool = False) -> None:
        """Set the run's length, unless it has one: to `declared` global steps, or to the default if that is 0."""
        if self.steps:
            return
        self.steps = declared or self.settings.steps
        self.settings = replace(self.settings, steps=self.steps, shares_job=shares_job)
        self.leader.heartbeats.set_settings(self.settings)
        self.actions.append(StoreLength(self.settings))

    def _choose_interval(self, now: float) -> None:
        """Adapt the sync interval H to the measured links, unless the user has fixed it."""
        if not self.settings.adapts:
            return
        choice = self._interval.poll(self.rounds, self.settings, now)
        if choice is None:
            return
        sizes = self.store.payload_bytes
        message = choice.describe(self.rounds.step_seconds, sizes["delta_bytes"], sizes["update_bytes"])
        self.rounds.set_interval(choice.sync_every, message, choice.unserved)

    def _end_early(self, stop: Stop, now: float) -> None:
        if self.phase is SyncerPhase.RUNNING:
            self._fix_length()
            self.rounds.end_early(f"stopped by {stop.name}", now)

    def _heartbeat(self, heartbeat: LearnerHeartbeat, now: float, real: float) -> None:
        member = self.rounds.members.get(heartbeat.who)
        if member is None:
            self.rounds.heartbeat(heartbeat, now)  # this has no effect, except that the tape shows the heartbeat
            self.admission.notify_former_member(heartbeat)
            raise Malformed("stranger", "not a member")
        if member.is_restored:
            return  # it was sent to the previous syncer
        was_lost = member.state == "lost"
        is_returning = member.name in self.rounds.outage.returning
        logged_seconds = _seconds_trained(self.rounds, member.name) if is_returning else 0.0
        if self.rounds.heartbeat(heartbeat, now) is None:  # its Goodbye has overtaken this heartbeat
            raise Malformed("stranger", "not a member")
        if member.refusal:  # the first notice may have been lost
            self.leader.notify(member.who, "refused", member.refusal)
        self.status.on_heartbeat(heartbeat, now)
        if is_returning:
            self.status.on_return(_seconds_trained(self.rounds, member.name) - logged_seconds, now)
        if heartbeat.since_first_step_seconds and not self.is_finished:
            # The step began after the previous heartbeat. A larger claim must not use up the run's time.
            self.time_limit.start(real - min(heartbeat.since_first_step_seconds, HEARTBEAT_SECONDS))
        if was_lost:
            self.actions.event("returned", learner=member.name)
            if self.is_finished:
                self.end_of_run.wait_for(member.who, now)
        if self.loss_should_fall is None and self._lowest_evaluation is not None:
            self.loss_should_fall = is_training_loss(self._lowest_evaluation.loss, self.rounds.members.live())
        if self.loss_should_fall is not False:
            self._screen.report(member, self.rounds.members.by_name, self.rounds.clock.cycle_seconds, now)
        if higher := self._rate_check.check(heartbeat, self.rounds.clock.t):
            self.leader.warn_about_model("rates_differ", describe_rates(heartbeat, higher), learner=member.name)
        if heartbeat.term == self.leader.term and self.store.differs(heartbeat):
            self._reset(member, "its copy of the public model differs from the run's", now)

    def _metrics(self, message: Metrics, now: float) -> None:
        member = self.rounds.members.get(message.who)
        if member is None:
            raise Malformed("stranger", "not a member")
        if member.name in self.rounds.division.unassigned:
            message = replace(message, row_counts=())  # it is meant to repeat the others' rows
        values, dropped, rejection = self.status.on_metrics(message, self.settings.steps, now) or MetricsResult()
        if rejection is not None:
            raise rejection
        if values:
            self.actions.append(RecordMetrics(message.name, values))
        for metric, step, loss, versions in message.evaluations:
            # Private sites have validation sets of their own, whose losses cannot be compared.
            source = member.name if member.site.startswith(PRIVATE_SITE) else ""
            self.evaluated(
                Evaluation(step=min(step, self.steps), loss=loss, metric=metric, source=source, versions=versions)
            )
        if message.row_sample is not None and member.site == SHARED_SITE:
            self._check_rows(member, message.row_sample)
        if message.values or message.warnings or message.row_sample:
            receipt = Receipt(**self.leader.address(message.who), for_metrics=True, upload=message.upload)
            if message.evaluations:  # the learner may exit on this receipt, so they must be durable first
                self.wal.hold(receipt)
            else:
                self.actions.send(receipt)
        if dropped:
            raise Malformed("names", f"it already has {MAX_METRIC_NAMES} metric names, so {dropped[0]} is ignored")

    def _check_rows(self, member: Member, sample: RowSample) -> None:
        """Warn if a learner's rows differ from the run's, and refuse learners that would certainly harm the model."""
        rounds = self.rounds
        difference = self._row_check.check(member, sample, rounds.members, shares_job=rounds.shared is not None)
        if difference is None:
            return
        message, refused = difference
        for each in refused:
            each.refusal = message
            self.leader.notify(each.who, "refused", message)
        if refused:
            message = f"the run continues without {first_names([each.name for each in refused])}, because {message}"
        else:
            self.leader.notify(member.who, "rows_differ", message)
        self.leader.warn_about_model("rows_differ", message, learner=member.name)

    def evaluated(self, evaluation: Evaluation) -> None:
        """Handle an evaluation of the global model, from a learner or from the evaluator's file."""
        versions = self.store.model.versions
        if len(evaluation.versions) != len(versions):
            return  # it is of a different model
        # Versions that do not exist yet are forged, or from before a loss of storage.
        if all(map(le, evaluation.versions, versions)):
            self.actions.append(RecordEvaluation(evaluation, self.wal.position))
            lowest = self._lowest_evaluation
            if lowest is None or (evaluation.is_comparable(lowest) and evaluation.loss < lowest.loss):
                self._lowest_evaluation = evaluation

    def _goodbye(self, goodbye: Goodbye) -> None:
        self.end_of_run.note_goodbye(goodbye.who)
        member = self.rounds.members.get(goodbye.who)
        if member is None:
            return  # for example, a learner that joined after the end
        if member.state == "left":
            return  # a duplicate
        self.rounds.left(goodbye.who, goodbye.local_steps, goodbye.tokens)
        self.status.on_goodbye(self.rounds, goodbye)
        self.wal.is_requested = True  # nobody would repeat these counters to the next syncer
        self.actions.event("left", learner=goodbye.name, reason=goodbye.reason, tokens=goodbye.tokens)

    # --- rejections --------------------------------------------------------------------------------------------------
    def undecodable(self, topic: bytes, error: Malformed, now: float) -> None:
        """Reject an undecodable message, identifying the sender by its topic."""
        self.leader.undecodable(topic, error, now)
        name, kind = sender_from_topic(topic)
        self._count_rejection((name, None), kind, error.reason, str(error)[:200], now)

    def _count_rejection(self, who: tuple[str, int | None], kind: str, reason: str, detail: str, now: float) -> None:
        """Count a rejection against a member, and reset it after too many invalid deltas in a row."""
        name, incarnation = who
        member = self.rounds.members.by_name.get(name)
        if member is None:
            return
        if incarnation not in (None, member.incarnation):
            return  # another process of that name sent it; None stands for an undecodable message
        if member.reject(kind, reason):
            self._reset(member, f"{RESET_AFTER} rejected answers in a row, the last one: {detail}", now)
        is_expected = reason == "late" and now - member.joined_at < SETTLING_ROUND_TRIPS * member.link.rtt_seconds
        if not is_expected:
            self.status.on_rejected(member.who, kind, describe_rejection(reason, detail), now)

    def _reset(self, member: Member, why: str, now: float) -> None:
        """Order a learner to drop its state and refetch every fragment, unless it was just reset."""
        if member.order_reset(now):
            self.actions.warn("reset", learner=member.name, reason=why)
            self.leader.notify(member.who, "reset", why)

    # --- results of actions ------------------------------------------------------------------------------------------
    def merged(self, closed: ClosedRound, result: MergeResult | MergeFailed, now: float, seconds: float) -> None:
        """Handle the result of a StartMerge that took `seconds`."""
        fragment = closed.round.fragment
        if isinstance(result, MergeFailed):
            self.actions.warn("merge_failed", fragment=fragment, round_id=closed.round.round_id, detail=str(result))
            try:
                retry = self.rounds.failed(closed.round.round_id, now)
                self.actions.send(self.rounds.wire_request(retry.round))
            except Diverged as diverged:
                self.leader.end(diverged)
            return
        update = self.store.update_of(closed, result, self.rounds.clock.t)
        self.wal.waiting.append(PendingMerge(closed, result, seconds, now, update))
        self._log_if_due(now)

    def _log_if_due(self, now: float) -> None:
        if self.wal.is_due(self.rounds, now):
            self.wal.begin(self.rounds, now)
            self.actions.append(AppendLog())

    def log_entry(self) -> Records:
        """Return the next write-ahead log entry: the run's bookkeeping, and the updates of the merges being logged."""
        merges = self.wal.writing
        return encode_entry(self._bookkeeping(merges), [(merge.update, merge.result.payload) for merge in merges])

    def logged(self, number: int, now: float) -> list[PendingMerge]:
        """Handle a completed AppendLog: publish and return the merges in the now durable entry `number`."""
        announced = self.wal.durable.sync_choice
        merges = self.wal.complete(number)
        if (message := self.wal.durable.sync_choice) != announced:
            self.actions.event("sync_every_chosen", sync_every=self.wal.durable.sync_every, message=message)
        for merge in merges:
            self._commit(merge, now)
        for receipt in self.wal.receipts:
            self.actions.send(receipt)
        self._log_if_due(now)
        return merges

    def _commit(self, merge: PendingMerge, now: float) -> None:
        closed = merge.closed
        fragment = merge.result.fragment
        log_seconds = now - merge.computed_at
        was_outage = log_seconds >= self.rounds.open.latencies.outage_seconds
        self.status.on_durable(self.rounds, closed)
        self.rounds.annotate_tape("version", round_id=closed.round.round_id, digest=merge.result.digest)
        self.rounds.merged(closed.round.round_id, merge.seconds, log_seconds)
        first = replace(merge.update, delayed=was_outage, sent_at=now)
        for update in self.store.commit(first, merge.result, self.wal.position):
            self.actions.send(update)
        self.store.deltas.merged(closed)
        if self.status.on_published(self.rounds, closed, now, merge.seconds):
            self.actions.event("unblocked")
        for answer in closed.unreported:
            self.actions.append(Rejected(answer.who[0], "unreported", {"message": Delta.KIND, "fragment": fragment}))
            self._count_rejection(answer.who, Delta.KIND, "unreported", "", now)

    # --- time --------------------------------------------------------------------------------------------------------
    @property
    def awaits_save(self) -> bool:
        """Whether the last rounds are logged and the final model is being saved. Call `finish` afterwards."""
        return self.wal.durable.state == "drained" and not self.is_finished

    def idle_seconds(self, now: float, real: float) -> float:
        """Return the seconds until the next `tick` is due if no message arrives."""
        due = [self.leader.heartbeats.due_in(self._urgent_state(), real)]
        if not self.is_finished:
            due.append(self.rounds.next_deadline(now) - now)
        if self.wal.is_requested and not self.wal.is_writing:
            # The extra millisecond keeps rounding from waking the loop just before the entry is due.
            due.append(self.wal.began_at + REQUEST_SECONDS - now + 1e-3)
        if not self.health.bulk_blocked and self.store.retransmissions.pending:
            return 0.0
        return max(0.0, min(due))

    def tick(self, now: float, real: float) -> None:
        """Perform all time-driven work that is due."""
        if self.leader.ended:
            return
        self.time_limit.advance(real)
        if not self.is_finished:
            self._tick_rounds(now)
        if not self.health.bulk_blocked:
            self._serve_fetches()
        if self.leader.heartbeats.due_in(self._urgent_state(), real) <= 0:
            self._publish_heartbeat(now, real)
        self._log_if_due(now)
        self._end_if_over(now, real)

    def _serve_fetches(self) -> None:
        for message in self.store.retransmissions.next_batch(self.rounds.clock.t):
            self.actions.send(message)
        if (entry := self.store.retransmissions.next_read()) is not None:
            self.actions.append(ReadLog(entry))

    def _tick_rounds(self, now: float) -> None:
        rounds = self.rounds
        is_broker_back = self._lacked_broker and not self.health.broker_problem
        if is_broker_back:
            rounds.reconnected()
        self._lacked_broker = bool(self.health.broker_problem)
        self._update_exclusions(now)
        # Learners that are still reconnecting may have taken the last step, and a stop is only a pause.
        may_end = rounds.is_running and not (rounds.outage.returning or rounds.ending.is_stopping)
        if self.time_limit.is_up and may_end:
            rounds.end_early(OUT_OF_TIME, now)
        for action in rounds.tick(now):
            match action:
                case Requested(round_):
                    self.actions.send(rounds.wire_request(round_))
                case ClosedRound():
                    self._start_merge(action)
                case Lost(member):
                    self.actions.event("lost", learner=member.name, incarnation=member.incarnation)
                case Abandoned(round_, is_unmet=True) if rounds.ending.is_stopping:
                    message = f"its last deltas are lost, because fewer than --quorum {self.settings.quorum} arrived"
                    self.actions.warn("last_deltas_discarded", fragment=round_.fragment, message=message)
                case Abandoned(round_, is_unmet=True):
                    self.actions.warn("drain_unmet", fragment=round_.fragment, attempt=round_.attempt)
                case Abandoned():
                    pass  # the next heartbeat tells the learners that the round has closed
                case Drained():
                    self._save_final_model(now)
                case unknown:
                    assert_never(unknown)
        # During the last rounds, the final checkpoint is about to follow.
        if rounds.is_running and self.wal.needs_checkpoint(sum(rounds.sizes), self.settings.checkpoint_every, now):
            self.save(now)

    def _update_exclusions(self, now: float) -> None:
        if not (self.settings.exclude_outliers and self.loss_should_fall):
            return
        members = self.rounds.members
        before = members.excluded()
        names = self._screen.excluded(members.by_name, self.settings.quorum, now)
        if names == before:
            return
        self.rounds.exclude(names, now)
        for name in sorted({*before} ^ {*names}):
            self.actions.event("excluded" if name in names else "readmitted", learner=name, step=self.rounds.clock.t)

    def _save_final_model(self, now: float) -> None:
        if reason := self.rounds.ending.ended_early:
            self.actions.event("ended_early", step=self.rounds.clock.t, reason=reason)
        # A description from before a restart is kept: this syncer no longer knows who was silent.
        if not self.end_of_run.missing_work:
            with self.leader.guard.optional("advice"):
                self.end_of_run.missing_work = describe_missing_work(self.rounds)
        self.save(now)

    def _start_merge(self, closed: ClosedRound) -> None:
        weighting = self.store.weigher.weigh(closed.answers, self.rounds.members.by_name)
        self.actions.append(StartMerge(closed, weighting))
        if not self.store.model.plan.fragments[closed.round.fragment].is_averaged:
            self.status.on_weighed(closed.answers, weighting.shares, weighting.clips)

    def _end_if_over(self, now: float, real: float) -> None:
        """Exit once a finished run has been served, or a requested stop is complete."""
        stop_requested_at = self.end_of_run.stop_requested_at
        if self.is_finished:
            if self.end_of_run.may_exit(now, real):
                self.leader.end()
            elif notice := self.end_of_run.due_notice(now, real):
                self.actions.event("awaiting_learners", message=notice)
        elif stop_requested_at is not None:
            self._continue_stop(is_overdue=real - stop_requested_at >= self.config.stop_seconds)

    def _continue_stop(self, *, is_overdue: bool) -> None:
        """Exit once the open rounds have closed or run out of time, and the last deltas are merged."""
        if is_overdue and not self.rounds.ending.is_overdue:
            self.rounds.stop(is_overdue=True)
        if self._awaits_last_deltas(is_overdue=is_overdue) or self._awaits_open_rounds(is_overdue=is_overdue):
            return
        self.leader.end()

    def _awaits_last_deltas(self, *, is_overdue: bool) -> bool:
        """Whether a stopping syncer must still merge the deltas that leaving learners have uploaded.

        Nobody can send them again, so only failing storage ends this wait.
        """
        if self.health.spill_aborted:
            return False  # there is no disk space to merge them
        if is_overdue and self.health.storage_problem:
            return False  # their merges cannot be logged
        return bool(self.rounds.open.last_deltas)

    def _awaits_open_rounds(self, *, is_overdue: bool) -> bool:
        """Whether a stop waits for open rounds. The next syncer can repeat them, so this wait has a deadline."""
        if is_overdue:
            return False
        return bool(self.rounds.open.by_fragment) and not self.rounds.open.is_hopeless()

    def save(self, now: float) -> None:
        """Ask the syncer's loop to write a checkpoint of the current model and bookkeeping."""
        model = self.store.model
        step = self.rounds.clock.t
        due_step = self.wal.due_step(step, self.settings.checkpoint_every)
        self.wal.note_checkpoint(step, now)
        bookkeeping = self._bookkeeping().replace(
            digests=tuple(model.version_digest(p) for p in range(model.plan.P)),
            due_step=due_step,
            log_position=self.wal.position,
            log_index=self.store.retransmissions.log_index,
            log_bytes=self.wal.total_bytes,
            training_loss=self.status.training_loss(self.rounds, now),
        )
        # The bookkeeping refers to live state, which may change before the action is executed.
        self.actions.append(Save(model.snapshot(), copy.deepcopy(bookkeeping), step))

    def save_before_exit(self, now: float) -> None:
        """Save what has changed: only the bookkeeping if the final model has its checkpoint. The log must be idle."""
        has_final_checkpoint = self.rounds.ending.state == "drained" and not self.wal.has_merges_since_checkpoint
        if has_final_checkpoint:
            self.wal.begin(self.rounds, now)
            self.actions.append(AppendLog())
        else:
            self.save(now)

    def _bookkeeping(self, merges: Sequence[PendingMerge] = ()) -> Bookkeeping:
        return Bookkeeping(
            status=self.status.to_json(self.rounds, [(each.closed, each.computed_at, each.seconds) for each in merges]),
            phase=(SyncerPhase.FINISHED if self.rounds.ending.state == "drained" else self.phase).value,
            loss_should_fall=self.loss_should_fall,
            delta_history=self.store.weigher.history,
            high_losses=self._screen.findings,
            row_check=self._row_check.to_record(),
            lowest_evaluation=self._lowest_evaluation,
            time_limit=self.time_limit.to_record(),
            missing_work=self.end_of_run.missing_work,
            rounds=self.rounds.to_record([merge.closed for merge in merges]),
        )

    # --- heartbeats --------------------------------------------------------------------------------------------------
    def heartbeat(self, now: float) -> SyncerHeartbeat:
        """Build the heartbeat that announces the run's state."""
        rounds = self.rounds
        durable = self.wal.durable
        shared = rounds.shared
        return self.leader.heartbeats.build(
            state=self.phase.value,
            t=rounds.clock.t,
            steps=self.steps,
            step_seconds=rounds.step_seconds,
            versions=tuple(self.store.model.versions),
            fingerprint=self.store.model.plan.layout.fingerprint,
            calls=() if self.leader.ended else rounds.wire_requests(),
            initial_learners=rounds.clock.pacing.initial_learners,
            pacer=self._urgent_state().pacer,
            ended_early=durable.ended_early,
            chosen_sync_every=durable.sync_every if durable.sync_choice else 0,
            model_hash=self.end_of_run.model_hash,
            missing_work=self.end_of_run.missing_work,
            time_budget=self.time_limit.budget(),
            job=shared.job if shared else None,
            job_state=shared.state() if shared else None,
            assignments=rounds.division.assignments(),
            tokens=min(rounds.accounts.ledger.total_reported, MAX_COUNT),
            sent_at=now,
            **self.store.payload_bytes,
        )

    def _urgent_state(self) -> UrgentState:
        clock = self.rounds.clock
        durable = self.wal.durable
        return UrgentState(
            self.steps,
            has_started=clock.round_id > 0,
            sync_choice=durable.sync_choice,
            pacer=clock.pacing.pacer.who if clock.pacing.pacer else None,
            state=durable.state,
            refills=self.rounds.division.refills,
        )

    def _publish_heartbeat(self, now: float, real: float) -> None:
        """Send a heartbeat, and do the other work that is due at the same interval."""
        self.leader.heartbeats.sent(self._urgent_state(), real, self.rounds.step_seconds)
        self.leader.send_heartbeat(self.heartbeat(now))
        self.admission.gate.drop_silent(now)
        self._continue_dismissal(now, real)
        self._request_log_if_outdated()
        self._announce_division()
        forgotten = self._forget_oldest(now)
        if self.phase in (SyncerPhase.RUNNING, SyncerPhase.DRAINING):
            self._choose_interval(now)
            self.time_limit.reserve_last_rounds(self.rounds)
        self.update_status(now, real)
        self.actions.append(PublishStatus(forgotten))

    def _announce_division(self) -> None:
        with self.leader.guard.optional("advice"):
            for kind, message in self._data_notices.due(self.rounds):
                if kind in MODEL_WARNINGS:
                    self.leader.warn_about_model(kind, message)
                else:
                    self.actions.event(kind, message=message)

    def _request_log_if_outdated(self) -> None:
        """Log changes that no merge has carried into the log, such as a new member."""
        if not self.wal.is_writing:  # otherwise the entry in flight may already have them
            self.wal.is_requested |= self.wal.durable.is_outdated(self.rounds)

    def _forget_oldest(self, now: float) -> tuple[str, ...]:
        """Forget the former members that have expired, and return their names."""
        names = tuple(member.name for member in self.rounds.forget_oldest(now))
        for name in names:
            self.status.on_forgotten(name)
            self._screen.forget(name)
        return names

    # --- status ------------------------------------------------------------------------------------------------------
    def update_status(self, now: float, real: float, *, has_exited: bool = False) -> None:
        """Rebuild the run's status for monitoring, and announce the warnings that are due. Merging uses neither."""
        is_ending = self.phase in (SyncerPhase.DRAINING, SyncerPhase.FINISHED, SyncerPhase.STOPPING)
        start_wait = "" if is_ending else self.admission.gate.status
        # A run that is held back must not look like one that has stalled.
        phase = SyncerPhase.WAITING if start_wait and self.phase is SyncerPhase.RUNNING else self.phase
        state = SyncerState(
            phase="stopped" if has_exited and phase is not SyncerPhase.FINISHED else phase.value,
            start_wait=start_wait,
            time_used_seconds=self.time_limit.used_seconds,
            steps=self.steps,
            missing_work=self.end_of_run.missing_work,
            model_hash=self.end_of_run.model_hash,
            sync_choice=self.wal.durable.sync_choice,
            loss_should_fall=bool(self.loss_should_fall),
            high_losses={name: (each.loss, each.peer_loss) for name, each in self._screen.findings.items()},
            broker_problem=self.health.broker_problem,
            storage_problem=self.health.storage_problem,
            spill_problem=self.health.spill_problem,
            writing_seconds=now - self.wal.began_at if self.wal.is_writing else 0.0,
        )
        with self.leader.guard.optional("status"):
            for advice in self.status.update(state, self.rounds, now, real) or ():
                self._announce(advice)

    def _announce(self, advice: Advice) -> None:
        """Log advice, and send it to the learner that it concerns."""
        if not advice.learner:
            self.actions.warn(advice.kind, message=advice.message)
            if advice.kind in WARNING_NOTICES:
                for member in self.rounds.members.live():
                    self.leader.notify(member.who, advice.kind, advice.message)
            return
        self.actions.warn(advice.kind, learner=advice.learner, message=advice.message)
        if advice.kind in WARNING_NOTICES:
            self.leader.notify(self.rounds.members.by_name[advice.learner].who, advice.kind, advice.message)


def _seconds_trained(rounds: Rounds, name: str) -> float:
    return float(rounds.members.counters.of(name)["since_first_step_seconds"])
