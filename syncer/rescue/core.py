"""Protocol core of a rescue: surveys the learners, then downloads and verifies the selected copies. No I/O."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ...common.errors import Malformed, PeerLost, SettingError
from ...common.net.frames import Assembly
from ...common.net.messages import (
    FETCH_WINDOW,
    Hello,
    Inventory,
    LearnerHeartbeat,
    Message,
    Seed,
    Survey,
    SyncerHeartbeat,
    Welcome,
)
from ...common.tensors.digests import digest
from ..status.rejections import SENDERS
from .vote import Decision, Witness, decide

SURVEY_SECONDS = 0.5
GATHER_SECONDS = 3.0
"""The survey lasts until no new learner has appeared for this long."""
LIVE_SECONDS = 3 * SILENT_HEARTBEATS * HEARTBEAT_SECONDS
"""A learner that still reports a syncer after this long is hearing a live one, not remembering a dead one."""
RETRY_SECONDS = 2.0
DEAD_SECONDS = 10.0
"""A donor without any message for this long is replaced, if another learner has the same copy."""
PARALLEL_DOWNLOADS = 4


@dataclass
class _Download:
    part: int
    assembly: Assembly
    progress_at: float
    requested: set[int] = field(default_factory=set)
    requested_at: float = -math.inf
    retry_seconds: float = RETRY_SECONDS


class RescueCore:
    """Takes messages and the time, and produces surveys until `is_complete`.

    Args:
        run: The run's name.
        exclude: Learners whose copies are ignored.
        timeout_seconds: How long to wait for inventories, and for each chunk.
        now: The time, in seconds.
        stored: The versions that an ordinary recovery would restore; empty if it would fail.
    """

    def __init__(
        self, run: str, exclude: Collection[str], timeout_seconds: float, now: float, stored: Sequence[int] = ()
    ) -> None:
        self._stored = stored
        self.decision: Decision | None = None
        self.heartbeat: dict[str, LearnerHeartbeat] = {}
        self.warnings: list[str] = []
        self.verified: list[tuple[int, memoryview]] = []
        """(part, content) for the caller to take. A later entry replaces an earlier one for the same part."""
        self._run, self._exclude, self._timeout_seconds = run, exclude, timeout_seconds
        self._began_at = self._newcomer_at = self._survey_at = now
        self._heartbeat: SyncerHeartbeat | None = None
        self._heard_at: dict[str, float] = {}
        self._hellos: dict[str, Hello] = {}
        self._answers: dict[str, Witness | None] = {}
        self._offers: dict[str, tuple[int, int]] = {}
        """Name -> incarnation and epoch of the learners that offered a copy."""
        self._with_syncer: set[str] = set()
        self._downloads: dict[str, _Download] = {}
        self._failed: set[str] = set()
        self._held: dict[int, str] = {}
        """Part -> digest of its verified content."""

    @property
    def is_complete(self) -> bool:
        return self.decision is not None and not self._missing(self.decision)

    def receive(self, message: Message, now: float) -> None:
        """Handle one message. Raises SettingError if the run has a live syncer."""
        if isinstance(message, SyncerHeartbeat):
            if self._heartbeat not in (None, message):  # the broker replays a dead syncer's last heartbeat
                raise self._served("its heartbeats arrive here")
            self._heartbeat = message
        if not isinstance(message, LearnerHeartbeat | Hello | Inventory | Seed):
            return
        if isinstance(message, Hello) and message.role != "learner":
            return
        if message.name not in self._heard_at:
            if len(self._heard_at) >= SENDERS:
                return
            self._newcomer_at = now
        self._heard_at[message.name] = now
        if isinstance(message, LearnerHeartbeat):
            self.heartbeat[message.name] = message
        elif isinstance(message, Hello):
            self._hellos[message.name] = message
        elif isinstance(message, Seed):
            self._take_chunk(message, now)
        elif self.decision is None and message.name not in self._answers:
            self._take_inventory(message)
            self._survey_at = now if message.name in self._answers else self._survey_at  # acknowledge it

    def tick(self, now: float) -> Iterator[Survey]:
        """Yield the surveys that are due. Raises SettingError or PeerLost if the run cannot be rescued."""
        if now >= self._survey_at:  # also during the download, so that no learner gives up on the run
            self._survey_at = now + SURVEY_SECONDS
            yield Survey(run=self._run, received=tuple(self._heard_at if self.decision else self._answers))
        self.decision = self.decision or self._close_survey(now)
        if self.decision is not None:
            self._replace_silent_donors(self.decision, now)
            self.decision = self._reconsider(self.decision)
            yield from self._requests(self.decision, now)

    def resets(self) -> Iterator[Welcome]:
        """Yield a reset for each learner whose copy was rejected. A syncer would only compare its version digests."""
        trusted = {witness.name for witness in self.decision.witnesses} if self.decision else set()
        for name, (incarnation, epoch) in self._offers.items():
            if name not in trusted | self._failed:
                reason = "`diloco rescue` did not accept its copy of the model"
                yield Welcome(
                    run=self._run, name=name, incarnation=incarnation, epoch=epoch, verdict="reset", reason=reason
                )

    def _served(self, evidence: str) -> SettingError:
        return SettingError(
            f"run {self._run} has a live syncer ({evidence}); if that syncer has lost its storage, stop it first"
        )

    def _take_inventory(self, inventory: Inventory) -> None:
        name, hello = inventory.name, self._hellos.get(inventory.name)
        self._with_syncer.discard(name)
        if inventory.has_syncer and name not in self._exclude:
            self._with_syncer.add(name)
        elif not (inventory.copies or inventory.has_syncer):
            self._answers[name] = None
        elif inventory.copies and hello is not None and hello.who == inventory.who:
            self._offers[name] = inventory.incarnation, inventory.epoch
            try:
                self._answers[name] = None if name in self._exclude else Witness.of(hello, inventory)
            except (Malformed, SettingError) as error:
                self._answers[name] = None
                self.warnings.append(f"{name} was ignored: {error}")

    def _close_survey(self, now: float) -> Decision | None:
        witnesses = [witness for witness in self._answers.values() if witness is not None]
        silent, elapsed = (
            sorted(self._heard_at.keys() - self._answers.keys() - set(self._exclude)),
            now - self._began_at,
        )
        if self._with_syncer and elapsed >= min(LIVE_SECONDS, self._timeout_seconds):
            raise self._served(f"{min(self._with_syncer)} receives its heartbeats")
        is_open = silent or not (witnesses or self._stored) or now - self._newcomer_at < GATHER_SECONDS
        if is_open and elapsed < self._timeout_seconds:
            return None
        self.warnings += [f"{name} was ignored: it did not answer within --timeout" for name in silent]
        decision = decide(witnesses) if witnesses else None
        pairs = zip(decision.copies if decision else (), self._stored, strict=False)
        if self._stored and all(copy.version <= version for copy, version in pairs):
            raise SettingError(
                f"the storage of run {self._run} is intact and no learner is ahead of it, so there is nothing to "
                "rescue; start `diloco syncer` with the same --dir and --storage"
            )
        if decision is None:
            raise PeerLost(
                f"no learner of run {self._run} offered a complete copy of the model in {self._timeout_seconds:g} s; "
                "check --broker and --run, or, if all learners have exited, start a new run with --init and the "
                "parameters that one of them saved"
            )
        return decision

    # --- download ----------------------------------------------------------------------------------------------------
    def _missing(self, decision: Decision) -> list[int]:
        return [p for p, copy in enumerate(decision.copies) if self._held.get(p) != copy.content_digest]

    def _donors(self, decision: Decision, part: int) -> list[Witness]:
        return [witness for witness in decision.holders(part) if witness.name not in self._failed]

    def _fail(self, name: str, reason: str) -> None:
        self._failed.add(name)
        self.warnings.append(f"the upload of fragment {self._downloads.pop(name).part} from {name} failed: {reason}")

    def _take_chunk(self, chunk: Seed, now: float) -> None:
        download = self._downloads.get(chunk.name)
        if self.decision is None or download is None:
            return
        if chunk.fragment != download.part or chunk.chunk not in download.requested:
            return
        # Chunks arrive in order, so the earlier ones are lost and go into the next request.
        download.requested = {later for later in download.requested if later > chunk.chunk}
        download.progress_at = now
        expected = self.decision.copies[download.part].content_digest
        if chunk.size != download.assembly.size:
            self._fail(chunk.name, "it has the wrong size")
        elif download.assembly.add(chunk):
            if digest(download.assembly.payload) != expected:
                self._fail(chunk.name, "the content does not match its digest")
                return
            del self._downloads[chunk.name]
            self._held[download.part] = expected
            self.verified.append((download.part, download.assembly.payload))

    def _replace_silent_donors(self, decision: Decision, now: float) -> None:
        for name, download in list(self._downloads.items()):
            is_dead = now - max(self._heard_at[name], download.progress_at) >= DEAD_SECONDS
            is_stuck = now - download.progress_at >= self._timeout_seconds
            if is_stuck or (is_dead and len(self._donors(decision, download.part)) > 1):
                self._fail(name, "it stopped sending")

    def _reconsider(self, decision: Decision) -> Decision:
        """Vote again if nobody is left to upload a selected copy. Until then, the votes of failed donors count."""
        if not self._failed or all(self._donors(decision, p) for p in self._missing(decision)):
            return decision
        remaining = [witness for witness in decision.witnesses if witness.name not in self._failed]
        if remaining:
            revised = decide(remaining)
            if all(new.version >= old.version - 1 for new, old in zip(revised.copies, decision.copies, strict=True)):
                self._downloads.clear()
                return Decision(revised.witnesses, decision.outvoted, revised.copies, decision.epoch, revised.t)
        raise PeerLost(
            f"every learner with a current copy ({', '.join(sorted(self._failed))}) failed to upload it; "
            "run `diloco rescue` again, on a slow link with a higher --timeout"
        )

    def _requests(self, decision: Decision, now: float) -> Iterator[Survey]:
        plan = decision.witnesses[0].plan
        for p in self._missing(decision):
            if len(self._downloads) < PARALLEL_DOWNLOADS and all(d.part != p for d in self._downloads.values()):
                idle = [witness.name for witness in self._donors(decision, p) if witness.name not in self._downloads]
                size = 4 * plan.fragments[p].length if p < plan.P else plan.layout.static_bytes
                if idle:
                    self._downloads[idle[0]] = _Download(p, Assembly(size), now)
        for witness in decision.witnesses:
            if (download := self._downloads.get(witness.name)) is None:
                continue
            if not download.requested:
                chunks = sorted(download.assembly.missing)[:FETCH_WINDOW]
            elif now - max(download.requested_at, download.progress_at) >= download.retry_seconds:
                # Repeat one chunk, since copies of the whole window would block a link that is only slow.
                chunks = [max(download.requested)]
                download.retry_seconds = min(2 * download.retry_seconds, self._timeout_seconds / 3)
            else:
                continue
            download.requested.update(chunks)
            download.requested_at = now
            yield Survey(run=self._run, donor=witness.hello.who, fragment=download.part, chunks=tuple(chunks))
