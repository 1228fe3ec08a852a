"""What an adapter for a training framework needs from a session, beyond the API for scripts."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Collection, Iterable, Sized
from typing import Literal, TypeVar

from torch import Tensor, distributed

from ..common.config import RunSettings
from ..common.errors import SettingError
from ..common.net.messages import LoaderKind
from .checks.model_warnings import ModelWarnings
from .checks.row_sample import sample_rows
from .checks.shared_epochs import SharingCheck
from .checks.step_checks import StepChecks
from .net.link import SessionLink
from .shard_cursor import ShardCursor
from .shard_reader import ShardReader
from .state.lockstep import Lockstep
from .state.row_queue import RowQueue
from .step_recorder import StepRecorder

T = TypeVar("T")


class AdapterInterface:
    """Lets an adapter divide a framework's own batches and report problems. Available as `Session.adapter`.

    Use it only from the training thread. Unlike the API for scripts, it may change in any release.

    Attributes:
        rows: The rows that the run has assigned to this learner, and its share of the batch.
        warnings: Sends warnings to the log and to the run's summary.
        rank: This process's rank among the learner's `world_size` processes.
    """

    def __init__(
        self,
        link: SessionLink,
        lockstep: Lockstep,
        checks: StepChecks,
        sharing: SharingCheck,
        recorder: StepRecorder,
        *,
        settings: RunSettings,
    ) -> None:
        self.rows: RowQueue = link.mailbox.rows
        self.warnings: ModelWarnings = checks.warnings
        self.rank = 0 if lockstep.group is None else lockstep.group.rank()
        self.world_size = 1 if lockstep.group is None else lockstep.group.size()
        self._settings = settings
        self._reads_shards = False
        self._link = link
        self._lockstep = lockstep
        self._checks = checks
        self._sharing = sharing
        self._recorder = recorder
        self._has_compared_rows = False

    @property
    def loader_kind(self) -> LoaderKind:
        """How this learner gets its rows; "own" until it is set. It selects the remedy that `rows_repeated` gives."""
        return self._link.mailbox.row_tally.loader_kind

    @loader_kind.setter
    def loader_kind(self, kind: LoaderKind) -> None:
        self._link.mailbox.row_tally.loader_kind = kind

    def count_rows(self, batch: object) -> None:
        """Include a micro-batch in the run's count of distinct rows. Do not also pass it to Session.step()."""
        self._recorder.count_rows(batch)

    def gather(self, value: T) -> list[T]:
        """Return the `value` of each of the learner's ranks, in their order. All ranks must call it."""
        values = [value]
        if (group := self._lockstep.group) is not None:
            values *= group.size()
            distributed.all_gather_object(values, value, group)
        return values

    def initial_learners(self) -> int:
        """Return the number of learners with which the run started. All ranks must call it."""
        heartbeat = self._link.mailbox.heartbeat  # only the first rank has one
        return max(self.gather(heartbeat.initial_learners if heartbeat else 0))

    def compare_rows(self, dataset: Sized, loader: object = None) -> None:
        """Send the run the fingerprints of a few rows, unless they are private. Only the first call has an effect.

        Args:
            dataset: The training set.
            loader: The loader that reads it, if known.
        """
        if self._has_compared_rows or not self._link.me.shares_data:
            return
        self._has_compared_rows = True
        began_at = self._link.now()
        if (sample := sample_rows(dataset, loader)) is not None:
            self._link.mailbox.metrics.put_row_sample(sample)
            self._link.wake()
        self._recorder.timer.leave_out_wait(self._link.now() - began_at)

    def shard_cursor(self, shards: int, open_shard: Callable[[int, int], Iterable[T]], batch: int) -> ShardCursor[T]:
        """Return a cursor for read_shards(). See `ShardCursor` for the arguments."""
        return ShardCursor(shards, open_shard, batch, self._link.now)

    def read_shards(
        self,
        cursor: ShardCursor[T],
        *,
        ranks: Literal["split", "same", "first"],
        batches_per_step: int,
        max_passes: int | None,
        checksum: int | None = None,
    ) -> ShardReader[T]:
        """Return an iterator over the batches that the run assigns to this process. See Session.shards().

        Args:
            cursor: Reads the corpus.
            ranks: Whether the data-parallel ranks "split" the corpus, each read the "same" positions of a stream of
                their own, or only the "first" reads. In that case, no other rank calls this method.
            batches_per_step: The cursor's batches in a step of the script alone, to find the place of a checkpoint.
            max_passes: As for Session.shards().
            checksum: Identifies the corpus. With it, the cursor takes over the run's number of shards.
        """
        if self._reads_shards:
            raise SettingError("a session reads one corpus; call shards() once, before the loop, for the training data")
        self._reads_shards = True
        self._sharing.uses_sampler = True
        me = self._link.me
        reader = ShardReader(
            cursor,
            self._link,
            Lockstep(self._link.mailbox) if ranks == "first" else self._lockstep,
            stream=checksum or zlib.crc32((me.data_hash if me.shares_data else me.name).encode()),
            reader=self._lockstep.data_rank if ranks == "split" else 0,
            max_passes=max_passes,
            timer=self._recorder.timer,
            warnings=self.warnings,
        )
        script_steps = self.rows.assignment.job.steps if self.rows.assignment else self._settings.steps
        trained_steps = round(script_steps * self._settings.start_step / self._settings.steps)
        reader.start(trained_steps * batches_per_step, adopts_shards=checksum is not None)
        return reader

    def declare_sampler(self, checksum: int) -> None:
        """Declare that the adapter draws from `rows` itself, in place of Session.sampler().

        Args:
            checksum: Identifies the order of the batches. The run warns if it differs between learners.
        """
        self.rows.order = self.rows.order or checksum
        self._sharing.uses_sampler = True

    def declare_micro_batches(self, per_epoch: int) -> None:
        """Declare the micro-batches in an epoch, so that shares of the batch allow for its short last step."""
        self.rows.mean_accumulation = per_epoch / math.ceil(per_epoch / self.rows.accumulation_steps)

    def allow_without_optimizer(self, parameters: Collection[Tensor]) -> None:
        """Accept that these parameters require gradients although no optimizer holds them."""
        self._checks.allow_without_optimizer(parameters)
