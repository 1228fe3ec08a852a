"""The first stage of a new run: obtain version 0 of the model. It uses no sockets or clocks.

Unless --init supplies the weights, exactly one learner is chosen to upload its own, and is replaced if it misses 3
heartbeats. The run starts at the progress of that learner's checkpoint, so the most advanced one is chosen. All
learners repeat their Hellos until the `SyncerCore` that follows this stage admits them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path

from torch import Tensor

from ...common.config import CHUNK_BYTES, SLOWEST_LOCAL_BYTES_PER_SECOND
from ...common.errors import FINISHED_CHECKPOINT, Malformed, SettingError
from ...common.net.messages import (
    Chunked,
    Delta,
    Hello,
    Message,
    Metrics,
    Seed,
    SyncerHeartbeat,
    Who,
)
from ...common.net.transfer import Assembly
from ...common.tensors.digests import digest
from ...common.tensors.flat_vectors import bytes_of
from ...common.tensors.fragments import Plan
from ..model import spill
from ..model.global_model import GlobalModel
from ..rounds.membership import MAX_WAITING, SILENCE_SECONDS
from ..status.tracker import SyncerState
from .actions import PublishStatus
from .admission import layout_of, plan_for
from .heartbeats import UrgentState
from .leader import Leader, Reply, SyncerPhase
from .start_gate import EXPECTED_SECONDS, StartGate
from .time_limit import TimeLimit

STUCK_SECONDS = 60.0
"""The learner that uploads the initial model is replaced permanently if it sends Hellos but no chunk for this long."""
STUCK_NAMES = 1000
COPIES = 2
"""Minimum number of f32 model copies in the syncer: the global model and the error feedback."""

ModelReader = Callable[[Plan, Path, GlobalModel | None], tuple[list[Tensor], bytes]]
"""Reads the fragments and the static bytes of a model file, like `read_model`. Raises SettingError."""


class VectorAssembly(Assembly):
    """Collects an f32 vector within the memory budget. After lost chunks, every fragment can be incomplete at once."""

    vector: Tensor
    """The assembled f32 vector; available once no chunk is missing."""
    _writer: spill.VectorWriter | None = None

    def _store(self, message: Chunked) -> None:
        try:
            self._writer = self._writer or spill.VectorWriter(self.size // 4)
            self._writer.write(message.chunk * CHUNK_BYTES, message.payload)
            if len(self.missing) == 1:
                self.vector = self._writer.finish()
                self._payload = bytes_of(self.vector)
        except OSError as error:  # the chunk stays missing, so it is sent again
            raise Malformed("disk", spill.describe_failure(error)) from error


class SeedAssembly:
    """The chunks of the initial model (version 0) that have arrived from the learner chosen to upload it."""

    def __init__(self, who: Who, plan: Plan, now: float) -> None:
        self.who = who
        self.plan = plan
        self.heard_at = self.progress_at = now
        """When the uploading learner last sent any message (`heard_at`), and a chunk (`progress_at`)."""
        self.parts = [*(VectorAssembly(f.length * 4) for f in plan.fragments), Assembly(plan.layout.static_bytes)]
        self.size = sum(part.size for part in self.parts)
        self.stuck_seconds = STUCK_SECONDS + max(part.size for part in self.parts) // SLOWEST_LOCAL_BYTES_PER_SECOND
        """How long no chunk may arrive. The learner reads and hashes each part before it sends the first chunk."""

    @property
    def missing(self) -> tuple[int, ...]:
        return tuple(p for p, part in enumerate(self.parts) if part.missing)


class Candidates:
    """Chooses the learner with the most advanced checkpoint, once `expected` have arrived or the wait has timed out."""

    def __init__(self, expected: int) -> None:
        self._expected = expected
        self._arrived: set[str] = set()
        self._deadline = math.inf
        self._offers: dict[str, tuple[float, float]] = {}
        """By name, in order of arrival: the `start_fraction` of a learner that may upload, and when it was heard."""

    def note_arrival(self, name: str, now: float) -> None:
        self._deadline = min(self._deadline, now + EXPECTED_SECONDS)
        if len(self._arrived) < self._expected:
            self._arrived.add(name)

    def note_offer(self, hello: Hello, now: float) -> None:
        offers = {name: each for name, each in self._offers.items() if now - each[1] < SILENCE_SECONDS}
        self._offers = offers
        if hello.name in offers or len(offers) < MAX_WAITING:
            offers[hello.name] = hello.provenance.start_fraction, now

    def offer(self, hello: Hello, now: float) -> bool:
        """Record that a learner offers its weights, and return whether it is chosen. The earliest wins a tie."""
        self.note_offer(hello, now)
        offers = self._offers
        is_gathering = len(self._arrived) < self._expected and now < self._deadline
        if is_gathering or hello.name != max(offers, key=lambda name: offers[name][0]):
            return False
        del offers[hello.name]  # if its upload fails, the others must not wait for it
        return True


class Seeding:
    """Obtains a new run's initial model (version 0) from one of its learners, or from the --init file.

    Once `model` is set, the caller stores it and builds a `SyncerCore`.
    """

    def __init__(self, leader: Leader, read_init: ModelReader) -> None:
        self.model: GlobalModel | None = None
        """The run's initial model (version 0); None until it is complete."""
        self.source = ""
        """The name of the learner, or the path of the file, that supplied version 0."""
        self._leader = leader
        self._config = leader.config
        self._read_init = read_init
        self._state = UrgentState(steps=0 if leader.config.open_length else leader.config.settings.steps)
        self._upload: SeedAssembly | None = None
        """The partly received initial model; None while no learner is chosen to upload it."""
        may_resume = self._config.task is None and self._config.init is None
        self._candidates = Candidates(self._config.learners if may_resume else 0)
        self.gate = StartGate(self._config, leader.actions)
        """Counts the learners of --wait-for. Any of them may have the checkpoint, so none is chosen before the last."""
        self._awaits_all = may_resume and self._config.wait_for > 1
        self._dismisses_learners = False
        self._stuck: set[str] = set()
        """Names of learners that were chosen to send version 0 and stopped sending."""

    @property
    def upload_bytes(self) -> int:
        """The size of the model that is being uploaded; 0 if none is."""
        return self._upload.size if self._upload else 0

    def receive(self, message: Message, now: float, real: float) -> None:
        """Handle one message. An invalid message is reported, and has no other effect."""
        try:
            self._dispatch(message, now, real)
        except Malformed as error:
            self._leader.reject(message, error)

    def _dispatch(self, message: Message, now: float, real: float) -> None:
        match message:
            case _ if message.run != self._config.settings.run:
                raise Malformed("run", f"a {message.KIND} of {message.run}")
            case Hello() if self._dismisses_learners:
                self._leader.ask_to_leave(message.who)
            case _ if self._leader.ended:
                pass
            case Hello():
                self._hello(message, now)
            case Seed():
                self._leader.acknowledge(message, self.add_chunk(message, now))
            case SyncerHeartbeat():
                self._leader.receive_heartbeat(message, real)
            case Delta() | Metrics():
                raise Malformed("early", "the run has no version 0 yet")

    def _hello(self, hello: Hello, now: float) -> None:
        previous = self._upload
        reply = self.reply(hello, now)
        upload = self._upload
        if reply.verdict == "seed" and upload and (init := self._complete_init(hello)):
            self._load_init(init, upload)
        elif reply.verdict == "refused":
            self._refuse(hello.who, reply.reason)
        else:
            if upload is not None and upload is not previous:
                self._leader.actions.event("seeding", learner=hello.name)
            self._leader.welcome(hello.who, reply, upload.plan if upload else None)

    def _complete_init(self, hello: Hello) -> Path | None:
        """Return --init if it makes an upload unnecessary. A saved adapter does not: it lacks the frozen tensors."""
        return None if hello.provenance.adapter_config else self._config.init

    def reply(self, hello: Hello, now: float) -> Reply:
        """Answer a join request, asking for the initial model if no other learner is uploading it. Raises Malformed."""
        if hello.role == "observer" or not hello.bulk_connected:
            return Reply("wait", "the run has no version 0 yet")
        if self._config.init is not None:  # its weights replace those of any checkpoint
            hello = replace(hello, provenance=replace(hello.provenance, start_fraction=0.0, start_delay=0.0))
        if hello.share_model and hello.provenance.start_fraction == 1:
            return Reply("refused", FINISHED_CHECKPOINT)
        self._candidates.note_arrival(hello.name, now)
        if self._awaits_all:
            reason = self.gate.hold(hello, now)
            self._awaits_all = len(self.gate.waiting) < self._config.wait_for
            if hello.share_model:
                self._candidates.note_offer(hello, now)
            if self._awaits_all:
                return Reply("wait", reason, countdown=round(1000 * now))
        if self._upload is not None and self._has_lapsed(self._upload, now):
            self._upload = None
        if self._upload is None and not (hello.share_model or self._complete_init(hello)):
            return Reply("wait", "no learner has offered the initial weights yet; to upload yours, pass --share-model")
        if self._upload is None and hello.name in self._stuck:
            return Reply("wait", "you were chosen to send version 0 and did not; another learner will send it")
        if self._upload is None and not self._candidates.offer(hello, now):
            # The clock always changes, so the learner does not time out.
            return Reply("wait", "another learner may have a later checkpoint", countdown=round(1000 * now))
        if self._upload is None:
            try:
                plan = plan_for(layout_of(hello), self._config.settings)
                copies = COPIES + bool(self._config.settings.outer_momentum)
                spill.check_capacity(plan, copies, self._config.directory, self._config.memory_gb)
            except SettingError as error:
                return Reply("refused", str(error))
            self._upload = SeedAssembly(hello.who, plan, now)
        if self._upload.who != hello.who:
            left = sum(len(part.missing) for part in self._upload.parts)
            return Reply("wait", f"{self._upload.who[0]} is sending version 0, {left} chunks left", countdown=left)
        self._upload.heard_at = now
        return Reply("seed", missing=self._upload.missing)

    def _has_lapsed(self, upload: SeedAssembly, now: float) -> bool:
        """Whether to replace the learner that uploads the initial model, because it is silent or sends no chunks."""
        if now - upload.progress_at >= upload.stuck_seconds and len(self._stuck) < STUCK_NAMES:
            self._stuck.add(upload.who[0])
            return True
        return now - upload.heard_at >= SILENCE_SECONDS

    def add_chunk(self, message: Seed, now: float) -> Collection[int]:
        """Add one chunk of version 0, and return the chunks that its part still lacks.

        Raises:
            Malformed: The chunk or the completed model is invalid.
        """
        upload = self._upload
        if upload is None or upload.who != message.who:
            raise Malformed("stranger", "not chosen to send version 0")
        upload.heard_at = now
        if message.fragment >= len(upload.parts):
            raise Malformed("fragment", f"{message.fragment}")
        part = upload.parts[message.fragment]
        if message.is_marker:
            return part.missing
        upload.progress_at = now
        if part.missing and part.add(message) and digest(part.payload) != message.digest:
            upload.parts[message.fragment] = type(part)(part.size)
            raise Malformed("digest", f"version 0 of fragment {message.fragment}")
        if not upload.missing:
            self._complete(upload)
        return part.missing

    def _complete(self, upload: SeedAssembly) -> None:
        self._upload = None  # even if what follows fails
        vectors = [part.vector for part in upload.parts if isinstance(part, VectorAssembly)]
        try:
            model = GlobalModel.from_version_zero(upload.plan, self._config.settings, vectors, upload.parts[-1].payload)
        except Malformed as error:
            self._leader.welcome(upload.who, Reply("refused", f"your model cannot be version 0: {error}"))
            raise
        if self._config.init is None:
            self.model = model
            self.source = upload.who[0]
        else:
            self._load_init(self._config.init, upload, model)

    def _load_init(self, path: Path, upload: SeedAssembly, learners_model: GlobalModel | None = None) -> None:
        """Read version 0 from the --init file, or refuse the chosen learner if the file does not fit its model."""
        self._upload = None
        try:
            vectors, static = self._read_init(upload.plan, path, learners_model)
            self.model = GlobalModel.from_version_zero(upload.plan, self._config.settings, vectors, static)
        except (SettingError, Malformed) as error:
            self._refuse(upload.who, str(error))
        else:
            self.source = str(path)
            self._leader.welcome(upload.who, Reply("wait", "version 0 has just been read"))

    def _refuse(self, who: Who, reason: str) -> None:
        self._leader.actions.event("refused", learner=who[0], reason=reason)
        self._leader.welcome(who, Reply("refused", reason))

    def stop(self, now: float, *, dismisses_learners: bool) -> None:
        """Exit at once, since there is nothing to save."""
        self._dismisses_learners = dismisses_learners
        if dismisses_learners:
            for who in {*self.gate.waiting, *([self._upload.who] if self._upload else [])}:
                self._leader.ask_to_leave(who)
        self._send_heartbeat(SyncerPhase.STOPPING, now)
        self._leader.end()

    def idle_seconds(self, real: float) -> float:
        """Return the seconds until the next `tick` is due."""
        return self._leader.heartbeats.due_in(self._state, real)

    def tick(self, now: float, real: float) -> None:
        """Publish a heartbeat and the status, if they are due."""
        if self.idle_seconds(real) <= 0 and not self._leader.ended:
            self._leader.heartbeats.sent(self._state, real)
            self._send_heartbeat(self._phase, now)
            if self._awaits_all:
                self.gate.drop_silent(now)
            self.update_status(now, real)
            self._leader.actions.append(PublishStatus())

    @property
    def _phase(self) -> SyncerPhase:
        return SyncerPhase.SEEDING if self._upload else SyncerPhase.WAITING

    def _send_heartbeat(self, phase: SyncerPhase, now: float) -> None:
        heartbeat = self._leader.heartbeats.build(
            state=phase.value,
            t=self._config.settings.start_step,
            steps=self._state.steps,
            step_seconds=0.0,
            time_budget=TimeLimit(self._config.max_time, unix_offset=0.0).budget(),
            sent_at=now,
        )
        self._leader.send_heartbeat(heartbeat)

    def update_status(self, now: float, real: float) -> None:
        """Replace the leader's `status.latest`, and log the advice that is due."""
        leader = self._leader
        upload = self._upload
        state = SyncerState(
            phase="stopped" if leader.ended else self._phase.value,
            start_wait="" if leader.ended else self.gate.status,
            steps=self._state.steps,
            seeder=upload.who[0] if upload else "",
            seed_progress_at=upload.progress_at if upload else 0.0,
            broker_problem=leader.health.broker_problem,
        )
        with leader.guard.optional("status"):
            for advice in leader.status.update(state, None, now, real) or ():
                leader.actions.warn(advice.kind, message=advice.message)
