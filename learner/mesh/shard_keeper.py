"""The background thread of each rank except 0. It holds, encodes and decodes the rank's shards."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import cached_property

import torch
from torch import Tensor

from ...common.errors import DilocoError, Malformed, PeerLost
from ...common.tensors.codec import CODECS
from ...common.tensors.device import make_current, wait_for
from ...common.tensors.flat_vectors import DTYPE_OF, bytes_of, new_vector
from ...common.tensors.fragmentation import balanced_plan
from ...common.tensors.fragments import Fragment, Plan
from ..model.local_model import LocalModel
from ..model.shards import Shards, flat, is_needed, local_fragment, local_plan, static_fragments
from ..net.thread_setup import give_way_to_training, one_thread_for_torch
from ..state.identity import Identity
from .blocks import ShardBlocks
from .mailboxes import OtherRankMailbox
from .other_shards import LocalModelOf
from .streams import Stream


class ShardKeeper:
    """Keeps this rank's shards of the public model, and answers rank 0's requests."""

    def __init__(self, stream: Stream, me: Identity, shards: Shards, local_model_of: LocalModelOf) -> None:
        """`me` supplies the layout. `local_model_of` is called with this rank's local plan."""
        self.mailbox: OtherRankMailbox
        self.plan: Plan
        """The assignment of the whole model's tensors to fragments, as opposed to that of this rank's shards."""
        self._stream = stream
        self._me = me
        self._shards = shards
        self._local_model_of = local_model_of
        self._held: dict[int, list[tuple[str, Tensor]]] = {}
        """This rank's parts of public fragments, with their digests, in adoption order. A version may repeat after the
        syncer restarts."""
        self._blocks: dict[int, ShardBlocks] = {}
        """The encoder and decoder of this rank's part of each sharded fragment, by fragment index."""
        self._static = b""
        self._thread = threading.Thread(target=self._run, name="diloco-shards", daemon=True)

    # --- for the training thread -------------------------------------------------------------------------------------
    def start(self, mailbox: OtherRankMailbox) -> None:
        self.mailbox = mailbox
        self._thread.start()

    def part(self, fragment: int, digest: str) -> Tensor:
        """Return this rank's shard of the fragment's version with `digest`, and drop the older versions."""
        versions = self._held[fragment]
        while versions[0][0] != digest:
            del versions[0]
        return versions[0][1]

    def take_static(self) -> bytes:
        """Return this rank's part of the static tensors, and release it."""
        static, self._static = self._static, b""
        return static

    def sends(self, fragment: int) -> bool:
        """Return whether rank 0 needs this rank's part of a fragment, rather than a replica from a different rank."""
        return is_needed(self.plan.fragments[fragment], self._shards)

    def end(self, timeout_seconds: float) -> None:
        """Wait up to `timeout_seconds` for rank 0 to finish its requests, then close the stream."""
        try:
            self._thread.join(timeout_seconds)
        finally:  # also after Ctrl-C: rank 0 must not receive shards that the script may now change
            self._stream.close()

    # --- the thread --------------------------------------------------------------------------------------------------
    def _run(self) -> None:
        answers: dict[str, Callable[..., None]] = {
            "begin": self._begin,
            "initial": self._initial,
            "initial_static": self._initial_static,
            "held": self._give_held,
            "captured": self._captured,
            "blocks": self._give_blocks,
            "encode": self._encode,
            "apply_step": self._apply_step,
            "hold": self._hold,
            "hold_static": self._hold_static,
        }
        try:
            one_thread_for_torch()
            give_way_to_training()
            make_current(self._me.model_device)
            torch.set_flush_denormal(False)  # threads inherit it, and all processes must compute the same bits
            while True:
                name, *values = self._stream.receive()
                answers[name](*values)
        except PeerLost:  # rank 0 has closed its session, or the training thread finds out that it is gone
            return
        except Exception as failure:  # noqa: BLE001 the training thread raises it
            error = DilocoError(f"the background thread of this process failed: {type(failure).__name__}: {failure}")
            error.__cause__ = failure
            self.mailbox.fail(error)
        finally:
            self._stream.close()

    def _begin(self, fragments: int, static_dtypes: str) -> None:
        self.plan = balanced_plan(self._me.layout.with_static_dtypes(static_dtypes), fragments)

    @cached_property
    def _model(self) -> LocalModel:
        """This rank's part of the user's model. The background thread reads it while all ranks block in join()."""
        return self._local_model_of(local_plan(self.plan, self._shards))

    def _initial(self, index: int) -> None:
        fragment = self.plan.fragments[index]
        self._send(fragment, lambda: self._model.vector(local_fragment(fragment, self._shards)))

    def _initial_static(self, index: int) -> None:
        fragment = static_fragments(self.plan.layout)[index]
        self._send(fragment, lambda: flat(self._model.static_tensors()[index]))

    def _give_held(self, index: int, digest: str) -> None:
        self._send(self.plan.fragments[index], lambda: dict(self._held[index])[digest])

    def _captured(self, index: int, term: int, round_id: int, attempt: int) -> None:
        if not self.sends(index):
            return
        capture = self.mailbox.wait_capture(term, round_id, attempt)
        wait_for(capture.ready)
        self._send(self.plan.fragments[index], lambda: capture.theta, lambda: capture.anchor)

    def _give_blocks(self, index: int) -> None:
        blocks = self._blocks[index] = ShardBlocks(self.plan.fragments[index], self._shards, is_rank_zero=False)
        self._stream.send([len(vector) for vector in blocks.indices])
        for vector in blocks.indices:
            self._stream.send_tensor(vector)

    def _encode(self, index: int, codec: str, decay_shares: Sequence[float], *request_id: int) -> None:
        if not self.sends(index):
            self._stream.send(None)
            return
        capture = self.mailbox.wait_capture(*request_id)
        wait_for(capture.ready)
        try:
            part = self._blocks[index].encode(CODECS[codec], capture.anchor, capture.theta, decay_shares)
        except Malformed as error:
            self._stream.send([error.reason, error.detail])
            return
        self._stream.send(None)
        self._stream.send_tensor(part.payload)
        self._stream.send_tensor(part.values.view(-1))

    def _apply_step(self, index: int, codec: str, base: str, digest: str, kept: Sequence[str], size: int) -> None:  # noqa: PLR0917
        public = dict(self._held[index])[base]
        try:
            if (blocks := self._blocks.get(index)) is None:
                part = CODECS[codec].apply_step(public, self._stream.receive_broadcast(size))
            else:
                payload = new_vector(size, torch.uint8)
                self._stream.receive_tensor(payload)
                part = blocks.apply_step(CODECS[codec], public, payload)
        except Malformed as error:
            self._stream.send([error.reason, error.detail])
        else:
            self._keep(index, digest, part, kept)

    def _hold(self, index: int, digest: str, *awaited: str) -> None:
        part = new_vector(local_fragment(self.plan.fragments[index], self._shards).length)
        self._stream.receive_tensor(part)
        self._keep(index, digest, part, awaited)

    def _keep(self, index: int, digest: str, part: Tensor, older: Sequence[str]) -> None:
        """Store a new version's shard, drop the versions whose digests are not in `older`, and reply to rank 0."""
        before = dict(self._held.get(index, ()))  # the training thread may drop some
        self._held[index] = [*((each, before[each]) for each in older if each in before), (digest, part)]
        self._stream.send(None)

    def _hold_static(self) -> None:
        parts = []
        for spec in local_plan(self.plan, self._shards).layout.static:
            part = new_vector(spec.numel, DTYPE_OF[spec.dtype])
            self._stream.receive_tensor(part)
            parts.append(bytes_of(part))
        self._static = b"".join(parts)
        self._stream.send(None)

    def _send(self, fragment: Fragment, *parts: Callable[[], Tensor]) -> None:
        """Compute and send this rank's `parts` of a fragment to rank 0, unless they only replicate another rank's."""
        if is_needed(fragment, self._shards):
            for part in parts:
                self._stream.send_tensor(part())
