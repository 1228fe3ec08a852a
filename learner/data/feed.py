"""Makes a script's data loader read what the run leases to this learner. Session.steps() and the adapters use it.

the loader reads                               it becomes                            see
a map-style dataset, shuffled                  leased rows                           sampler.py
a map-style dataset, with any other sampler    leased batches of that sampler        batch_sampler.py
`Shards`, or any other stream                  a corpus of shards                    streams.py, reader.py
anything else                                  nothing; it only gets another seed    loaders.py

A stream is described as a `Source`: shards that can be opened separately, and a key. Learners with the same key divide
the shards, and those in the same shard skip each other's rows. Of private streams, only `Shards` are leased.

the stream is                                  its shards are     its key depends on
`Shards`                                       its own            the data's hash and, if private, the learner's name
`datasets` with separable files, on one rank   groups of files    the number of files, and the first rows
any other                                      one: all of it     the first rows, of every rank that reads it
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence, Sized
from contextlib import ExitStack
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import numpy as np
from torch import distributed
from torch.utils.data import DataLoader, DistributedSampler

from ...common.config import RunSettings
from ...common.data.corpus import MAX_READERS
from ...common.errors import SettingError
from ...common.net.messages import LoaderKind
from ..checks.batch_check import BatchCheck
from ..checks.model_warnings import ModelWarnings
from ..checks.row_sample import sample_rows
from ..net.link import SessionLink
from ..state.lockstep import Lockstep
from ..state.timing import StepTimer
from . import loaders, streams
from .batch_sampler import SharedBatches
from .reader import ShardReader, Source
from .row_division import DividedBatchSampler, DrawBatch, PieceCollator, PieceReader, RowDivider, replace_batch_sampler
from .row_hashes import RowHasher
from .sampler import RunSampler
from .shards import Shards

T = TypeVar("T")
_NAMELESS = (
    "the run remembers a private site's place in its shards by the learner's name, and this one has a random name, so "
    "each restart would read them from the start; give it a fixed one with --name, DILOCO_NAME or join(name=)"
)


class Feed:
    """Divides a learner's training data with those of the others. All ranks must make the same calls.

    Attributes:
        work: The learner's part of the job.
        is_divided: Whether the run decides what the current loader reads.
        has_fixed_name: Whether the learner has the same name after a restart.
        check: Checks the script under --divide auto. None until a loader's rows can be divided.
    """

    def __init__(
        self,
        link: SessionLink,
        lockstep: Lockstep,
        timer: StepTimer,
        warnings: ModelWarnings,
        settings: RunSettings,
    ) -> None:
        self.work = link.mailbox.work
        self.is_divided = False
        self.has_fixed_name = True
        self.check: BatchCheck | None = None
        self._link = link
        self._lockstep = lockstep
        self._timer = timer
        self._warnings = warnings
        self._settings = settings
        self._seed = link.me.incarnation % loaders.SEEDS
        self._shared_batches: SharedBatches | None = None
        self._row_divider: RowDivider | None = None
        self._dispatches_pieces = False
        """Whether the first rank may divide a stream's batches for all ranks, which cannot tell when it does."""
        self._has_compared_rows = False
        self._hasher = RowHasher()
        self._sees_batches = False

    def read(self, loader: Any, cleanup: ExitStack, max_passes: int | None) -> Iterator[list[Any]]:
        """Yield the micro-batches of each step, for Session.steps(). `cleanup` restores the loader."""
        is_map_style = loaders.is_map_style(loader)
        if is_map_style:
            self._check_epoch(loader)
            self.compare_rows(loader.dataset, loader)
        loaders.reseed_workers(loader, self._seed)
        if is_map_style:
            self._link.mailbox.row_tally.loader_kind = "table"
        elif not isinstance(loader, Iterator):  # a generator is the script's own sampling
            self.declare_loader()
        if not self.divide(loader, cleanup, accumulation=self.work.job.accumulation, max_passes=max_passes):
            loaders.reseed_order(loader, self._seed)
        # The reader of a divided stream counts the passes of the whole run.
        epochs = loaders.read_epochs(loader, None if self.is_divided else max_passes)
        size = partial(self.work.sizer.micro_batches, 0)
        for micro_batches in loaders.group_steps(loader, epochs, size, spans_epochs=not is_map_style):
            self.count_batches(micro_batches)
            yield micro_batches
        if not (self._sees_batches or self.is_divided):  # a divided stream may have been read by the others
            raise SettingError(loaders.NO_BATCHES)

    def divide(
        self,
        loader: Any,
        cleanup: ExitStack,
        *,
        accumulation: int,
        max_passes: int | None = None,
        prefetched: Sequence[Any] = (),
        skips_trained: bool = True,
    ) -> bool:
        """Until `cleanup` closes, make `loader` read this learner's part of its data. Returns whether that worked.

        Args:
            loader: The only source of the script's training batches.
            cleanup: Restores the loader.
            accumulation: The micro-batches in a step of the script alone.
            max_passes: The script's limit on its passes over a stream, if it has one.
            prefetched: The batches that a trainer has already read from the loader, and is about to discard.
            skips_trained: Whether a run that starts from a checkpoint skips the part of a stream that it has read.

        Raises:
            SettingError: The loader reads `Shards` that are not the run's.
        """
        self._shared_batches = None
        self._row_divider = None
        self.is_divided = False
        self.work.sizer.undivided_reason = "script" if loaders.can_divide_rows(loader) else "loader"
        if not loaders.can_share_stream(loader):
            self.is_divided = self._divide_map_style(loader, cleanup, accumulation)
        elif self._link.me.shares_data or loaders.shards_of(loader) is not None:
            self._divide_stream(loader, cleanup, accumulation, max_passes, prefetched, skips_trained=skips_trained)
            self.is_divided = True
            self._link.mailbox.row_tally.loader_kind = _stream_kind(loaders.shards_of(loader))
        return self.is_divided

    def declare_loader(self) -> None:
        """Declare that the batches come from a loader. Unless divide() succeeds, `Shards` is the remedy for repeats."""
        self._link.mailbox.row_tally.loader_kind = "undivided"

    def count_batches(self, batches: Sequence[object]) -> None:
        """Record that the current step trains on these batches of the loader."""
        self._sees_batches = True
        if self._shared_batches is not None:
            self._shared_batches.count_trained(len(batches))
        if self._row_divider is not None:
            self._row_divider.count_trained(len(batches))
        for batch in batches if self._link.me.shares_data else ():
            self._hasher.add(batch)

    def note_unstepped(self, batches: int, *, ends_epoch: bool = False) -> None:
        """Record that the script has taken this many batches without a step, if they are counted only at the step."""
        if self._row_divider is not None:
            self._row_divider.note_unstepped(batches, ends_epoch=ends_epoch)

    def end_step(self) -> None:
        """Record an optimizer step, once the learner has the share for its next one."""
        if self.check is not None:
            self.check.end_step()
        if self.work.finding and self.work.sizer.may_divide_rows:
            self._link.wake()  # its heartbeat is due

    def tally_rows(self, batch: object) -> None:
        """Add the rows of a step to the count of distinct ones. `batch` is what the script has passed, or None."""
        if batch is not None and self._link.me.shares_data and not self._sees_batches:
            self._hasher.add(batch)
        tally = self._link.mailbox.row_tally
        hashes = self._hasher.take()
        tally.add(hashes[hashes <= np.uint64(tally.limit)].tolist())

    @property
    def is_step_enlarged(self) -> bool:
        """Whether the current step has the script's whole batch only for the check of --divide auto."""
        return self.check is not None and self.check.is_step_enlarged

    @property
    def may_end_epoch(self) -> bool:
        """Whether the script can drop the rest of its loader's batches now, which returns their rows to the lease."""
        return self._shared_batches is None or self._shared_batches.is_between_blocks

    @property
    def outlasts_length(self) -> bool:
        """Whether the loader's current epoch has smaller batches, and so more of them than its length says."""
        return self._dispatches_pieces or (self._row_divider is not None and self._row_divider.outlasts_length)

    @property
    def is_epoch_exhausted(self) -> bool:
        """Whether steps have trained on the last batch of an epoch that `outlasts_length`."""
        return self._row_divider is not None and self._row_divider.is_exhausted

    def _may_divide_rows(self, loader: Any) -> bool:
        allows_it = self.work.sizer.may_divide_rows and self.work.job.divide_rows and self._link.me.shares_data
        return allows_it and loaders.can_divide_rows(loader)

    def _new_row_divider(self, accumulation: int, reads_per_batch: int = 1) -> RowDivider:
        if self._settings.divide == "auto" and self.check is None:  # a trainer may reload its loader in each epoch
            self.check = BatchCheck(self.work, accumulation, self._warnings)
        return RowDivider(self.work, self.check, reads_per_batch)

    def declare_micro_batches(self, per_epoch: int) -> None:
        """Declare the micro-batches in an epoch, so that shares of the batch allow for its short last step."""
        self.work.sizer.mean_accumulation = per_epoch / math.ceil(per_epoch / self.work.job.accumulation)

    def compare_rows(self, dataset: Sized, loader: object = None) -> None:
        """Send the run the fingerprints of a few rows, unless they are private. Only the first call has an effect.

        Args:
            dataset: A map-style training set.
            loader: The loader that reads it, if known.
        """
        if self._has_compared_rows or not self._link.me.shares_data:
            return
        self._has_compared_rows = True
        began_at = self._link.now()
        if (sample := sample_rows(dataset, loader)) is not None:
            self._link.mailbox.metrics.put_row_sample(sample)
            self._link.wake()
        self._timer.leave_out_wait(self._link.now() - began_at)

    # --- map-style datasets ------------------------------------------------------------------------------------------
    def check_dataset(self, rows: int) -> None:
        """Raise SettingError if the dataset is empty, or if the learners share a job that does not describe it."""
        if not rows:
            raise SettingError("the dataset is empty, so it has no rows to train on")
        job = self.work.job
        is_described = rows == job.dataset_size and job.epochs_per_step > 0
        if self.work.assignment.job is not None and self._link.me.shares_data and not is_described:
            raise SettingError(
                f"the learners share the job, and need the size of its dataset to divide the rows; give the Job "
                f"dataset_size={rows}, and the rows of one optimizer step as batch_size"
            )

    def _check_epoch(self, loader: Any) -> None:
        """Like check_dataset(), but for a loader, whose sampler may draw more or fewer rows than its dataset has."""
        job = self.work.job
        if not (job.dataset_size and job.epochs_per_step and isinstance(loader, Sized)):
            self.check_dataset(len(loader.dataset))
        elif self._link.me.shares_data and not self._has_job_epoch(loader):
            raise SettingError(
                f"an epoch of the loader has {math.ceil(len(loader) / job.accumulation)} steps of {job.accumulation} "
                f"micro-batches, but the job implies {job.steps_per_epoch or 1 / job.epochs_per_step:.0f}, so the run "
                "would have the wrong length; give the Job the rows that the sampler draws in one epoch as "
                "dataset_size, and the rows of one optimizer step, over all ranks, as batch_size"
            )

    def _has_job_epoch(self, loader: Any) -> bool:
        job = self.work.job
        if not (job.epochs_per_step and isinstance(loader, Sized)):
            return False
        declared = job.steps_per_epoch or 1 / job.epochs_per_step
        return math.isclose(math.ceil(len(loader) / job.accumulation), declared, rel_tol=0.02, abs_tol=1)

    def sampler(self, dataset: Sized, *, split_ranks: bool) -> RunSampler:
        """See Session.sampler()."""
        self.compare_rows(dataset)
        work = self.work
        is_leased = self._link.me.shares_data and work.epoch_positions == work.job.dataset_size == len(dataset)
        if is_leased:
            self._link.mailbox.row_tally.loader_kind = "table"
        return RunSampler(
            len(dataset),
            work if is_leased else None,
            run_seed=self._settings.seed,
            own_seed=self._seed,
            rank=self._lockstep.data_rank if split_ranks else 0,
            world_size=self._lockstep.data_world_size if split_ranks else 1,
        )

    def _divide_map_style(self, loader: Any, cleanup: ExitStack, accumulation: int) -> bool:
        rows = loaders.count_rows([loader])
        is_described = rows is not None and (rows == self.work.job.dataset_size or self._has_job_epoch(loader))
        positions = self.work.epoch_positions if self._link.me.shares_data and is_described else 0
        # This looks at the script's own samplers, so it comes before they are replaced.
        base = loaders.unwrap(loader)
        batcher = loaders.row_batcher(base) if self._may_divide_rows(loader) else None
        if not (
            positions and (self._replace_sampler(loader, cleanup) or self._list_batches(loader, positions, cleanup))
        ):
            return False
        if batcher is not None:
            self._divide_map_style_rows(base, batcher, cleanup, accumulation)
        loaders.limit_prefetch(loader, cleanup)
        self.declare_micro_batches(len(loader))
        self._link.mailbox.row_tally.loader_kind = "table"
        return True

    def _divide_map_style_rows(self, loader: Any, batcher: Any, cleanup: ExitStack, accumulation: int) -> None:
        """Let a DataLoader that reads the leased rows yield smaller batches. `batcher` is its plain BatchSampler."""
        outermost = loader.batch_sampler
        processes = getattr(outermost, "num_processes", 1)  # if Accelerate splits the batches among the ranks
        rows = batcher.batch_size // (processes if getattr(outermost, "split_batches", False) else 1)
        mean_rows = rows * min(1.0, len(batcher.sampler) / len(batcher) / batcher.batch_size)
        if self._shared_batches is not None:
            draw: DrawBatch = self._shared_batches.draw_batch
        elif isinstance(batcher.sampler, RunSampler):
            shard = (outermost.process_index, processes) if processes > 1 else None
            draw = partial(batcher.sampler.draw_batch, shard=shard)
        else:
            return  # the script has wrapped Session.sampler() in a sampler of its own
        self._row_divider = self._new_row_divider(accumulation)
        sampler = DividedBatchSampler(outermost, rows, mean_rows, draw, self._row_divider)
        replace_batch_sampler(loader, sampler, cleanup)

    def _replace_sampler(self, loader: Any, cleanup: ExitStack) -> bool:
        """Replace a sampler that only shuffles. Unlike listed batches, this is exact for unequal batch sizes."""
        batches = loaders.plain_batch_sampler(loader, self._lockstep.data_world_size)
        if batches is None:
            return False
        sampler = self.sampler(loader.dataset, split_ranks=isinstance(batches.sampler, DistributedSampler))
        if sampler.is_shared:
            cleanup.callback(setattr, batches, "sampler", batches.sampler)
            batches.sampler = sampler
        return sampler.is_shared

    def _list_batches(self, loader: Any, positions: int, cleanup: ExitStack) -> bool:
        """Make the loader read the leased part of its own sampler's batches, if their order is repeatable."""
        base = loaders.unwrap(loader)
        if any(isinstance(sampler, RunSampler) and sampler.is_shared for sampler in loaders.samplers_of(base)):
            return True  # the script has called Session.sampler() itself
        if loaders.is_dispatched(loader) or not loaders.can_list(base):
            return False
        name = "sampler" if base.batch_sampler is None else "batch_sampler"
        original = getattr(base, name)
        shared = SharedBatches(original, self.work, positions, self._settings.seed)
        shared.reorders_epochs = self._initial_learners() > 1
        lengths, checksums = map(set, zip(*self._gather((len(shared), shared.checksum())), strict=True))
        # Ranks that differ only by their random seeds would all get the same batches.
        is_split_evenly = len(lengths) == 1 and len(checksums) == self._lockstep.data_world_size
        if None in checksums or not is_split_evenly:
            return False
        cleanup.callback(vars(base).update, {name: original})
        vars(base)[name] = self._shared_batches = shared  # DataLoader forbids an ordinary assignment
        return True

    # --- streams -----------------------------------------------------------------------------------------------------
    def _divide_stream(
        self,
        loader: Any,
        cleanup: ExitStack,
        accumulation: int,
        max_passes: int | None,
        prefetched: Sequence[Any],
        *,
        skips_trained: bool,
    ) -> None:
        """Make `loader` yield the leased part of its stream. See divide() for the arguments."""
        if self.work.shard_queues:
            raise SettingError("a session reads one stream; call steps() once, or join the streams into one loader")
        lockstep = self._lockstep
        learners = self._initial_learners()  # a collective, so it comes before any rank returns
        batches_per_step = accumulation * (1 if getattr(loader, "split_batches", False) else lockstep.data_world_size)
        reads_per_batch = 1
        if loaders.is_dispatched(loader):  # the first rank reads for all, as if it were the only one
            self._dispatches_pieces = lockstep.group is not None and self._may_divide_rows(loader)
            if lockstep.group is not None and lockstep.group.rank() > 0:
                return
            reads_per_batch = lockstep.data_world_size
            lockstep = Lockstep(self._link.mailbox)

        # The script keeps iterating over `base`, whose batches will come from this copy.
        base = loaders.unwrap(loader)
        original = copy(base)
        collator = PieceCollator(base) if self._may_divide_rows(loader) else None
        if collator is not None:  # each batch becomes a list of smaller pieces (row_division.py)
            vars(original).update(collate_fn=collator)
            prefetched = [[[None, batch]] for batch in prefetched]

        script_steps = (self.work.assignment.job or self._settings).steps
        checkpoint_script_steps = round(script_steps * self._settings.start_step / self._settings.steps)
        skipped_steps = checkpoint_script_steps if skips_trained else 0
        if (shards := loaders.shards_of(base)) is not None:
            source = self._source_of_shards(
                original, shards, lockstep, learners, batches_per_step=batches_per_step, skipped_steps=skipped_steps
            )
        elif lockstep.group is not None:
            source = self._source_of_rank(original, prefetched)
            batches_per_step = accumulation  # the ranks share their positions, so only one rank's batches count
        elif (files := streams.count_files(original)) > 1:
            source = streams.source_of_files(original, files, learners=learners, resumes=skipped_steps > 0)
        else:
            source = streams.source_of_batches(original, prefetched)

        reader = ShardReader(replace(source, max_passes=max_passes), self._link, lockstep, self._timer, self._warnings)
        cleanup.callback(reader.close)
        run_corpus = reader.open()
        if shards is not None:
            streams.check_same_shards(source.corpus, run_corpus)
        if not run_corpus.shard_rows:  # it is set only for endless shards, which skip by `Corpus.skipped_rows`
            reader.start(skipped_steps * batches_per_step * source.items_per_batch * source.corpus.item_rows)

        read_epoch = partial(streams.read_epoch, reader, original, reads_rows=source.reads_rows)
        if collator is not None:
            self._row_divider = self._new_row_divider(accumulation, reads_per_batch)
            fewest = partial(lockstep.agree_on_data, decide=min)
            pieces = PieceReader(collator, base.batch_size, self._row_divider, fewest)
            read_epoch = partial(pieces.read, read_epoch, len(base) if loaders.count_rows([base]) else None)
        # DataLoader forbids ordinary assignments. A subclass's own __iter__() still gets to process the batches.
        cleanup.callback(vars(base).pop, "_get_iterator")
        vars(base)["_get_iterator"] = read_epoch
        if isinstance(base, DataLoader):
            cleanup.callback(vars(base).update, persistent_workers=base.persistent_workers)
            vars(original).update(persistent_workers=False)
            vars(base).update(persistent_workers=False, _iterator=None)

    def _source_of_rank(self, loader: Any, prefetched: Sequence[Any]) -> Source[Any]:
        """Describe this rank's own stream. All ranks get one key, and read the same positions of their streams."""
        source = streams.source_of_batches(loader, prefetched)
        key = streams.checksum_of(self._gather(source.corpus.key))
        return replace(source, corpus=source.corpus.replace(key=key))

    def _source_of_shards(
        self,
        loader: Any,
        shards: Shards[Any],
        lockstep: Lockstep,
        learners: int,
        *,
        batches_per_step: int,
        skipped_steps: int,
    ) -> Source[Any]:
        """Describe `Shards`. Endless ones are cut to a length at which they hold the rest of the job together."""
        me = self._link.me
        if not (me.shares_data or self.has_fixed_name):
            raise SettingError(_NAMELESS)
        sharers = learners if me.shares_data else 1
        if (job := self.work.assignment.job) is None:  # each learner takes all of the run's steps
            total_full_steps: float = self._settings.steps * sharers
        else:
            total_full_steps = job.steps * (max(1.0, job.step_divisor(learners)) if job.keeps_steps else 1)
        fraction_left = 1 - self._settings.start_step / self._settings.steps
        ranks = lockstep.data_world_size * sharers
        source = streams.source_of_shards(
            loader,
            shards,
            key=streams.checksum_of(me.data_hash if me.shares_data else (me.name, me.data_hash)),
            job_batches=math.ceil(total_full_steps * fraction_left * batches_per_step),
            trained_batches=skipped_steps * batches_per_step,
            max_readers=min(shards.count, MAX_READERS // 4) // ranks,  # the rest is for learners that join later
        )
        probes = streams.probe(shards) if me.shares_data else ()
        first_reader = lockstep.data_rank * source.readers
        return replace(source, corpus=source.corpus.replace(probes=probes), first_reader=first_reader)

    def _gather(self, value: T) -> list[T]:
        """Return the `value` of each of the learner's ranks, in their order."""
        values = [value]
        if (group := self._lockstep.group) is not None:
            values *= group.size()
            distributed.all_gather_object(values, value, group)
        return values

    def _initial_learners(self) -> int:
        heartbeat = self._link.mailbox.heartbeat  # only the first rank has one
        return max(1, *self._gather(heartbeat.initial_learners if heartbeat else 0))


def _stream_kind(shards: Shards[Any] | None) -> LoaderKind:
    if shards is None:
        return "stream"
    return "endless" if shards.endless else "shards"
