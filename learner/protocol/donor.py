"""The learner's side of `diloco rescue`: describes its copy of the global model, and uploads parts on request.

It reads only the public model, never the one that is being trained, so training continues during a rescue.
"""

from __future__ import annotations

import math
import weakref
from collections import deque
from dataclasses import replace
from tempfile import SpooledTemporaryFile

from ...common.config import HEARTBEAT_SECONDS, SILENT_HEARTBEATS
from ...common.log import get_logger
from ...common.net.frames import split
from ...common.net.messages import MAX_RESCUED_FRAGMENTS, Hello, Inventory, Seed, Survey, SyncerHeartbeat
from ...common.tensors.digests import digest
from ...common.tensors.flat_vectors import bytes_of
from ..state.identity import Identity
from ..state.mailbox import Capture, Joined, PublicFragment
from .public_model import PublicModel

log = get_logger("learner")

STATIC_MEMORY_BYTES = 2**24
"""Larger static parts are kept in a temporary file."""


class Donor:
    """What a learner remembers in case the run's storage is lost."""

    def __init__(self, me: Identity) -> None:
        self.replies: list[Hello | Inventory] = []
        self.chunks: deque[Seed] = deque()
        self._me = me
        self._heartbeat: SyncerHeartbeat | None = None
        self._heartbeat_at, self._t = -math.inf, 0
        self._weights_id = self._static_digest = ""
        self._static = SpooledTemporaryFile(STATIC_MEMORY_BYTES)  # noqa: SIM115 closed by the finalizer
        weakref.finalize(self, self._static.close)
        self._tokens_from: dict[int, int] = {}
        """Fragment -> start of the interval of its newest delta."""
        self._merged: dict[int, tuple[int, int]] = {}
        """Fragment -> the tokens merged into it, and the end of the last merged interval."""
        self._digests: dict[tuple[int, str], str] = {}
        """(fragment, version digest) -> digest of the content."""
        self._upload: tuple[int, memoryview] | None = None

    def note_join(self, joined: Joined) -> None:
        """Keep the run's static tensors. Those in the model may have a different dtype, and training changes them."""
        self._weights_id = joined.weights_id
        try:
            self._static.write(joined.static)
            self._static.flush()
        except OSError as error:
            message = f"`diloco rescue` cannot get the frozen tensors from this learner ({error}); set TMPDIR"
            log.warning("static_not_kept", learner=self._me.name, message=message)
        else:
            self._static_digest = digest(joined.static)

    def note_heartbeat(self, heartbeat: SyncerHeartbeat, now: float) -> None:
        if heartbeat.versions and heartbeat != self._heartbeat:  # the broker repeats a dead syncer's last heartbeat
            self._heartbeat, self._heartbeat_at, self._t = heartbeat, now, max(self._t, heartbeat.t)
            self._upload, self._digests = None, {}
            self.chunks.clear()
        elif self._heartbeat is None:  # the syncer may die between seeding and its first heartbeat with versions
            self._heartbeat = heartbeat

    def note_capture(self, capture: Capture) -> None:
        self._tokens_from[capture.call.fragment] = capture.since.tokens

    def note_update(self, fragment: int, public: PublicFragment, t: int) -> None:
        self._t = max(self._t, t)
        if (own := public.part_of(self._me.who)) is not None:
            merged, mark = self._merged.get(fragment, (0, 0))
            start = max(mark, self._tokens_from.get(fragment, own.tokens))
            self._merged[fragment] = merged + max(0, own.tokens - start), own.tokens

    def answer(self, survey: Survey, model: PublicModel | None, epoch: int, tokens: int, now: float) -> bool:
        """Queue the answer to a survey. Returns whether this learner takes part, that is, has no live syncer."""
        has_syncer = now - self._heartbeat_at < SILENT_HEARTBEATS * HEARTBEAT_SECONDS
        if has_syncer or model is None or not model.complete or model.plan.P > MAX_RESCUED_FRAGMENTS:
            model = None
        if survey.donor is None and self._me.name not in survey.received:
            inventory = Inventory(**self._me.sender, epoch=max(0, epoch), tokens=tokens, has_syncer=has_syncer)
            if model is None or self._heartbeat is None:
                self.replies = [inventory]
            else:
                self.replies = [self._me.hello, self._describe(inventory, model, self._heartbeat)]
        elif survey.donor is None:
            self._digests.clear()  # a later rescue must see the content as it is then
        elif survey.donor == self._me.who and model is not None and survey.fragment <= model.plan.P:
            if self._upload is None or self._upload[0] != survey.fragment:
                self._upload = survey.fragment, self._content(model, survey.fragment)
            header = self._me.sender | {"epoch": epoch, "fragment": survey.fragment, "digest": ""}
            self.chunks = deque(Seed(**header, **part) for part in split(self._upload[1], survey.chunks))
        return not has_syncer

    def next(self) -> Seed | None:
        return self.chunks.popleft() if self.chunks else None

    def _describe(self, inventory: Inventory, model: PublicModel, heartbeat: SyncerHeartbeat) -> Inventory:
        held = list(enumerate(model.fragments()))
        for p, public in held:
            if (p, public.digest) not in self._digests:
                self._digests[p, public.digest] = digest(self._content(model, p))
        copies = [(public.version, public.digest, self._digests[p, public.digest]) for p, public in held]
        return replace(
            inventory,
            t=self._t,
            settings=heartbeat.settings,
            task=heartbeat.task,
            data_hash=heartbeat.data_hash,
            starters=heartbeat.starters,
            pacer=heartbeat.pacer,
            ended_early=heartbeat.ended_early,
            chosen_sync_every=heartbeat.chosen_sync_every,
            plan_digest=model.plan.digest,
            static_dtypes=model.plan.layout.static_dtypes,
            weights_id=self._weights_id,
            copies=(*copies, (0, self._static_digest, self._static_digest)),
            merged=tuple(self._merged.get(p, (0, 0)) for p, _ in held),
        )

    def _content(self, model: PublicModel, index: int) -> memoryview:
        if index < model.plan.P:
            return bytes_of(model.whole(index).cpu())
        self._static.seek(0)
        return memoryview(self._static.read())
