"""The last deltas of a learner that leaves mid-run. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from ...common.log import get_logger
from ...common.net.messages import Delta, DeltaRequest
from ...common.net.transfer import Sender
from ..state.mailbox import Capture, UnmergedWork

log = get_logger("learner")

Encode = Callable[[Capture], list[Delta]]


class LastDeltaUploader:
    """Uploads a leaving learner's last delta of each fragment, and logs whether the syncer accepted them.

    The training thread blocks in close() meanwhile. The network thread can therefore read each fragment from the user's
    model right before sending it (see `LearnerCore.next_bulk`), so that no delta stays in memory.
    """

    def __init__(self, work: UnmergedWork, sender: Sender) -> None:
        self._work = work
        self._sender = sender
        self.missing = {request.fragment: request for request in work.requests}
        """The fragments whose last delta is unacknowledged, with their stand-in requests; most unmerged work first."""
        self._discarded: list[str] = []
        """The reason for each delta that will not be merged."""

    def upload(self, encode: Encode) -> None:
        """Queue each unacknowledged delta that is not queued already. The model is read later, when it is sent."""

        def read_and_encode(request: DeltaRequest) -> list[Delta]:
            return encode(self._work.read_model(request))

        for fragment, request in self.missing.items():
            chunks = partial(read_and_encode, request)
            self._sender.add(("last", fragment), chunks, on_settled=partial(self._settle, fragment))

    def skip(self, fragments: Collection[int]) -> None:
        for fragment in fragments:
            self._sender.discard(("last", fragment))
            self._settle(fragment, "a new syncer has a different version of the fragment")

    def cancel(self) -> None:
        for fragment in self.missing:
            self._sender.discard(("last", fragment))
        self.missing.clear()

    def _settle(self, fragment: int, why_discarded: str) -> None:
        if self.missing.pop(fragment, None) is None:
            return
        if why_discarded:
            self._discarded.append(why_discarded)
        if self.missing:
            return
        count = len(self._work.requests)
        discarded = self._discarded
        if discarded:
            message = f"the unmerged work on {len(discarded)} of {count} fragments is lost: {discarded[0]}"
            log.warning("last_deltas_discarded", fragments=len(discarded), message=message)
        else:
            log.info("last_deltas_delivered", fragments=count)
