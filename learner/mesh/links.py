"""A mesh's links: rank 0 is connected to the run, and the other ranks are connected to rank 0."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torch import Tensor

from ...common.config import LearnerConfig
from ...common.log import Silence, get_logger
from ...common.net.messages import Delta, Message, Update
from ...common.tensors.codec import CODECS
from ...common.tensors.device import wait_for
from ...common.tensors.digests import FULL_DIGEST_EVERY, model_hash
from ...common.tensors.fragments import Fragment, Plan
from ..net.link import Link
from ..protocol.core import LearnerCore
from ..protocol.join import InitialModelOf
from ..protocol.outbox import delta_chunks, with_plausible_decay
from ..protocol.public_model import PublicModel
from ..state.identity import Identity
from ..state.mailbox import Capture, Mailbox, PublicFragment
from .mailboxes import RankZeroMailbox
from .other_shards import OtherShards
from .shard_keeper import ShardKeeper
from .streams import Stream

log = get_logger("learner")


class RankZeroLink(Link):
    """The broker connection of a multi-process learner. Rank 0 owns it, and sends and receives for all ranks."""

    all_joined = False
    """Whether the other ranks have the join's result. Until then, `leave` keeps their streams open for the error."""

    def __init__(
        self,
        training: Sequence[Stream],
        others: OtherShards,
        config: LearnerConfig,
        me: Identity,
        initial_model: InitialModelOf | None,
    ) -> None:
        """`training` has the streams to the other ranks' training threads."""
        self._training = training
        self._others = others
        super().__init__(config, me, initial_model)

    def new_core(self, initial_model: InitialModelOf | None) -> tuple[Mailbox, LearnerCore]:
        mailbox = RankZeroMailbox(self._others)
        self._others.note_refusal = mailbox.connection.note_refusal
        return mailbox, MeshCore(self.config, self.me, mailbox, initial_model, self._others)

    def leave(self, reason: str, patience_seconds: float) -> None:
        try:
            super().leave(reason, patience_seconds)
        finally:  # also after Ctrl-C, or the other ranks would wait out the notice period
            self._others.close()
            if self.all_joined:
                for stream in self._training:
                    stream.close()


class MeshCore(LearnerCore):
    """Protocol core that holds only one process's shards of the public model."""

    mailbox: RankZeroMailbox

    def __init__(
        self,
        config: LearnerConfig,
        me: Identity,
        mailbox: RankZeroMailbox,
        initial_model: InitialModelOf | None,
        others: OtherShards,
    ) -> None:
        super().__init__(config, me, mailbox, initial_model)
        self.others = others
        self._silence = Silence()

    def tick(self, now: float, **more: Any) -> Iterator[Message]:
        rank, since = self.mailbox.awaited_rank
        seconds = now - since
        if not rank:
            self._silence.end()
        elif self._silence.report_due(seconds):
            message = f"rank {rank} of this learner has not called session.step() for {seconds:.0f} s; the others wait"
            log.warning("rank_silent", learner=self.me.name, rank=rank, seconds=round(seconds, 1), message=message)
        yield from super().tick(now, **more)

    def encode(self, fragment: Fragment, codec: str, capture: Capture) -> list[Delta]:
        if not self.others.is_sharded(fragment):
            return super().encode(fragment, codec, capture)
        wait_for(capture.ready)
        own_codec = CODECS[fragment.codec(codec)]
        if own_codec.block_bytes:
            # Only rank 0's shards are checked, so a tensor of which it holds nothing keeps its share.
            capture = with_plausible_decay(self.others.own_part(fragment), capture)
            return delta_chunks(self.me, own_codec.name, capture, self.others.encode(fragment, own_codec, capture))
        theta, anchor = self.others.captured(fragment, capture)
        return super().encode(fragment, codec, replace(capture, theta=theta, anchor=anchor, ready=()))

    def new_model(self, plan: Plan, codec_down: str, term: int, static_bytes: int) -> PublicModel:
        return ShardedModelCopy(self, plan, codec_down, term, static_bytes)


class ShardedModelCopy(PublicModel):
    """This rank's shards of the public model.

    Unlike its base class, it does blocking I/O: each method exchanges shards with the other ranks.
    """

    def __init__(self, core: MeshCore, plan: Plan, codec_down: str, term: int, static_bytes: int) -> None:
        super().__init__(plan, codec_down, term, static_bytes)
        self._core = core
        core.others.begin(plan)

    def hold(self, fragment: Fragment, vector: Tensor, digest: str) -> Tensor:
        return self._core.others.hold(fragment, vector, digest, self._core.mailbox.awaited(fragment.index))

    def decode(self, held: PublicFragment, update: Update, payload: memoryview) -> Tensor:
        fragment = self.plan.fragments[update.fragment]
        others = self._core.others
        codec = CODECS[update.codec]
        if others.is_sharded(fragment) and not codec.block_bytes:
            whole = others.held(fragment, held.digest, held.vector)
            return self.hold(fragment, super().decode(replace(held, vector=whole), update, payload), update.digest)
        awaited = self._core.mailbox.awaited(fragment.index)
        own = others.apply_step(fragment, codec, held, update.digest, payload, awaited=awaited)
        is_hashed = update.version % FULL_DIGEST_EVERY == 0
        self.verify(held, update, payload, others.held(fragment, update.digest, own) if is_hashed else own)
        return own

    def _whole(self, fragment: int) -> Tensor:
        held = self.fragments()[fragment]
        return self._core.others.held(self.plan.fragments[fragment], held.digest, held.vector)

    def hash(self) -> str:
        return model_hash(map(self._whole, range(self.plan.P)))


@dataclass
class OtherRankLink:
    """The link of a rank other than 0. It reaches the run through rank 0."""

    config: LearnerConfig
    me: Identity
    mailbox: Mailbox
    may_stop: bool
    _keeper: ShardKeeper
    _rank_zero: Stream

    def now(self) -> float:
        return time.monotonic()

    def wake(self) -> None:
        """Do nothing, because this rank's background thread already waits on the mailbox."""

    def leave(self, reason: str, patience_seconds: float) -> None:
        self.mailbox.leave(reason)
        self._keeper.end(patience_seconds if reason in ("left", "finished") else 0)
        self._rank_zero.close()
