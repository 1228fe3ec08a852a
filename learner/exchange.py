"""At a step boundary, adopts the fragments that have arrived and captures those that the syncer has requested."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from torch.profiler import record_function

from ..common.net.messages import DeltaRequest
from ..common.tensors.device import synchronize, wait_for
from .model.local_model import LocalModel
from .model.weight_decay import DecayTracker
from .state.counters import Counters, Counts
from .state.mailbox import Arrival, Capture, Joined, Mailbox, PublicFragment, UnmergedWork

FEW_ARRIVALS = 4
"""Up to this many arrivals in one step never count as a backlog, even if they are the whole model."""


class ModelExchange:
    """Writes the fragments that the syncer publishes into the local model, and copies local fragments for upload.

    It runs on the training thread, except for the copies that the network thread makes after `hand_in`.
    """

    def __init__(self, mailbox: Mailbox, joined: Joined, local_model: LocalModel, counters: Counters) -> None:
        self.plan = joined.plan
        self.settings = joined.settings
        self.local_model = local_model
        self.counters = counters
        self.decay = DecayTracker(local_model)
        self.anchors: list[PublicFragment] = list(joined.public)
        """The published version of each fragment that was last applied. The next delta is measured from it."""
        self._mailbox = mailbox
        self._captures: dict[int, Capture] = {}
        """The last uploaded copy of each fragment, for adding the training since then to the merged version."""

    @property
    def versions(self) -> tuple[int, ...]:
        """The version of each fragment that was written last, including those of the final model."""
        return tuple(anchor.version for anchor in self.anchors)

    def begin(self, joined: Joined) -> list[str]:
        """Load the run's model: every fragment, and the static tensors.

        Returns the names of the static tensors whose values changed.
        """
        replaced = self.local_model.load_static(joined.static)
        # Ordinary host memory comes from one pool, from which incoming updates take two more buffers.
        count = 2 if self.local_model.is_pinned else 4
        buffers = [self.local_model.new_buffer(fragment.length) for fragment in self.plan.fragments[:count]]
        for buffer in buffers:
            buffer.zero_()  # the captures use this memory again; its first use takes ten times as long as a copy
        self.adopt([Arrival(p, joined.term, public) for p, public in enumerate(joined.public)], reset=True)
        return replaced

    def adopt(self, arrivals: Sequence[Arrival], *, reset: bool, is_waiting: bool = False) -> None:
        """Write received fragments into the model, as --adopt specifies. With `reset`, discard all local progress.

        A learner that `is_waiting` has no step to overlap the writes with, so its device holds only one at a time.
        The same applies if most of the model arrives at once, as after a long evaluation.
        """
        is_backlog = len(arrivals) > max(FEW_ARRIVALS, self.plan.P / 2)
        for arrival in arrivals:
            if is_waiting or is_backlog:
                self.local_model.wait_for_writes()
            with record_function("diloco::adopt"):
                kept_since = self._write(arrival, may_keep_progress=not reset)
            self.anchors[arrival.fragment] = arrival.public
            self.counters.adopted(arrival.fragment, arrival.public.version, kept_since)
            self.decay.adopted(arrival.fragment, keeps_progress=kept_since is not None)
        if reset:
            self._captures.clear()
            self.counters.reset()

    def load_final(self, final: Sequence[PublicFragment]) -> None:
        """Overwrite the local model with the run's final weights."""
        for fragment, public in zip(self.plan.fragments, final, strict=True):
            self.local_model.wait_for_writes()
            self.local_model.overwrite(fragment, public.vector)
        self.anchors = list(final)

    def restore_final(self) -> None:
        """Undo any training since `load_final`."""
        self.load_final(self.anchors)

    def answer(
        self, requests: Sequence[DeltaRequest], *, is_idle: bool = False, room: int | None = None
    ) -> list[DeltaRequest]:
        """Copy and queue for upload each requested fragment that is ready. Return the requests that were answered.

        A run ends by requesting all fragments at once, and their copies would take as much memory as the model. So only
        `room` final requests are answered, or all if it is None. The rest wait until the network thread takes a copy.
        """
        ready = [request for request in requests if self.counters.may_answer(request, is_idle=is_idle)]
        # A round waits only briefly after its first delta, so all learners must answer in the same order.
        final = sorted((request for request in ready if request.is_final), key=lambda request: request.round_id)
        wanted = [request for request in ready if not request.is_final] + final[:room]
        for request in wanted:
            capture = self._capture(request)
            if request.is_final:
                wait_for(capture.ready)  # this frees its device memory before the next copy, and delays no step
            if self._keeps_capture(request):
                self._captures[request.fragment] = capture
            self._mailbox.put_capture(capture)
        return wanted

    def hand_in(self, deadline: float, overwritten: Collection[int]) -> None:
        """Let the network thread read the model until `deadline`, to upload a leaving learner's last deltas.

        Fragments in `overwritten` are skipped. The model must not change until the link's `leave` has returned.
        """
        synchronize(self.local_model.devices)  # that thread does not use the training stream
        unmerged = self.counters.last_requests(self.settings.run)
        requests = [request for request in unmerged if request.fragment not in overwritten]
        self._mailbox.hand_in(UnmergedWork(requests, self._capture, deadline))

    def _write(self, arrival: Arrival, *, may_keep_progress: bool) -> Counts | None:
        """Apply a fragment received from the syncer to the model, keeping recent local training if that is allowed.

        Returns the step and token counts at which the kept training began, which is where the next delta starts.
        Returns None if the fragment was simply overwritten.
        """
        fragment = self.plan.fragments[arrival.fragment]
        vector = arrival.public.vector
        if may_keep_progress and self._would_lose_outage_work(arrival):
            return arrival.own  # only the anchor moves, so the next delta holds the work of the outage
        capture = self._captures.pop(arrival.fragment, None)
        if may_keep_progress and capture is not None and self._may_rebase(arrival, capture):
            self.local_model.rebase(fragment, vector, capture.theta)
            return capture.until
        self.local_model.overwrite(fragment, vector)
        return None

    def _would_lose_outage_work(self, arrival: Arrival) -> bool:
        """Return whether --adopt overwrite would discard the work of an outage. A rebase keeps it anyway."""
        if self.settings.rebases or not arrival.is_delayed:
            return False
        return self.counters.has_outrun(arrival.fragment, arrival.public.version, arrival.own)

    def _may_rebase(self, arrival: Arrival, capture: Capture) -> bool:
        """Return whether to add the training since the uploaded copy `capture` to the received version `arrival`.

        That requires that the copy was merged into this version. Averaged buffers, such as the statistics of batch
        norm, are always overwritten: adding a difference could make a variance negative.
        """
        was_merged = arrival.own == capture.until
        return was_merged and not self.plan.fragments[arrival.fragment].is_averaged

    def _keeps_capture(self, request: DeltaRequest) -> bool:
        """Return whether a rebase may need the copy that answers `request`. No training follows a final request."""
        return self.settings.rebases and not request.is_final

    def _capture(self, request: DeltaRequest) -> Capture:
        fragment = self.plan.fragments[request.fragment]
        anchor = self.anchors[request.fragment]
        is_read = self._mailbox.sends(request.fragment) or self._keeps_capture(request)
        theta = self.local_model.new_buffer(fragment.length if is_read else 0)
        with record_function("diloco::capture"):
            ready = self.local_model.capture(fragment, theta) if is_read else ()
        since, until = self.counters.captured(request)
        decay_shares = self.decay.capture(request.fragment) if self.settings.separates_decay else ()
        return Capture(request, anchor.version, anchor.vector, theta, since, until, ready, decay_shares)
