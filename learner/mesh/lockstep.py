"""Keeps a mesh in lockstep: at each step boundary, every rank reports to rank 0 and applies rank 0's decision.

All ranks therefore count, adopt, capture and finish together, and an error on one rank is raised on all. This takes one
round trip to rank 0. Like an optimizer step, a boundary waits for the slowest rank, but never for the network: rank 0
reads its decision from its mailbox.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import astuple
from typing import Any, TypeVar

import msgspec
from torch import distributed

from ...common.errors import DilocoError, PeerLost, SettingError
from ...common.log import get_logger
from ...common.net.messages import DeltaRequest
from ..protocol.heartbeat import LEAVE_SECONDS
from ..state.counters import Counts
from ..state.lockstep import Lockstep
from ..state.mailbox import Arrival, Boundary, Mailbox, PublicFragment
from ..state.timing import Progress
from ..state.work import AssignmentSnapshot
from .mailboxes import OtherRankMailbox, RankZeroMailbox
from .shared_errors import common_error, packed, unpacked
from .streams import Stream
from .topology import DataSplit

log = get_logger("learner")

STEP_SECONDS = 1800.0
"""Maximum time to wait for the other ranks to call session.step(). Matches the default of torch's collectives."""
NOTICE_SECONDS = 30.0
_FINISHES_ALONE = (
    "this rank has called finish() or stop_run() and waits for the others, which may be blocked in a collective; all "
    "ranks must take the same number of steps, or train under DDP's model.join()"
)
_READS_ALONE = "all ranks must take the same number of batches from their loader between two calls to step()"
T = TypeVar("T")
Report = Mapping[str, Any]
"""The message that each rank sends to rank 0 in session.step(): its tokens and state, or an error."""
Decision = dict[str, Any]
"""Rank 0's reply in session.step(): which fragments all ranks load and upload (a serialized Boundary), or an error."""


class MeshLockstep(Lockstep):
    """Makes all ranks of a learner exchange the same fragments at the same step: each reports, and rank 0 decides."""

    group: distributed.ProcessGroup

    def __init__(
        self, mailbox: Mailbox, streams: Sequence[Stream], group: distributed.ProcessGroup, split: DataSplit
    ) -> None:
        """On rank 0, `streams` connect to the other ranks' training threads. Those ranks have one stream, to rank 0."""
        super().__init__(mailbox)
        self.group = group
        self.data_rank, self.data_world_size = split
        self._streams = streams
        self._thread = threading.current_thread()
        self._in_exchange = False
        self._main_learner = ""
        self._progress = Progress(0.0, 0)
        """The run's progress as of the last session.step(), so that all ranks compute the same learning rate."""

    def boundary(self, tokens: int | None = None, *, finite: bool = True) -> Boundary:
        return self._exchange(self._report(tokens, finite=finite), STEP_SECONDS)

    def last_boundary(self) -> Boundary:
        try:
            return self._exchange(self._report(None, leaves=True), LEAVE_SECONDS)
        except DilocoError as error:
            return Boundary(failure=error)

    def share_error(self, error: DilocoError) -> DilocoError:
        try:
            self._exchange({"error": packed(error)}, STEP_SECONDS)
        except PeerLost:
            return error
        except DilocoError as common:
            return common
        return error

    def agree_on_data(self, state: Any, decide: Callable[[Sequence[Any]], Any]) -> Any:
        if threading.current_thread() is not self._thread:  # its messages would mix with those of step()
            raise SettingError("a learner of several ranks must read its stream in the thread that called join()")
        return self._exclusively(lambda: self._agree_on_data(state, decide))

    def agree_to_finish(self) -> None:
        # Only a warning, because another rank may be saving a checkpoint.
        fields = {"global_rank": distributed.get_rank(), "message": _FINISHES_ALONE}
        notice = threading.Timer(NOTICE_SECONDS, log.warning, ["rank_finishes_alone"], fields)
        notice.start()
        try:
            self._exchange({"tokens": None, "finite": True, "exhausted": True, "finishes": True}, STEP_SECONDS)
        finally:
            notice.cancel()

    def mirror(self) -> Iterator[int]:
        """Keep reporting at the other ranks' steps after this rank's data ends, so none hangs. Yield their tokens."""
        try:
            while True:
                boundary = self._exchange({"tokens": None, "finite": True, "exhausted": True}, STEP_SECONDS)
                if len(boundary.exhausted) == self.group.size():
                    return
                if boundary.tokens is not None:
                    yield boundary.tokens
        except BaseException:
            self._close_streams()  # otherwise ranks that handle the error would wait for this one
            raise

    def progress(self, now: float) -> Progress:  # noqa: ARG002
        return self._progress

    def main_learner(self, fragments: Sequence[PublicFragment]) -> str:  # noqa: ARG002
        return self._main_learner

    def newest(self, anchors: Sequence[PublicFragment]) -> tuple[PublicFragment, ...]:
        return tuple(anchors)  # the ranks learn of newer versions only at a boundary

    def _report(self, tokens: int | None, *, finite: bool = True, leaves: bool = False) -> Report:
        rows = {"data_rank": self.data_rank, "row_hashes": self._mailbox.row_tally.take_latest()}
        return {"tokens": tokens, "finite": finite, "leaves": leaves, "preempted": self._mailbox.must_leave, **rows}

    def _exchange(self, report: Report, timeout_seconds: float) -> Boundary:
        return self._exclusively(lambda: self._agree(report, timeout_seconds))

    def _exclusively(self, exchange: Callable[[], T]) -> T:
        if self._in_exchange:  # a signal handler calls the session, or has raised an exception
            raise DilocoError(
                "a call of this session was interrupted, so the processes of this learner may hold different weights; "
                "join again in all of them"
            )
        self._in_exchange = True
        try:
            result = exchange()
        except DilocoError:
            self._in_exchange = False
            raise
        except BaseException:
            self._close_streams()  # the next message would be mistaken for the reply to a different request
            raise
        self._in_exchange = False
        return result

    def _agree(self, report: Report, timeout_seconds: float) -> Boundary:
        """Report this rank's step, and return rank 0's decision on which fragments all ranks now load and upload."""
        raise NotImplementedError

    def _agree_on_data(self, state: Any, decide: Callable[[Sequence[Any]], Any]) -> Any:
        raise NotImplementedError

    def _close_streams(self) -> None:
        for stream in self._streams:
            stream.close()


class RankZeroLockstep(MeshLockstep):
    """Rank 0's side of each step: collects all ranks' reports, and tells them which fragments to load and upload."""

    _mailbox: RankZeroMailbox

    def __init__(
        self,
        mailbox: RankZeroMailbox,
        streams: Sequence[Stream],
        group: distributed.ProcessGroup,
        split: DataSplit,
        sync_every: int,
    ) -> None:
        super().__init__(mailbox, streams, group, split)
        self._sync_every = sync_every
        self._requests_sent: tuple[DeltaRequest, ...] = ()
        self._uneven_steps = 0
        """Consecutive steps in which some rank had no data."""

    def _agree(self, report: Report, timeout_seconds: float) -> Boundary:
        with self._sharing_errors():
            boundary = self._decide([report, *self._receive_reports(timeout_seconds)])
            self._progress = self._mailbox.progress(time.monotonic())
            if boundary.arrivals or boundary.final:
                self._main_learner = Lockstep.main_learner(self, self._mailbox.public)
            decision = self._encode(boundary)
            for other in self._streams:
                other.send(decision)
        self._requests_sent = boundary.requests
        self._mailbox.release_older_versions(boundary.arrivals)
        return boundary

    def _agree_on_data(self, state: Any, decide: Callable[[Sequence[Any]], Any]) -> Any:
        with self._sharing_errors():
            reports: list[Report] = [{"data": state}, *self._receive_reports(STEP_SECONDS)]
            _check_reports(reports)
            decision = decide([report["data"] for report in reports])
            for other in self._streams:
                other.send({"data": decision})
        return decision

    @contextmanager
    def _sharing_errors(self) -> Iterator[None]:
        """Send an error to the other ranks, in place of the decision that they wait for."""
        try:
            yield
        except DilocoError as error:
            for other in self._streams:
                with suppress(PeerLost):
                    other.send({"error": packed(error)})
            raise

    def _receive_reports(self, timeout_seconds: float) -> list[Report]:
        reports = []
        since = time.monotonic()
        try:
            for rank, other in enumerate(self._streams, 1):
                self._mailbox.note_awaited_rank(rank, since)
                reports.append(other.receive(timeout_seconds))
        finally:
            self._mailbox.note_awaited_rank(0, since)
        return reports

    def _decide(self, reports: Sequence[Report]) -> Boundary:
        _check_reports(reports)
        if not all(report["finite"] for report in reports):
            self._mailbox.report_nonfinite()
        self._tally_other_ranks(reports)
        # Tensor-parallel ranks train on the same batch, and each of them reports all of its tokens.
        ranks_per_batch = self.group.size() // self.data_world_size
        counts = [report["tokens"] for report in reports if report["tokens"] is not None]
        tokens = -(-sum(counts) // ranks_per_batch) if counts else None  # rounded up
        if exhausted := tuple(rank for rank, report in enumerate(reports) if report.get("exhausted")):
            return self._postpone(tokens, exhausted)
        self._uneven_steps = 0
        return self._mailbox.boundary(tokens)._replace(preempted=any(report.get("preempted") for report in reports))

    def _tally_other_ranks(self, reports: Sequence[Report]) -> None:
        """Count the rows of the other data-parallel ranks. Of the ranks that share a batch, only the first counts."""
        counted = {self.data_rank}
        for report in reports:
            if "row_hashes" in report and report["data_rank"] not in counted:
                counted.add(report["data_rank"])
                self._mailbox.row_tally.add(report["row_hashes"])

    def _postpone(self, tokens: int | None, exhausted: tuple[int, ...]) -> Boundary:
        """Count a step but exchange no fragments, because the `exhausted` ranks have no data and stale weights."""
        if tokens is not None:
            self._mailbox.count_step()
            self._uneven_steps += 1
            if self._uneven_steps == self._sync_every:
                message = (
                    f"rank {', '.join(map(str, exhausted))} of this learner ran out of data {self._uneven_steps} steps "
                    "ago; nothing is merged until all ranks leave model.join(), so split the data more evenly"
                )
                log.warning("uneven_inputs", message=message)
        return Boundary(tokens=tokens, exhausted=exhausted)

    def _encode(self, boundary: Boundary) -> Decision:
        decision: Decision = {"progress": astuple(self._progress), "main_learner": self._main_learner}
        decision["schedule"] = self._mailbox.work.assignment
        for name in ("tokens", "nonfinite", "preempted", "exhausted", "is_over", "run_stopped", "capture_room"):
            decision[name] = getattr(boundary, name)
        if boundary.arrivals:
            decision["arrivals"] = [
                [a.fragment, a.term, a.public.version, a.public.digest, a.own, a.is_delayed] for a in boundary.arrivals
            ]
            decision["reset"] = boundary.reset
        if boundary.requests != self._requests_sent:
            decision["calls"] = [vars(request) for request in boundary.requests]
        if boundary.final is not None:
            decision["final"] = [[public.version, public.digest] for public in boundary.final]
        if boundary.failure is not None:
            decision["failure"] = packed(boundary.failure)
        return decision


class OtherRankLockstep(MeshLockstep):
    """A nonzero rank's side of each step: reports to rank 0, and learns which fragments to load and upload."""

    _mailbox: OtherRankMailbox

    def __init__(
        self, mailbox: OtherRankMailbox, rank_zero: Stream, group: distributed.ProcessGroup, split: DataSplit
    ) -> None:
        super().__init__(mailbox, [rank_zero], group, split)
        self._open_requests: tuple[DeltaRequest, ...] = ()
        """The syncer's open delta requests. Cached, because rank 0 sends them only when they change."""

    def _ask(self, report: Report, timeout_seconds: float) -> Decision:
        (rank_zero,) = self._streams
        if self._mailbox.failure is not None and "error" not in report:
            report = {"error": packed(self._mailbox.failure)}
        with suppress(PeerLost):  # rank 0's reason for exiting may still be waiting to be read
            rank_zero.send(report)
        decision: Decision = rank_zero.receive(timeout_seconds)
        if "error" in decision:
            raise unpacked(decision["error"])
        return decision

    def _agree_on_data(self, state: Any, decide: Callable[[Sequence[Any]], Any]) -> Any:  # noqa: ARG002
        return self._ask({"data": state}, STEP_SECONDS)["data"]

    def _agree(self, report: Report, timeout_seconds: float) -> Boundary:
        decision = self._ask(report, timeout_seconds)
        self._progress = Progress(*decision["progress"])
        self._main_learner = decision["main_learner"]
        # Repeat what rank 0's mailbox has done, so that all ranks draw the same rows.
        self._mailbox.work.assign(msgspec.convert(decision["schedule"], AssignmentSnapshot))
        if decision["tokens"] is not None:
            self._mailbox.work.count_step()
        if "calls" in decision:
            self._open_requests = tuple(DeltaRequest(**fields) for fields in decision["calls"])
        return self._decode(decision)

    def _decode(self, decision: Decision) -> Boundary:
        arrivals = []
        for fragment, term, version, digest, own, is_delayed in decision.get("arrivals", ()):
            public = self._mailbox.shard(fragment, version, digest)
            arrivals.append(Arrival(fragment, term, public, None if own is None else Counts(*own), is_delayed))
        return Boundary(
            arrivals=tuple(arrivals),
            requests=self._open_requests,
            reset=decision.get("reset", False),
            nonfinite=decision["nonfinite"],
            final=self._mailbox.shards(decision["final"]) if "final" in decision else None,
            failure=unpacked(decision["failure"]) if "failure" in decision else None,
            tokens=decision["tokens"],
            preempted=decision["preempted"],
            exhausted=decision["exhausted"],
            is_over=decision["is_over"],
            run_stopped=decision["run_stopped"],
            capture_room=decision["capture_room"],
        )


def _check_reports(reports: Sequence[Report]) -> None:
    """Raise a rank's error, or SettingError if only some ranks ask for a batch."""
    if (error := common_error(reports)) is not None:
        raise error
    if len({"data" in report for report in reports}) > 1:
        raise SettingError(_READS_ALONE)
