"""A mesh's mailboxes: at each step boundary, every rank reports to rank 0 and applies rank 0's decision.

All ranks therefore count, adopt, capture and finish in lockstep, and an error on one rank is raised on all. This takes
one round trip to rank 0. Like an optimizer step, a boundary waits for the slowest rank, but never for the network: rank
0 reads its decision from the mailbox.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from torch import Tensor, distributed

from ...common.errors import DilocoError, PeerLost
from ...common.log import get_logger
from ...common.net.messages import LAST_DELTA, Call
from ..protocol.heartbeat import LEAVE_SECONDS
from ..state.counters import Counts
from ..state.mailbox import Arrival, Boundary, Capture, Joined, Mailbox, PublicFragment
from ..state.timing import Progress
from .other_shards import OtherShards
from .shared_errors import common_error, packed, unpacked
from .streams import Stream

log = get_logger("learner")

STEP_SECONDS = 1800.0
"""Maximum time to wait for the other ranks at a boundary. Matches the default of torch's collectives."""
NOTICE_SECONDS = 30.0
_FINISHES_ALONE = (
    "this rank has called finish() or stop_run() and waits for the others, which may be blocked in a collective; all "
    "ranks must take the same number of steps, or train under DDP's model.join()"
)
Decision = dict[str, Any]
"""What rank 0 sends at a boundary, in msgpack's types."""


class MeshMailbox(Mailbox):
    """Base class of a mesh's mailboxes."""

    def __init__(self, training: Sequence[Stream]) -> None:
        """`training` has the streams to the other ranks' training threads, or the one stream to rank 0's."""
        super().__init__()
        self.ranks_per_batch = 1
        """How many ranks train on the same batch, and so report the same tokens."""
        self._training = training
        self._in_exchange = False
        self._progress = Progress(0.0, 0)
        self._shown: tuple[PublicFragment, ...] = ()

    def progress(self, now: float) -> Progress:  # noqa: ARG002 - as of the last boundary, the same in all processes
        return self._progress

    def newest(self) -> tuple[PublicFragment, ...]:
        return self._shown

    def refuse(self, error: DilocoError) -> DilocoError:
        try:
            self._exchange({"error": packed(error)}, STEP_SECONDS)
        except PeerLost:
            return error
        except DilocoError as common:
            return common
        return error

    def boundary(self, tokens: int | None = None, *, finite: bool = True, leaves: bool = False) -> Boundary:
        report = {"tokens": tokens, "finite": finite, "leaves": leaves, "preempted": self.preempted_at is not None}
        try:
            boundary = self._exchange(report, LEAVE_SECONDS if leaves else STEP_SECONDS)
        except DilocoError as error:
            if not leaves:
                raise
            return Boundary((), (), reset=False, nonfinite=False, final=None, failure=error)
        if boundary.arrivals or boundary.final:
            newest = {arrival.fragment: arrival.public for arrival in boundary.arrivals}
            self._shown = boundary.final or tuple(newest.get(p, public) for p, public in enumerate(self._shown))
        return boundary

    def agree_to_finish(self) -> None:
        # Only a warning, because another rank may be saving a checkpoint.
        fields = {"global_rank": distributed.get_rank(), "message": _FINISHES_ALONE}
        notice = threading.Timer(NOTICE_SECONDS, log.warning, ["rank_finishes_alone"], fields)
        notice.start()
        try:
            self._exchange({"tokens": None, "finite": True, "exhausted": True, "finishes": True}, STEP_SECONDS)
        finally:
            notice.cancel()

    def mirror(self, ranks: int) -> Iterator[int | None]:
        """Attend boundaries without data until all `ranks` have run out. Yields the learner's tokens at each."""
        report = {"tokens": None, "finite": True, "exhausted": True}
        try:
            while len((boundary := self._exchange(report, STEP_SECONDS)).exhausted) < ranks:
                yield boundary.tokens
        except BaseException:
            for stream in self._training:  # otherwise ranks that handle the error would wait for this one
                stream.close()
            raise

    def _exchange(self, report: Mapping[str, Any], timeout_seconds: float) -> Boundary:
        if self._in_exchange:  # a signal handler calls the session, or has raised an exception
            raise DilocoError(
                "a call of this session was interrupted, so the processes of this learner may hold different weights; "
                "join again in all of them"
            )
        self._in_exchange = True
        try:
            boundary = self._agree(report, timeout_seconds)
        except DilocoError:
            self._in_exchange = False
            raise
        except BaseException:
            for stream in self._training:  # the next message would be mistaken for the reply to a different request
                stream.close()
            raise
        self._in_exchange = False
        return boundary

    def _agree(self, report: Mapping[str, Any], timeout_seconds: float) -> Boundary:
        """Send this rank's report and return the shared decision."""
        raise NotImplementedError


class RankZeroMailbox(MeshMailbox):
    """Rank 0's mailbox, which its network thread fills."""

    def __init__(self, training: Sequence[Stream], shards: OtherShards) -> None:
        """`training` has the streams to the other ranks' training threads. Only the network thread uses `shards`."""
        super().__init__(training)
        self.awaited_rank, self.awaited_since = 0, 0.0
        """The rank whose report is awaited (0 = none), and since when. Written by the training thread."""
        self._shards = shards
        self._taken: dict[int, list[str]] = {}
        """Digests of the versions of each fragment that a process may be adopting."""
        self._calls_sent: tuple[Call, ...] = ()
        self._uneven_steps = self._sync_every = 0

    # --- for the network thread --------------------------------------------------------------------------------------
    def post_joined(self, joined: Joined) -> None:
        with self._changed:
            self._taken = {p: [public.digest] for p, public in enumerate(joined.public)}
        self._shown, self._sync_every = joined.public, joined.settings.initial_sync_every
        joined = replace(joined, static=self._shards.hold_static(joined.plan, joined.static))
        if self.final is not None:  # it joined a finished run
            self._shards.close()
        super().post_joined(joined)

    def awaited(self, fragment: int) -> list[str]:
        """Digests of the versions that another process may still have to adopt, the oldest first."""
        with self._changed:
            waiting = [self._arrivals[fragment].public.digest] if fragment in self._arrivals else []
            return [*self._taken.get(fragment, ()), *waiting]

    def finish(self, final: Sequence[PublicFragment]) -> None:
        if self._taken:  # it has joined, so the others hold all that they need
            self._shards.close()
        super().finish(final)

    # --- for the training thread -------------------------------------------------------------------------------------
    def _agree(self, report: Mapping[str, Any], timeout_seconds: float) -> Boundary:
        self.awaited_since = time.monotonic()
        try:
            reports = [report]
            for rank, other in enumerate(self._training, 1):
                self.awaited_rank = rank
                reports.append(other.receive(timeout_seconds))
            if (error := common_error(reports)) is not None:
                raise error
            counted = [report["tokens"] for report in reports if report["tokens"] is not None]
            if not all(report["finite"] for report in reports):
                self.report_nonfinite()
            if exhausted := tuple(rank for rank, report in enumerate(reports) if report.get("exhausted")):
                boundary = self._postpone(exhausted, stepped=bool(counted))
            else:
                boundary = self._take()._replace(preempted=any(report.get("preempted") for report in reports))
            boundary = boundary._replace(tokens=-(-sum(counted) // self.ranks_per_batch) if counted else None)
            boundary = self._counted(boundary)
            self._progress = Mailbox.progress(self, time.monotonic())
            decision = self._decision(boundary)
            for other in self._training:
                other.send(decision)
        except DilocoError as error:
            for other in self._training:
                with suppress(PeerLost):
                    other.send({"error": packed(error)})
            raise
        finally:
            self.awaited_rank = 0
        self._calls_sent = boundary.calls
        if boundary.arrivals:
            with self._changed:  # the other ranks have adopted the earlier versions
                self._taken |= {arrival.fragment: [arrival.public.digest] for arrival in boundary.arrivals}
        return boundary

    def _take(self) -> Boundary:
        """Take the pending updates and calls."""
        with self._changed:
            boundary = Mailbox.boundary(self)
            for arrival in boundary.arrivals:
                self._taken[arrival.fragment].append(arrival.public.digest)
        self._uneven_steps = 0
        return boundary

    def _postpone(self, exhausted: tuple[int, ...], *, stepped: bool) -> Boundary:
        """Leave everything in the mailbox until DDP has given the exhausted ranks the current weights."""
        self._uneven_steps += stepped
        if stepped and self._uneven_steps == self._sync_every:
            message = (
                f"rank {', '.join(map(str, exhausted))} of this learner ran out of data {self._uneven_steps} steps "
                "ago; nothing is merged until all ranks leave model.join(), so split the data more evenly"
            )
            log.warning("uneven_inputs", message=message)
        return Boundary((), (), reset=False, nonfinite=False, final=None, failure=None, exhausted=exhausted)

    def _decision(self, boundary: Boundary) -> Decision:
        decision: Decision = {"progress": [self._progress.exact, self._progress.steps]}
        decision |= {name: getattr(boundary, name) for name in ("tokens", "nonfinite", "preempted", "exhausted")}
        decision |= {"is_over": boundary.is_over, "may_stop": boundary.may_stop}
        if boundary.arrivals:
            decision["arrivals"] = [
                [a.fragment, a.epoch, a.public.version, a.public.digest, a.own, a.is_delayed] for a in boundary.arrivals
            ]
            decision["reset"] = boundary.reset
        if boundary.calls != self._calls_sent:
            decision["calls"] = [vars(call) for call in boundary.calls]
        if boundary.final is not None:
            decision["final"] = [[public.version, public.digest] for public in boundary.final]
        if boundary.failure is not None:
            decision["failure"] = packed(boundary.failure)
        return decision


class OtherRankMailbox(MeshMailbox):
    """The mailbox of a rank other than 0, whose contents rank 0 decides."""

    def __init__(self, rank_zero: Stream, shard: Callable[[int, str], Tensor], sends: Callable[[int], bool]) -> None:
        """Create the mailbox.

        `shard(fragment, digest)` returns this rank's part of a version. `sends(fragment)` says whether rank 0 needs
        this rank's part of a capture.
        """
        super().__init__([rank_zero])
        self._rank_zero, self._shard, self._sends = rank_zero, shard, sends
        self._open_calls: tuple[Call, ...] = ()

    # --- for the background thread -----------------------------------------------------------------------------------
    def wait_capture(self, epoch: int, slot: int, attempt: int) -> Capture:
        """Wait for the training thread's capture for this call, and drop all earlier captures."""
        with self._changed:
            while True:
                if attempt == LAST_DELTA and (work := self.unmerged) is not None:
                    return work.capture(next(call for call in work.calls if call.slot == slot))
                for place, capture in enumerate(self._captures):
                    if (capture.call.epoch, capture.call.slot, capture.call.attempt) == (epoch, slot, attempt):
                        del self._captures[: place + 1]
                        return capture
                if self.leaving:
                    raise PeerLost(f"the session has left without a capture for slot {slot}")
                self._changed.wait()

    # --- for the training thread -------------------------------------------------------------------------------------
    def sends(self, fragment: int) -> bool:
        return self._sends(fragment)

    def put_capture(self, capture: Capture) -> None:
        if not self._sends(capture.call.fragment):
            return  # rank 0 never asks for it, so it would be kept forever
        with self._changed:
            super().put_capture(capture)
            self._changed.notify_all()

    def leave(self, reason: str) -> None:
        with self._changed:
            super().leave(reason)
            self._changed.notify_all()

    def begin(self, public: Sequence[tuple[int, str]]) -> tuple[PublicFragment, ...]:
        """Set and return the public model that all ranks start from."""
        self._shown = self._fragments(public)
        return self._shown

    def _agree(self, report: Mapping[str, Any], timeout_seconds: float) -> Boundary:
        if self.failure is not None and "error" not in report:
            report = {"error": packed(self.failure)}
        with suppress(PeerLost):  # rank 0's reason for exiting may still be waiting to be read
            self._rank_zero.send(report)
        decision = self._rank_zero.receive(timeout_seconds)
        if "error" in decision:
            raise unpacked(decision["error"])
        self._progress = Progress(*decision["progress"])
        if "calls" in decision:
            self._open_calls = tuple(Call(**fields) for fields in decision["calls"])
        arrivals = tuple(
            Arrival(
                fragment,
                epoch,
                PublicFragment(version, self._shard(fragment, digest), digest),
                own and Counts(*own),
                is_delayed,
            )
            for fragment, epoch, version, digest, own, is_delayed in decision.get("arrivals", ())
        )
        final, failure = decision.get("final"), decision.get("failure")
        return Boundary(
            arrivals,
            self._open_calls,
            decision.get("reset", False),
            decision["nonfinite"],
            final and self._fragments(final),
            failure and unpacked(failure),
            decision["tokens"],
            decision["preempted"],
            exhausted=decision["exhausted"],
            is_over=decision["is_over"],
            may_stop=decision["may_stop"],
        )

    def _fragments(self, public: Sequence[tuple[int, str]]) -> tuple[PublicFragment, ...]:
        return tuple(
            PublicFragment(version, self._shard(p, digest), digest) for p, (version, digest) in enumerate(public)
        )
