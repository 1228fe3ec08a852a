"""The protocol state machine of a learner or observer, from its first Hello to its Goodbye.

It has no sockets, clock or threads. It takes received messages and the current time, returns the messages to send, and
posts results for the training thread to the mailbox.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from enum import Enum

from ...common.config import LearnerConfig
from ...common.errors import LOST_STORAGE_ADVICE, DilocoError, Malformed, Occupied, Refused, RunStopped
from ...common.log import get_logger
from ...common.net.messages import (
    WARNING_NOTICES,
    Delta,
    DeltaRequest,
    Fetch,
    Goodbye,
    Keyframe,
    Message,
    Notice,
    Plane,
    Receipt,
    Seed,
    SyncerHeartbeat,
    Update,
    Upload,
    Welcome,
)
from ...common.run.versions import is_outdated
from ...common.tensors.fragments import Fragment, Plan
from ..state.connection_report import BUSY_SYNCER
from ..state.identity import Identity
from ..state.mailbox import Arrival, Capture, Joined, Mailbox, PublicFragment
from ..state.work import AssignmentSnapshot
from .heartbeat import ByteCounts, Departure, HeartbeatReporter
from .join import Admitted, InitialModelOf, JoinRequest
from .outbox import Outbox, encode_answer
from .public_model import PublicModel
from .syncer_contact import SyncerContact
from .transfers import Downlink

log = get_logger("learner")

FINAL_TRIES = 3
"""Number of times to fetch the final model before a hash mismatch becomes an error."""


class LearnerPhase(Enum):
    JOINING = "joining"
    """Waiting for admission, at startup and in each new term. Hello is repeated until a Welcome arrives."""
    FOLLOWING = "following"
    """Admitted to the run. The process downloads the public model, and then applies its updates."""
    FINISHED = "finished"
    """The run is over and this process holds its final model. It sends only logged metrics, and then its Goodbye."""


class LearnerCore:
    """A learner's protocol state machine: joins the run, follows the published model, uploads deltas, and leaves.

    `_admitted`, `_model`, `_downlink` and `_syncer_heartbeat` are set by the first Welcome. They exist in the phases
    FOLLOWING and FINISHED, and whenever `public_model` is not None.
    """

    _downlink: Downlink

    def __init__(
        self, config: LearnerConfig, me: Identity, mailbox: Mailbox, initial_model: InitialModelOf | None = None
    ) -> None:
        """`initial_model` supplies the run's starting weights if the syncer asks this learner for them."""
        self.me = me
        self.mailbox = mailbox
        self.phase = LearnerPhase.JOINING
        self.term = self._syncer = -1
        self.public_model: PublicModel | None = None
        """This process's copy of the public model; None until admission. It is kept if the syncer changes."""
        self.outbox = Outbox(me)
        self.join_request = JoinRequest(me, mailbox, self.outbox.sender, initial_model)
        self.rejected: Counter[str] = Counter()
        """The number of invalid messages received, by reason."""
        self.over = False
        """Whether there is nothing more to send, so that the link may close."""
        self._contact = SyncerContact(config, me, mailbox)
        self._departure = Departure(me, mailbox, self._contact, self.outbox)
        self._heartbeats = HeartbeatReporter(me, mailbox, self._contact)
        self._notice_seconds = config.notice_seconds
        self._fetching_all = False
        """Whether the whole model is being downloaded. The training thread gets no fragment until all have arrived."""
        self._outdated: set[int] = set()
        """Fragments that differed from a new syncer's. No delta is sent for them until their next version arrives."""
        self._joined = False
        """Whether the first join has completed, and its result has been posted to the mailbox."""
        self._mismatches = 0
        """How often the final model did not match its hash."""
        self._ignored: set[int] = set()
        """The IDs of the syncers that are ignored because their model is older than this process's."""
        self._is_ignoring_syncer = False
        """Whether the last heartbeat came from an ignored syncer. All other messages are then dropped too, because they
        carry only a term, which two syncers can share."""

    @property
    def _admitted(self) -> Admitted:
        assert self.join_request.admitted is not None  # noqa: S101 see the class docstring
        return self.join_request.admitted

    @property
    def _model(self) -> PublicModel:
        assert self.public_model is not None  # noqa: S101 see the class docstring
        return self.public_model

    @property
    def _syncer_heartbeat(self) -> SyncerHeartbeat:
        """The syncer's latest heartbeat on the control plane."""
        assert self._contact.heartbeat is not None  # noqa: S101 a Welcome is accepted only after a heartbeat
        return self._contact.heartbeat

    @property
    def _is_learner(self) -> bool:
        """False for an observer, which only follows the model."""
        return self.me.role == "learner"

    # --- receiving ---------------------------------------------------------------------------------------------------
    def receive(self, message: Message, plane: Plane, now: float) -> None:
        """Handle one message. An invalid message is counted and logged, and changes nothing."""
        if message.run != self.me.run:
            return
        try:
            match message:
                case SyncerHeartbeat(is_busy=True):
                    self.note_busy_syncer(now)
                case SyncerHeartbeat():
                    self._on_heartbeat(message, plane, now)
                case _ if self._is_ignoring_syncer:
                    return
                case DeltaRequest():
                    self._on_request(message, now)
                case Update() | Keyframe() if self.phase is not LearnerPhase.JOINING:
                    self._on_fragment(message, now)
                case Welcome() if self._is_for_me(message):
                    self._on_welcome(message, now)
                case Notice() if self._is_for_me(message):
                    self._on_notice(message)
                case Receipt(for_metrics=True) if self._is_for_me(message):
                    self.mailbox.metrics.confirm(message.upload)
                case Receipt() if self._is_for_me(message):
                    self.outbox.sender.receive(message)
            self._take_own_parts(now)
        except Malformed as error:
            self.reject(error)
        except DilocoError as failure:
            self.mailbox.fail(failure)

    def note_busy_syncer(self, heard_at: float) -> None:
        """Postpone the join and orphan timeouts, because a syncer was reading or writing the model at that time."""
        self._contact.note_busy(heard_at)

    def _is_for_me(self, message: Welcome | Notice | Receipt) -> bool:
        """Return whether `message` is for this very session, not an earlier namesake, and from the current syncer."""
        return (message.who, message.term) == (self.me.who, self.term)

    def reject(self, error: Malformed) -> None:
        """Count an invalid message. Only the 1st, 2nd, 4th, 8th, ... is logged, so a flood cannot fill the disk."""
        self.rejected[error.reason] += 1
        if self.rejected[error.reason].bit_count() == 1:
            log.warning("rejected", reason=error.reason, detail=str(error)[:200], times=self.rejected[error.reason])

    def ignores(self, heartbeat: SyncerHeartbeat) -> bool:
        """Return whether to ignore a syncer, because following it would undo published updates. Warns once for each.

        This is what protects the model from a syncer on lost, empty or outdated storage: the learners' copies may be
        the only ones left. Without a syncer, the learner is eventually orphaned, and saves its copy.
        """
        if not self._joined or self.public_model is None:
            return False  # there is no copy to protect
        if heartbeat.syncer == self._syncer:
            return False  # a delayed heartbeat of the current syncer may well show older versions
        if heartbeat.term < self.term:
            return False  # a superseded syncer is never followed anyway, and needs no warning
        if heartbeat.syncer in self._ignored:
            return True  # even if it catches up by merging other learners' work, its model is a different one
        held = self.public_model.versions()
        # A successor on the same storage would have a higher term.
        is_empty_rival = not heartbeat.versions and heartbeat.term == self.term
        if not (is_outdated(heartbeat.versions, held) or is_empty_rival):
            return False
        self._ignored.add(heartbeat.syncer)
        message = (
            f"ignoring a syncer of run {heartbeat.run} that has {sum(heartbeat.versions)} merges, because "
            f"{self.me.name} has {sum(held)}; stop that syncer and pass it the run's current --storage or --dir, or if "
            f"that is lost, {LOST_STORAGE_ADVICE}. To discard the newer merges instead, restart {self.me.name}"
        )
        log.warning("syncer_outdated", learner=self.me.name, term=heartbeat.term, message=message)
        return True

    def _on_heartbeat(self, heartbeat: SyncerHeartbeat, plane: Plane, now: float) -> None:
        if heartbeat.term < self.term:
            return
        self._is_ignoring_syncer = self.ignores(heartbeat)
        if self._is_ignoring_syncer:
            return
        if plane is Plane.BULK:
            self._on_bulk_heartbeat(heartbeat, now)
        else:
            self._on_control_heartbeat(heartbeat, now)

    def _on_bulk_heartbeat(self, heartbeat: SyncerHeartbeat, now: float) -> None:
        """Record how far the downlink lags. The content is not used, because it may be outdated.

        Example: the heartbeat that was sent at 20 s has arrived on the control plane, but the newest one on the bulk
        plane is from 15 s. The downlink has a backlog of 5 s, and only chunks from before 15 s can be known to be lost.
        """
        self._contact.bulk_heartbeat = heartbeat
        if self.public_model is None:
            return
        if heartbeat.syncer == self._syncer:  # the times of different syncers cannot be compared
            self.public_model.fetcher.drained_at = min(now, self._contact.drained_at)
        if not self._contact.has_backlog:
            self._downlink.note_caught_up()

    def _on_control_heartbeat(self, heartbeat: SyncerHeartbeat, now: float) -> None:
        was_seeding = self._contact.heartbeat is not None and not self._contact.heartbeat.versions
        if was_seeding and heartbeat.versions:
            self.join_request.make_due()  # the run has its starting weights, so it can admit learners now
        self._contact.receive(heartbeat, now)
        self.mailbox.post_heartbeat(heartbeat, now, is_pacer=heartbeat.pacer == self.me.who)
        self.mailbox.post_assignment(AssignmentSnapshot.of(heartbeat, self.me.who), now)
        if heartbeat.term > self.term:
            self.mailbox.metrics.resend()
        if self.phase is LearnerPhase.FINISHED:
            self.term = heartbeat.term
            return  # nothing is newer than the final model
        # Of two syncers with the same term, the one with the higher number wins.
        if (heartbeat.term, heartbeat.syncer) > (self.term, self._syncer):
            self._syncer = heartbeat.syncer
            self._enter_term(heartbeat.term)
        if self.public_model is None:
            return
        self.public_model.note_versions(heartbeat.versions, now)
        if heartbeat.state == "finished":
            self._finish_if_complete()
            return
        self.outbox.update_open_requests(heartbeat.calls, now)
        self._publish_requests()

    def _enter_term(self, term: int) -> None:
        """Rejoin after the syncer has restarted or been replaced. Its Welcome shows which fragments can be kept."""
        if self.term >= 0:
            log.info("term_changed", term=term, before=self.term)
        self.term = term
        if not self._joined:
            self._join_again()  # an incomplete download starts over
            return
        # The model and its unmerged work are kept. Only the old syncer's requests are obsolete.
        self.phase = LearnerPhase.JOINING
        self.outbox.drop()
        self.mailbox.drop_requests()
        self.join_request.restart()

    def _join_again(self) -> None:
        """Discard the public model and all unmerged work, and ask for membership."""
        self.phase = LearnerPhase.JOINING
        self.public_model = None
        self._drop_work()
        self.join_request.restart()

    def _drop_work(self) -> None:
        """Discard the syncer's open requests, all queued uploads, and the received fragments not yet in the model."""
        self.outbox.drop()
        self.mailbox.drop()
        self._outdated.clear()
        if (last := self._departure.last_deltas) is not None:
            last.cancel()

    def _on_request(self, request: DeltaRequest, now: float) -> None:
        if request.term == self.term and self.public_model is not None:
            self.outbox.add_request(request, now)
            self.public_model.note_version(request.fragment, request.version, now)
            self._publish_requests()

    def _publish_requests(self) -> None:
        """Pass the syncer's open delta requests to the training thread, which answers them after its next step."""
        if not self._is_learner:
            return
        if self.phase is not LearnerPhase.FOLLOWING:
            return  # no syncer would accept the answers
        if self._fetching_all:
            return  # the download will replace the anchors that the deltas would refer to
        requests = self.outbox.requests.values()
        self.mailbox.open_requests([request for request in requests if request.fragment not in self._outdated])

    # --- joining -----------------------------------------------------------------------------------------------------
    def _on_welcome(self, welcome: Welcome, now: float) -> None:
        heartbeat = self._contact.heartbeat
        if heartbeat is None:
            return  # the run's settings come with a heartbeat
        if self.phase is not LearnerPhase.JOINING:
            return  # Hellos are repeated, so the answers to several may arrive
        admitted = self.join_request.receive(welcome, heartbeat, now)
        if admitted is not None:
            self._heartbeats.begin(is_member=self._is_learner and welcome.verdict == "welcome")
            self._follow(admitted, welcome, heartbeat, now)

    def _on_notice(self, notice: Notice) -> None:
        if notice.kind in WARNING_NOTICES:
            log.warning(notice.kind, learner=self.me.name, message=notice.message)
        elif notice.kind in ("name_taken", "refused"):
            error = Occupied if notice.kind == "name_taken" else Refused
            raise error(f"run {self.me.run} rejects {self.me.name}: {notice.message}")
        elif notice.kind == "run_stopped":
            if not self._joined:
                raise RunStopped.of(self.me.run)
            self.mailbox.note_run_stopped()
        elif self.phase is not LearnerPhase.FOLLOWING:
            return  # the other notices restart the download, which is pointless during a join or after the end
        elif notice.kind == "reset":
            log.warning("reset_ordered", reason=notice.message)
            self._reset()
        elif notice.kind == "membership_lost":
            log.warning("membership_lost", reason=notice.message)
            self._join_again()

    def _follow(self, admitted: Admitted, welcome: Welcome, heartbeat: SyncerHeartbeat, now: float) -> None:
        """After admission, start downloading the missing parts of the public model and applying its updates."""
        plan = admitted.plan
        if self.public_model is None:
            # Frozen tensors and constant buffers never change, so only the first join fetches them.
            static_bytes = 0 if self._joined else plan.layout.static_bytes
            self.public_model = self.new_model(plan, admitted.settings.codec_down, self.term, static_bytes)
            self._fetching_all = True
            self.mailbox.connection.note_wait("the public model")
        else:
            self._outdated = self.public_model.resume(self.term, welcome.versions, welcome.digests)
            log.info("rejoined", term=self.term, fragments=plan.P, fragments_kept=plan.P - len(self._outdated))
        self.phase = LearnerPhase.FOLLOWING
        self.public_model.note_versions(heartbeat.versions, now)
        fetcher = self.public_model.fetcher
        fetcher.link.record_round_trip(self.join_request.round_trip_seconds or 0.0)
        fetcher.drained_at = min(now, self._contact.drained_at)
        self._downlink = Downlink(self.public_model, admitted.settings, heartbeat, now)
        if not self._joined:  # once the model trains, this thread must not read it
            self.join_request.begin_comparison(plan, welcome)
        self._publish_requests()
        self._finish_if_complete()

    def _take_own_parts(self, now: float) -> None:
        """During a join, copy the next parts of the local model that equal the run's, to avoid downloading them."""
        if not self.join_request.is_comparing:
            return
        self.mailbox.connection.note_progress(now)
        for part in self.join_request.compare():
            self._model.take_content(*part, now)
        if self._model.complete:
            self._complete_fetch()

    def new_model(self, plan: Plan, codec_down: str, term: int, static_bytes: int) -> PublicModel:
        """Create an empty copy of the public model. The mesh overrides this to hold only one rank's shards."""
        return PublicModel(plan, codec_down, term, static_bytes)

    # --- the public model --------------------------------------------------------------------------------------------
    def _on_fragment(self, message: Update | Keyframe, now: float) -> None:
        if message.term != self.term:
            return
        model = self._model
        was_fetching = model.is_fetching
        model.fetcher.clock_offset = self._contact.clock_offset
        if isinstance(message, Update):
            public = model.take_update(message, now)
            if public is not None:
                self.mailbox.note_merge(message.t, now)
        else:
            public = model.take_keyframe(message, now)
        self._measure_downlink(now, was_fetching=was_fetching)
        if not self._joined:
            self._report_join_progress(message, now)
        if self._fetching_all:
            if model.complete:
                self._complete_fetch()
        elif public is not None:
            self._deliver(message, public)
        self._finish_if_complete()

    def _deliver(self, last_chunk: Update | Keyframe, public: PublicFragment) -> None:
        """Pass a fragment's new version to the training thread."""
        fragment = last_chunk.fragment
        was_outdated = fragment in self._outdated
        # An update that an outage has held up must not overwrite a contributor's newer work (learner/exchange.py).
        is_delayed = isinstance(last_chunk, Update) and (last_chunk.delayed or was_outdated)
        self.mailbox.deliver([self._arrival(fragment, public, is_delayed=is_delayed)])
        if was_outdated:
            self._outdated.remove(fragment)
            self._publish_requests()

    def _measure_downlink(self, now: float, *, was_fetching: bool) -> None:
        """After each chunk, update what the heartbeats report about the downlink."""
        downlink = self._downlink
        has_backlog = self._contact.has_backlog
        if has_backlog or was_fetching:
            downlink.note_busy(self._syncer_heartbeat, now, has_backlog=has_backlog)
        else:
            downlink.note_idle()
        is_saturated = has_backlog or downlink.is_slow
        self._heartbeats.downlink = (downlink.rate, downlink.needed) if is_saturated else (0.0, 0.0)
        if (seconds := downlink.cycle_seconds) is not None:
            self._heartbeats.download_seconds = seconds

    def _report_join_progress(self, chunk: Update | Keyframe, now: float) -> None:
        """Restart the join timeout, unless this chunk brings the join no closer to its end."""
        downlink = self._downlink
        connection = self.mailbox.connection
        if downlink.is_slow and self._syncer_heartbeat.t >= downlink.may_adapt_until:
            # The syncer has had time to raise H, and the link still cannot keep up. Let the join time out.
            connection.note_slow_downlink(downlink.problem)
            return
        connection.note_slow_downlink("")
        # A broadcast counts as progress only while the fetched chunks are queued behind it.
        if chunk.is_addressed or self._contact.has_backlog:
            connection.note_progress(now)

    @property
    def _is_falling_behind(self) -> bool:
        """Whether updates are published faster than the downlink delivers them, so full fragments are not fetched."""
        if self._syncer_heartbeat.state != "running":
            return False  # the updates are about to stop, so any link catches up
        return self._downlink.is_slow and self._contact.has_backlog

    def _arrival(self, fragment: int, public: PublicFragment, *, is_delayed: bool = False) -> Arrival:
        return Arrival(fragment, self.term, public, public.part_of(self.me.who), is_delayed)

    def _complete_fetch(self) -> None:
        """Handle a complete download: finish the join, or deliver the whole model again after a reset."""
        fragments = tuple(self._model.fragments())
        self._fetching_all = False
        self.join_request.end_comparison()
        self._outdated.clear()
        self._finish_if_complete()
        if self._fetching_all:
            return  # the final model did not match its hash and is fetched again
        if self._joined:
            self.mailbox.deliver([self._arrival(p, public) for p, public in enumerate(fragments)], reset=True)
        else:
            self._finish_join(fragments)
        self._publish_requests()

    def _finish_join(self, fragments: tuple[PublicFragment, ...]) -> None:
        self._joined = True
        # A slow download fails the join only if the link was the cause, and only for a learner.
        is_link_at_fault = self._is_learner and self._downlink.is_bottleneck
        if not is_link_at_fault:
            self.mailbox.connection.note_slow_downlink("")
        plan, settings, task, t, weights_id = self._admitted
        # The pacer does not wait for the others' downloads, so they start at the step of the Welcome.
        joined = Joined(plan, settings, task, self.term, t, fragments, self._model.take_static(), weights_id)
        self.mailbox.post_joined(joined)

    def _reset(self) -> None:
        """Fetch every fragment again and discard all of this learner's unmerged work."""
        if self.public_model is not None:
            self._drop_work()
            self.public_model.want_all()
            self._fetching_all = True

    def _finish_if_complete(self) -> None:
        """If the run has finished and all final fragments are here, verify the hash and deliver the final model."""
        if self.phase is not LearnerPhase.FOLLOWING:
            return
        heartbeat = self._syncer_heartbeat
        model = self._model
        if heartbeat.state != "finished":
            return
        fragments = model.fragments()
        if not model.complete:
            return  # keyframes are still in flight
        if tuple(public.version for public in fragments) != heartbeat.versions:
            return  # the last updates are still in flight
        self.mailbox.connection.allow_time_for(4 * self.me.layout.parameters)
        own_hash = model.hash()
        if own_hash != heartbeat.model_hash:
            self._mismatches += 1
            if self._mismatches >= FINAL_TRIES:
                raise DilocoError(
                    f"the final model of run {self.me.run} was fetched {FINAL_TRIES} times, but its hash "
                    f"{own_hash[:16]} does not match the syncer's {heartbeat.model_hash[:16]}"
                )
            self._reset()
            return
        self.log_finished(own_hash)
        if heartbeat.missing_work:
            log.warning("work_missing", learner=self.me.name, message=heartbeat.missing_work)
        self.phase = LearnerPhase.FINISHED
        self._drop_work()
        self.mailbox.finish(fragments)

    def log_finished(self, model_hash: str) -> None:
        log.info("finished", model_hash=model_hash[:16])

    # --- sending -----------------------------------------------------------------------------------------------------
    def tick(
        self, now: float, *, control_connected: bool, bulk_connected: bool, traffic: ByteCounts
    ) -> Iterator[Message]:
        """Yield the control messages that are due. A message that cannot be sent becomes due again later.

        Call this method often, each time after passing the results of `take_captures` to `answer`. `control_connected`
        and `bulk_connected` are True while the broker accepts messages on that plane.
        """
        self._contact.exclude_pause(now)
        self._check_contact(now, connected=control_connected and bulk_connected)
        is_member = self._is_learner and self.join_request.admitted is not None
        if not control_connected:
            if not self._awaits_receipt(now) and self._departure.gives_up(now, is_member=is_member):
                self._heartbeats.warn_unconfirmed()
                self.over = True
            return
        self.outbox.log.update(self.outbox.sender.queued_bytes, now)
        if self.phase is LearnerPhase.JOINING:
            yield from self._hellos(now, bulk_connected=bulk_connected)
        elif self.phase is LearnerPhase.FOLLOWING:
            yield from self._heartbeats.due(self._model, traffic, now)
            yield from self._fetches(now)
        if is_member:
            yield from self._reports(traffic, now)
        else:  # the syncer expects no Goodbye
            self.over |= bool(self.mailbox.leaving)

    def _awaits_receipt(self, now: float) -> bool:
        return self._heartbeats.was_member and self._departure.awaits_receipt(now, self._notice_seconds)

    def _reports(self, traffic: ByteCounts, now: float) -> Iterator[Message]:
        """Yield the logged metrics, the last heartbeat and the Goodbye, as they become due.

        The Goodbye comes last, and only after close(), because the syncer of a finished run exits once all learners
        have left. Until then, the script can log an evaluation of the final model.
        """
        # `leaving` is read first, because a close() after the check for a receipt would skip the wait for it.
        may_leave = bool(self.mailbox.leaving) and not self._awaits_receipt(now)
        goodbye = self._departure.due_goodbye(now) if may_leave else None
        is_leaving = goodbye is not None
        is_finished = self.phase is LearnerPhase.FINISHED
        if is_leaving or self.phase is not LearnerPhase.JOINING:
            yield from self._heartbeats.metrics(now, is_finished=is_finished, is_last=is_leaving)
        if self.public_model is not None and (is_leaving or is_finished):
            yield from self._heartbeats.last(self.public_model, traffic, now)
        if goodbye is not None:
            yield goodbye

    def _fetches(self, now: float) -> Iterator[Fetch]:
        self._downlink.log.update(self._model.missing_bytes, now)
        if self.join_request.is_comparing:
            return  # the local model may already have what is missing
        # Keyframes are larger than updates, so a link that cannot carry the updates would only fall further behind.
        for request in self._model.requests(now, keyframes=not self._is_falling_behind):
            if not self._fetching_all:
                log.info("gap", fragment=request.fragment, version=request.version, fetches=request.what)
            yield Fetch(**self.me.sender, term=self.term, **vars(request))

    def heartbeat(self, now: float, traffic: ByteCounts) -> Message | None:
        """Return the message that keeps the syncer from timing this learner out, if it expects one.

        This changes no state, so a second thread may call it while `tick` is delayed by a long computation.
        """
        model = self.public_model  # read once, because the network thread may discard it at any time
        if self.over:
            return None
        if self.phase is LearnerPhase.FOLLOWING and model is not None:
            return self._heartbeats.current(model, traffic, now)
        return self.me.hello if self.join_request.is_seeding else None

    def _check_contact(self, now: float, *, connected: bool) -> None:
        """Warn about a silent syncer or broker, and fail the session after the orphan timeout."""
        if not self._joined:
            self._contact.note_connected(now)  # the join has its own timeout and messages
            return
        if connected:
            self._contact.note_connected(now)
        if self.phase is LearnerPhase.FINISHED:
            return  # it has the final model, so the syncer is free to exit
        if (orphan := self._contact.orphan_error(now)) is not None:
            self.mailbox.fail(orphan)
        if not self.mailbox.leaving:
            self._contact.log_silence(now)

    def _hellos(self, now: float, *, bulk_connected: bool) -> Iterator[Message]:
        """Yield a due join request, but only once the bulk connection works too, or the download would be lost."""
        if self._contact.is_busy(now):
            self.mailbox.connection.note_wait(BUSY_SYNCER)
        elif self._contact.heartbeat is None:
            self.mailbox.connection.note_wait("a heartbeat from the syncer")
        elif not (bulk_connected and self._contact.has_heartbeats_on_both_planes):
            self.mailbox.connection.note_wait("its bulk connections to the broker")
        else:
            yield from self.join_request.hello(now)

    def take_captures(self, now: float) -> Iterator[tuple[Fragment, Capture]]:
        """Yield the training thread's fragment copies that the syncer still wants, for encoding as deltas.

        Also queues the last deltas of a leaving learner. A requested reset to the global model drops both.
        """
        if self.mailbox.take_reset_request() and self.phase is not LearnerPhase.FINISHED:
            self._reset()
        for capture in self.mailbox.take_captures():
            if self.outbox.wanted(capture.request):
                yield self._admitted.plan.fragments[capture.request.fragment], capture
        last = self._departure.due_last_deltas(now, self._outdated, is_current=self._has_mergeable_work)
        is_admitted = self.phase is LearnerPhase.FOLLOWING  # False until a new syncer has sent its Welcome
        if last is not None and is_admitted:
            last.upload(self._encode_last)

    @property
    def _has_mergeable_work(self) -> bool:
        """Whether the run could still merge this learner's work."""
        if self.phase is LearnerPhase.FINISHED:
            return False
        # A lost membership or a reset has discarded the anchors that its deltas would refer to.
        return self.public_model is not None and not self._fetching_all

    def _encode_last(self, capture: Capture) -> list[Delta]:
        fragment = self._admitted.plan.fragments[capture.request.fragment]
        deltas = self.encode(fragment, self._admitted.settings.codec_up, capture)
        return [replace(delta, term=self.term) for delta in deltas]

    def answer(self, fragment: Fragment, capture: Capture, now: float) -> None:
        """Encode a copied fragment as a delta, and queue its chunks. The time from `now` on counts as upload time."""
        try:
            deltas = self.encode(fragment, self._admitted.settings.codec_up, capture)
        except Malformed as error:
            self._refuse_nonfinite(error)
            return
        self.outbox.answer(capture.request, deltas, now)
        self._heartbeats.note_answer()

    def _refuse_nonfinite(self, error: Malformed) -> None:
        self.reject(error)
        self.mailbox.report_nonfinite()
        if (last := self._departure.last_deltas) is not None:
            last.cancel()

    def encode(self, fragment: Fragment, codec: str, capture: Capture) -> list[Delta]:
        """Encode a copied fragment as delta chunks, or raise Malformed if it is non-finite. The mesh overrides this."""
        return encode_answer(self.me, fragment, codec, capture)

    # --- bulk --------------------------------------------------------------------------------------------------------
    @property
    def busy(self) -> bool:
        """Whether bulk messages are waiting to be sent."""
        return self.outbox.sender.busy

    def next_bulk(self, now: float) -> Upload | None:
        """Return the next bulk message to send, or None. The same message is returned until it is passed to `sent`.

        Version 0 and last deltas are encoded on demand, so this call may read the user's model from the network thread.
        They are queued only while the training thread blocks in join() or close().
        """
        try:
            return self.outbox.sender.peek(now)
        except Malformed as error:  # last deltas are encoded only now
            self._refuse_nonfinite(error)
            return None

    def sent(self, message: Message, now: float) -> None:
        if isinstance(message, Upload):
            self.outbox.sender.sent(message, now)
            if isinstance(message, Seed) and not message.is_marker:
                self.mailbox.connection.note_progress(now)
        elif isinstance(message, Goodbye):
            self.over = True
