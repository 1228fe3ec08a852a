"""Turns the learners' heartbeats into their assignments: how much each trains, and on which rows. No I/O.

The *job* is the training that the first learner's script would do alone. A learner's *share* of it is a fraction of the
batch, and a last step. A *corpus* is the data that a learner reads: a map-style dataset, shards or a stream. Its rows
are numbered by *positions*, and a learner's *lease* is the ranges of positions that it reads next.

*Work* is counted in rows of the job's map-style dataset or, if it has none, in the job's steps. A learner's *local
step* on 1/4 of its script's batch is 1/4 of a *full step*. A learner is *active* if it is live and has advanced lately.
`update` has four stages. A new share changes their inputs only later, when the learner reports steps that have used it.

    _count_work        reported rows and steps          ->  the remaining work (syncer/data/progress.py), who is active
    _set_read_rates    rows per step, and step times    ->  how fast each corpus is read, and by whom
    _set_shares        work per second, remaining work  ->  each learner's fraction of the batch, and its last step
    Allocator.refill   read rates, remaining work       ->  the leases (syncer/data/allocator.py)

Example: a job's step has 4 micro-batches of 8 rows. Learner a trains on 24 rows per second, and b on 8. Their shares
are 3/4 and 1/4 of the batch, so both take one local step per second. With 32,000 rows to go, each has 1,000 local steps
left: 750 full steps for a, and 250 for b. Leases last for 128 local steps: 3,072 rows for a, and 1,024 for b. If b
stalls or leaves, a gets the whole batch, and can take over b's unreported rows. See also docs/method/data.md.
"""

from __future__ import annotations

import math
import zlib
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass
from fractions import Fraction

from msgspec import field

from ...common.config import HEARTBEAT_SECONDS
from ...common.data.corpus import MAX_READERS, Corpus, DataReport, LearnerAssignment, Lease, ReadCounts
from ...common.data.job import epoch_positions
from ...common.data.plan import JobShare, RowLimit, SharedJob
from ...common.data.ranges import Range
from ...common.net.messages import Who
from ...common.schema import MAX_COUNT, Record
from ..data.allocator import Allocator, ReadRate, SavedAllocator
from ..data.progress import JobTracker, Pace, row_fractions
from .membership import PRIVATE_SITE, SHARED_SITE, Member, Membership, prefer
from .pacing import ABSENT_LEARNER_SECONDS

LEASE_SECONDS = 60.0
LEASE_STEPS = 128
"""A lease lasts for LEASE_SECONDS or LEASE_STEPS typical steps, whichever is longer: enough for a syncer restart and
for prefetching."""
EXPIRY_SECONDS = 10.0
EXPIRY_STEPS = 32
"""A learner's work may go to others once it has made no progress for EXPIRY_SECONDS or EXPIRY_STEPS typical steps,
whichever is longer."""
UNTIMED_STEP_SECONDS = 1.0
UNTIMED_STEP_ROWS = 4.0
"""A step's assumed duration and, for shards, rows, until they are measured. A lease that is too small is refilled."""
MAX_UNUSED_CORPORA = 64
"""How many corpora that nobody reads are remembered. A random stream is a new corpus after each learner restart."""


@dataclass
class _Worker:
    """The syncer's record of one learner process (not a DataLoader worker): its counted work, and its share."""

    advanced_at: float
    """When the learner last made progress, or was ready to but had no work."""
    counted_full_steps: float = 0.0
    counts: ReadCounts = ReadCounts()
    share: JobShare | None = None
    share_at: float = -math.inf
    """When it was last given a share."""
    corpus: Corpus | None = None
    is_suspended: bool = False
    """Whether it is connected but gets no work, because it is left out or the run is below its quorum."""
    report: DataReport | None = None
    """The latest report that has been applied."""


class SavedWorker(Record, frozen=True, kw_only=True):
    who: Who
    counted_steps: float = 0.0
    counts: ReadCounts = ReadCounts()
    share: JobShare | None = field(default=None, name="quota")  # the name that runs store


class SavedDivision(Record, frozen=True, kw_only=True):
    progress: JobTracker | None = None
    initial_learners: int = 1
    site: str = SHARED_SITE
    allocators: tuple[SavedAllocator, ...] = ()
    workers: tuple[SavedWorker, ...] = ()


class WorkDivision:
    """Divides the run's job, if the learners share it, and each corpus that they read.

    Attributes:
        progress: The shared job, or None if each learner takes all of the run's steps.
        allocators: The allocator of each corpus, by `Corpus.key`. Learners with different data have different ones.
        refills: Increases when a learner gets work that it may be waiting for, so that a heartbeat is sent early.
        unserved: The names of the learners whose links lose most of their work (interval.py).
        unassigned: Those of them that get no part of the job. They train on rows that do not count toward it.
    """

    def __init__(self) -> None:
        self.progress: JobTracker | None = None
        self.allocators: dict[int, Allocator] = {}
        self.refills = 0
        self.unserved: set[str] = set()
        self.unassigned: set[str] = set()
        self._workers: dict[Who, _Worker] = {}
        self._initial_learners = 1
        self._site = SHARED_SITE
        """The first learner's `Member.site`, which identifies the job's dataset if that learner gave a hash."""

    def share_job(self, job: SharedJob, learners: int, start: Fraction, site: str) -> None:
        """Begin to share `job`, of which the fraction `start` is done. The run starts with `learners` learners."""
        self.progress = JobTracker.starting_at(start, job)
        self._initial_learners = learners
        self._site = site
        if job.epoch_positions:
            corpus = _map_style_corpus(site, job.epoch_positions)
            self.allocators[corpus.key] = Allocator(corpus, first_position=int(self.progress.done))

    @property
    def assigns_work(self) -> bool:
        """Whether the learners share a job or their data."""
        return self.progress is not None or bool(self.allocators)

    @property
    def counts(self) -> ReadCounts:
        return ReadCounts.total(*(allocator.counts for allocator in self.allocators.values()))

    @property
    def streams(self) -> list[Allocator]:
        """The allocators of all corpora other than map-style datasets."""
        return [allocator for allocator in self.allocators.values() if not allocator.corpus.is_map_style]

    def has_job_data(self, member: Member) -> bool:
        """Whether a learner trains on the data of the shared job, as far as its size and its hash tell."""
        size = self.progress.job.dataset_size if self.progress else 0
        has_other_size = size and member.dataset_size not in (0, size)
        has_other_hash = self._site != SHARED_SITE and member.site not in (SHARED_SITE, self._site)
        return not (has_other_size or has_other_hash or member.site.startswith(PRIVATE_SITE))

    def is_left_out(self, member: Member) -> bool:
        """Whether a learner gets no work, and its steps do not count."""
        return member.is_excluded or member.name in self.unassigned

    def update(self, members: Membership, quorum: int, steps_left: int, returning: Collection[str], now: float) -> None:
        """Count the work in the learners' latest heartbeats, and then adjust their assignments.

        Args:
            members: The run's members.
            quorum: Below this many learners nothing is merged, so no work is assigned.
            steps_left: The global steps until the run ends.
            returning: The learners that have not reconnected to a restarted syncer yet. Until they do, nothing changes.
            now: The time in seconds.
        """
        if returning:
            return
        everyone = list(members.by_name.values())
        self._workers = {member.who: self._workers.get(member.who) or _Worker(advanced_at=now) for member in everyone}
        self._count_work(everyone, now)
        self._apply_findings(everyone)

        has_quorum = len(members.staying()) >= quorum
        self.unassigned = self._find_unassigned(everyone, now)
        working = [m for m in everyone if m.wants_rows and has_quorum and m.name not in self.unassigned]
        step_seconds = members.typical_step_seconds() or UNTIMED_STEP_SECONDS
        expired_before = now - max(EXPIRY_SECONDS, EXPIRY_STEPS * step_seconds)
        active = {m.who for m in working if m.state == "live" and self._workers[m.who].advanced_at >= expired_before}
        for member in everyone:
            self._workers[member.who].is_suspended = member.is_present and (self.is_left_out(member) or not has_quorum)

        self._set_read_rates(working, active, step_seconds, now)
        if self.progress is not None:
            sharing = self._job_members(everyone, now) if has_quorum else []
            self._set_shares(self.progress, sharing, active, step_seconds, now)
        for allocator in self.allocators.values():
            self.refills += allocator.refill(max(LEASE_SECONDS, LEASE_STEPS * step_seconds), steps_left * step_seconds)
        self._forget_unused_corpora()

    def assignments(self) -> tuple[LearnerAssignment, ...]:
        """Return the share and the lease of each learner that has either, for the syncer's heartbeat."""
        is_first_corpus = not any(stream.counts.rows and not stream.learners for stream in self.streams)
        in_use = [allocator for allocator in self.allocators.values() if allocator.learners]
        leases = dict(pair for allocator in in_use for pair in allocator.leases(is_first_corpus=is_first_corpus))
        for who, worker in self._workers.items():
            if worker.is_suspended and worker.corpus is not None and worker.corpus.key in self.allocators:
                leases[who] = Lease(self.allocators[worker.corpus.key].corpus, ranges=(), is_suspended=True)
            # A learner that has read rows has already checked the data's fingerprints, which double a heartbeat's size.
            if worker.counts.rows and who in leases:
                leases[who] = leases[who].replace(corpus=leases[who].corpus.replace(probes=()))
        assigned = (LearnerAssignment(*who, worker.share, leases.get(who)) for who, worker in self._workers.items())
        return tuple(assignment for assignment in assigned if assignment.share or assignment.lease)

    # --- counting ----------------------------------------------------------------------------------------------------
    @property
    def _job_allocator(self) -> Allocator | None:
        """The allocator of the shared job's map-style dataset, if there is one."""
        size = self.progress.job.epoch_positions if self.progress else 0
        return self.allocators[_map_style_corpus(self._site, size).key] if size else None

    def _corpus_of(self, member: Member) -> Corpus | None:
        """Return the corpus that a learner reads, or None if the run does not choose its rows.

        Until its first step or report, a learner is assumed to read the map-style dataset that its job describes.
        """
        report = member.heartbeat.data if member.heartbeat else None
        if report is not None and report.corpus is not None:
            return report.corpus
        chooses_own_rows = report is None and member.local_steps > 0
        size = epoch_positions(member.dataset_size, member.epochs_per_step)
        if chooses_own_rows or not size or member.site.startswith(PRIVATE_SITE):
            return None
        if self.progress is None:
            return _map_style_corpus(member.site, size)
        allocator = self._job_allocator
        return allocator.corpus if allocator is not None and self.has_job_data(member) else None

    def _count_work(self, everyone: list[Member], now: float) -> None:
        """Mark the reported rows as done, and advance the job: by new rows of its map-style dataset, or by steps."""
        trained = defaultdict[int, list[Range]](list)
        leased_rows_before = {}
        for member in everyone:
            worker = self._workers[member.who]
            worker.corpus = self._corpus_of(member)
            if worker.corpus is None:
                continue
            if worker.corpus.key not in self.allocators:
                self.allocators[worker.corpus.key] = Allocator(worker.corpus)
            allocator = self.allocators[worker.corpus.key]
            leased_rows_before[member.who] = allocator.leased_rows(member.who)
            report = member.heartbeat.data if member.heartbeat else None
            if report is None or report is worker.report or self.is_left_out(member):
                continue
            worker.report = report
            trained[worker.corpus.key] += report.trained
            added = report.counts.since(worker.counts)
            worker.counts = ReadCounts.total(worker.counts, added)
            allocator.counts = ReadCounts.total(allocator.counts, added)

        self._update_rows_left()
        for key, ranges in trained.items():
            new_rows = self.allocators[key].mark_done(ranges)
            if self.progress is not None and self.allocators[key] is self._job_allocator:
                self.progress.credit(new_rows)
        for member in everyone:
            self._count_steps(member, leased_rows_before.get(member.who, 0), now)

    def _update_rows_left(self) -> None:
        """Tell the allocator of the job's map-style dataset, if there is one, how many rows the job still needs."""
        if self.progress is not None and (allocator := self._job_allocator) is not None:
            allocator.rows_left = math.ceil(self.progress.remaining)

    def _count_steps(self, member: Member, leased_rows_before: int, now: float) -> None:
        """Note whether a learner has advanced, and credit its new steps to the job unless its rows count instead."""
        worker = self._workers[member.who]
        new_full_steps = max(0.0, member.full_steps - worker.counted_full_steps)
        worker.counted_full_steps += new_full_steps
        reads_map_style = worker.corpus is not None and worker.corpus.is_map_style
        if worker.corpus is not None and reads_map_style and leased_rows_before:
            done_rows = leased_rows_before - self.allocators[worker.corpus.key].leased_rows(member.who)
            # Require half a step's rows, so that reporting a row now and then cannot keep a lease from expiring.
            has_advanced = 2 * done_rows >= self._rows_per_step(member, worker.corpus)
        else:
            lacks_work = member.is_idle or (worker.report is not None and worker.report.is_waiting)
            has_advanced = new_full_steps > 0 or lacks_work
        if has_advanced:
            worker.advanced_at = now

        if (progress := self.progress) is None or self.is_left_out(member):
            return
        work = new_full_steps * progress.job.step_work(member.epochs_per_step)
        if self.has_job_data(member):
            progress.passes += work * progress.job.epochs / progress.job.total
        # A learner that has only missed a few heartbeats still gets its work merged.
        had_share = worker.share is not None or (now - worker.share_at < EXPIRY_SECONDS and not worker.is_suspended)
        if had_share and not reads_map_style:
            progress.credit(work)

    # --- assigning ---------------------------------------------------------------------------------------------------
    def _apply_findings(self, everyone: list[Member]) -> None:
        """Stop dividing rows for good if a learner has found that smaller batches change its script."""
        if self.progress is None or self.progress.job.row_limit.fraction == 1:
            return
        for member in everyone:
            finding = member.heartbeat.finding if member.heartbeat else None
            if finding is not None and self.has_job_data(member) and not member.is_excluded:
                self.progress.job = self.progress.job.replace(row_limit=RowLimit(reason=finding))
                self.refills += 1
                return

    def _find_unassigned(self, everyone: list[Member], now: float) -> set[str]:
        """Return the learners whose links are too slow to be assigned part of the job, if others are working on it."""
        able = [member for member in everyone if member.wants_rows and self.has_job_data(member)]
        served = [self._workers[member.who] for member in able if member.name not in self.unserved]
        has_others = any(now - worker.advanced_at < ABSENT_LEARNER_SECONDS for worker in served)
        return {member.name for member in able} & self.unserved if self.progress and has_others else set()

    def _batch_share(self, member: Member) -> float:
        """Return the full steps in one local step: as reported or, until the learner has timed one, as expected."""
        if self.progress is None:
            return 1.0
        job = self.progress.job
        smallest_share = job.row_limit.fraction / job.accumulation
        if smallest_share < 1 and member.step_seconds:
            return member.batch_share
        return max(1 / self._initial_learners, smallest_share)

    def _rows_per_step(self, member: Member, corpus: Corpus) -> float:
        """Return the rows per local step of one reader: the learner or, with shards, one loader worker of one rank."""
        report = member.heartbeat.data if member.heartbeat else None
        if report is not None and report.corpus is not None:  # shards or a stream, whose rate must be measured
            rows_per_reader = report.counts.rows / max(1, len(report.cursors))
            if not (rows_per_reader and member.step_seconds and member.full_steps):
                return max(rows_per_reader, UNTIMED_STEP_ROWS)
            rows_per_full_step = rows_per_reader / member.full_steps
        elif self.progress is not None:  # the job's map-style dataset, whose rows are the unit of work
            rows_per_full_step = self.progress.job.step_work(member.epochs_per_step)
        else:  # a map-style dataset without a shared job
            rows_per_full_step = corpus.shard_rows * min(member.epochs_per_step, 1.0)
        return rows_per_full_step * self._batch_share(member)

    def _set_read_rates(
        self, working: list[Member], active: Collection[Who], untimed_step_seconds: float, now: float
    ) -> None:
        """Tell each allocator which learners read its corpus, how fast, and where in their shards they are.

        Learners that are not `active` may lose their rows to the others, unless no learner of that corpus is active.
        """
        learners = defaultdict[int, list[Member]](list)
        for member in working:
            if (corpus := self._workers[member.who].corpus) is not None:
                learners[corpus.key].append(member)
        readers_left = MAX_READERS
        for key, allocator in self.allocators.items():
            preferred = {member.who for member in prefer(learners[key], lambda member: member.who in active)}
            rates = {}
            for member in learners[key]:
                rows = self._rows_per_step(member, allocator.corpus)
                rate = ReadRate(rows, _step_seconds(member, untimed_step_seconds), is_active=member.who in preferred)
                report = self._workers[member.who].report
                if report is not None and not allocator.corpus.is_map_style:
                    # A learner that exceeds MAX_READERS gets a lease for no readers, and then raises LimitReached.
                    cursors = report.cursors if len(report.cursors) <= readers_left else ()
                    readers_left -= len(cursors)
                    age_seconds = min(now - member.heard_at, HEARTBEAT_SECONDS)
                    rate = rate._replace(cursors=cursors, drawn=report.drawn, age_seconds=age_seconds)
                rates[member.who] = rate
            allocator.set_rates(rates)

    def _job_members(self, everyone: list[Member], now: float) -> list[Member]:
        """Return the learners that get a share of the job."""
        eligible = [member for member in everyone if self.has_job_data(member) and not member.is_excluded]
        if all(member.is_out_of_data or now - member.heard_at >= ABSENT_LEARNER_SECONDS for member in eligible):
            # Nobody will train on the job's rows anymore. Steps on other data count instead, so that the run ends.
            eligible = everyone
        return [member for member in eligible if member.wants_rows and member.name not in self.unassigned]

    def _set_shares(
        self,
        progress: JobTracker,
        sharing: list[Member],
        active: Collection[Who],
        untimed_step_seconds: float,
        now: float,
    ) -> None:
        """Give the `sharing` learners shares by their speeds, so that the `active` ones finish the job together."""
        previous_shares = {who: worker.share for who, worker in self._workers.items()}
        for worker in self._workers.values():
            worker.share = None
        if not sharing:
            return
        paces = {}
        for member in sharing:
            batch_share = self._batch_share(member)
            work_per_local_step = progress.job.step_work(member.epochs_per_step) * batch_share
            speed = work_per_local_step / _step_seconds(member, untimed_step_seconds)
            paces[member.who] = Pace(speed=speed, batch_share=batch_share, is_timed=member.step_seconds > 0)
        # Inactive learners keep a share, but get no further steps. If none is active, all are treated as if they were.
        advancing = {member.who: paces[member.who] for member in prefer(sharing, lambda member: member.who in active)}
        progress.replan(list(advancing.values()))  # changes the remaining work if the job `keeps_steps`
        self._update_rows_left()

        total_speed = math.fsum(pace.speed for pace in advancing.values())
        timed_speed = math.fsum(pace.speed for pace in advancing.values() if pace.is_timed) or total_speed
        # The first learners are admitted one by one. Assume equal shares, or the first would take the whole batch.
        is_starting = not progress.passes and len(self._workers) < self._initial_learners
        divides_rows = progress.job.divides_rows(self._initial_learners if is_starting else len(advancing))
        fractions = {who: min(1.0, pace.speed / total_speed) for who, pace in paces.items()}
        if divides_rows:  # these are damped, because fewer rows per step can make a learner look slower still
            fractions |= zip(advancing, row_fractions([pace.speed for pace in advancing.values()]), strict=True)

        seconds_left = progress.remaining / total_speed
        for member in sharing:
            worker = self._workers[member.who]
            pace = paces[member.who]
            has_work = member.who in advancing and progress.remaining > 0
            exact_local_steps = seconds_left / _step_seconds(member, untimed_step_seconds)
            local_steps_left = max(1, math.ceil(exact_local_steps - 1e-6)) if has_work else 0
            worker.share = JobShare(
                speedup=min(max(1.0, timed_speed / pace.speed), progress.job.steps),
                batch_fraction=1 / self._initial_learners if is_starting else fractions[member.who],
                counted_steps=min(worker.counted_full_steps, MAX_COUNT),
                last_step=min(worker.counted_full_steps + local_steps_left * pace.batch_share, MAX_COUNT),
                divides_rows=divides_rows,
            )
            worker.share_at = now
            # Announce a new share at once, and also more steps for a learner that has stopped after its last one.
            previous = previous_shares[member.who]
            reads_map_style = worker.corpus is not None and worker.corpus.is_map_style
            has_more_steps = previous is not None and worker.share.last_step > previous.last_step
            is_resumed = member.is_idle and not reads_map_style and has_more_steps
            self.refills += previous is None or is_resumed

    def _forget_unused_corpora(self) -> None:
        """Of the corpora that nobody reads, keep the job's own, and the MAX_UNUSED_CORPORA that were read most."""
        others = [allocator for allocator in self.allocators.values() if allocator is not self._job_allocator]
        unused = [allocator for allocator in others if not allocator.learners]
        unused.sort(key=lambda allocator: allocator.counts.rows, reverse=True)
        for allocator in unused[MAX_UNUSED_CORPORA:]:
            del self.allocators[allocator.corpus.key]

    # --- recovery ----------------------------------------------------------------------------------------------------
    def to_record(self) -> SavedDivision:
        return SavedDivision(
            progress=self.progress,
            initial_learners=self._initial_learners,
            site=self._site,
            allocators=tuple(allocator.to_record() for allocator in self.allocators.values()),
            workers=tuple(
                SavedWorker(who=who, counted_steps=worker.counted_full_steps, counts=worker.counts, share=worker.share)
                for who, worker in self._workers.items()
            ),
        )

    def restore(self, saved: SavedDivision, now: float) -> None:
        """Continue from to_record() after a restart. The time until a learner's work expires starts again at `now`."""
        self.progress = saved.progress
        self._initial_learners = saved.initial_learners
        self._site = saved.site
        self.allocators = {record.corpus.key: Allocator.from_record(record) for record in saved.allocators}
        self._update_rows_left()  # or learners that have finished would go on
        for worker in saved.workers:
            self._workers[worker.who] = _Worker(
                advanced_at=now, counted_full_steps=worker.counted_steps, counts=worker.counts, share=worker.share
            )

    def continue_streams(self, saved: SavedDivision) -> None:
        """Continue shards and streams where another run stopped (--init). Map-style datasets start afresh."""
        allocators = map(Allocator.from_record, saved.allocators)
        self.allocators |= {stream.corpus.key: stream for stream in allocators if not stream.corpus.is_map_style}


def _map_style_corpus(site: str, size: int) -> Corpus:
    """Describe a map-style dataset. Its key is negative, so that no learner can report a stream with the same one."""
    return Corpus(key=-1 - zlib.crc32(f"{site}/{size}".encode()), shard_rows=size, is_map_style=True)


def _step_seconds(member: Member, untimed_step_seconds: float) -> float:
    return member.credible_step_seconds if member.step_seconds else untimed_step_seconds
