"""Startup of a syncer. A first start, a restart and a failover take the same path: lease, takeover, recovery."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from ..common.config import SyncerConfig
from ..common.errors import LOST_STORAGE_ADVICE, DilocoError, SettingError, Superseded
from ..common.log import Repeats
from ..common.printable import first_names
from ..common.registry.keys import RedisKeys
from ..common.run.folder import RunFolder
from ..common.run.journal import Row
from .epoch_discovery import EpochDiscovery, KnownEpochs, is_ahead
from .status.telemetry import Telemetry
from .storage.backend import open_storage, reported
from .storage.checkpoint import Checkpoints, Restored
from .storage.lease import Leader, LeaseWatch
from .storage.model_file import check_model_file, save_model
from .storage.origin import find_origin
from .storage.published import read_kept
from .storage.run_setup import read_setup

WARNING_SECONDS = 30.0
LISTEN_SECONDS = 1.2
"""Time in which every learner sends a heartbeat. It normally passes while torch is imported."""


class Startup:
    """The steps before a syncer publishes anything.

    Attributes:
        config: After `restore`, it has the run's current length.
        run_has_finished: The leader finished the run while this syncer was a spare.
    """

    def __init__(
        self,
        config: SyncerConfig,
        checkpoints: Checkpoints,
        discovery: EpochDiscovery,
        telemetry: Telemetry,
        stopped: Callable[[], bool],
    ) -> None:
        self.config, self.run_has_finished = config, False
        self._checkpoints, self._log = checkpoints, checkpoints.log
        self._discovery, self._telemetry, self._stopped = discovery, telemetry, stopped
        self._watch = LeaseWatch(self._log, config.directory, config.lease_seconds)
        self._warnings = Repeats(WARNING_SECONDS)
        self._redis_epoch = 0
        self._redis_versions: list[int] = []

    def take_over(self) -> bool:
        """Wait until the run has no leader, and take over. Returns False if stopped, or if the run has finished.

        Raises SettingError if the log is damaged, or the storage is empty while the run exists elsewhere.
        """
        watch, is_spare = self._watch, False
        while not self._stopped():
            is_connected = self._discovery.wait_for_broker(watch.interval)
            if not is_connected:  # if the broker is shared, the leader must get time to resume when it returns
                watch.restart()
            try:
                leader = watch.poll(time.monotonic())
                if leader is Leader.FINISHED and is_spare and not self._is_extended():
                    self._telemetry.log.info("spare_finished", message="the leader has finished the run")
                    self.run_has_finished = True
                    return False
                if leader in (Leader.GONE, Leader.FINISHED):
                    if is_connected and self._claim():
                        return True
                elif not is_spare:
                    is_spare = True
                    self._announce_spare()
            except OSError as error:
                self._report(error)
            if is_connected:
                time.sleep(watch.interval)
        return False

    def restore(self) -> Restored | None:
        """Read the newest checkpoint, waiting for the storage if necessary. Returns None for a new run."""
        while True:
            try:
                self._reload_length()
                return self._checkpoints.restore(self.config.settings)
            except OSError as error:
                if self._stopped():
                    raise DilocoError(f"stopped while the storage was unavailable: {error}") from error
                self._report(error)
                time.sleep(self._watch.interval)

    def refuse_outdated(self, versions: Sequence[int], bookkeeping: Row | None) -> None:
        """Raise SettingError if the run is ahead of the recovered `versions` and their `bookkeeping`."""
        epoch = bookkeeping.get("epoch", 0) if bookkeeping else 0
        members = [name for name, *_ in bookkeeping["rounds"]["members"]] if bookkeeping else []
        known = self._discovery.survey(self._stopped, 0.0)
        # listen to all learners, so that one cannot block the restart
        if known.learners_ahead(versions, epoch, members):
            known = self._discovery.survey(self._stopped)
        in_redis = self._redis_epoch >= epoch and is_ahead(self._redis_versions, versions)
        problem = "holds an older state"
        if ahead := known.learners_ahead(versions, epoch, members):
            problem += f" than {first_names(ahead)} (if you distrust them, use `diloco keys revoke` and start again)"
        self._refuse(problem, by_learners=bool(ahead), by_redis=in_redis)

    def refuse_foreign(self, digests: Iterable[str], bookkeeping: Row) -> None:
        """Raise SettingError if the learners belong to a different run with this name, whose model they would lose."""
        members = {(name, incarnation) for name, incarnation, *_ in bookkeeping["rounds"]["members"]}
        prefixes = {digest[:16] for digest in digests}
        for seconds in (0.0, math.inf):  # listen to all learners before refusing
            strangers = self._discovery.survey(self._stopped, seconds).strangers(members, prefixes, time.monotonic())
            if not strangers:
                return
        raise SettingError(
            f"the learners on {self.config.broker} ({first_names(strangers)}) train a different run named "
            f"{self.config.settings.run} than the one in {self._log.storage}; pass their run's --storage or --dir, "
            "or stop them to continue this one"
        )

    def _claim(self) -> bool:
        """Try to create the takeover entry."""
        watch, registry = self._watch, self._telemetry.registry
        if self._checkpoints.is_seeded():
            is_new, known = False, self._discovery.survey(self._stopped, 0.0 if watch.is_local else LISTEN_SECONDS)
        else:
            self._prepare_init()
            is_new, known = True, self._discovery.survey(self._stopped)
        self._redis_epoch, stored = registry.stored_epoch(), registry.stored_versions()
        self._redis_versions = [stored.get(p, 0) for p in range(max(stored, default=-1) + 1)]
        last = watch.last
        if self._stopped() or watch.poll(time.monotonic()) in (Leader.ALIVE, Leader.UNKNOWN) or watch.last != last:
            return False
        if is_new:
            self._refuse_to_begin_again(known)
        try:
            # Learners and Redis ignore lower epochs, including those of an earlier run with the same name.
            self._log.take_over(above=known.epoch(self._redis_epoch), after=last)
        except Superseded:
            return False
        finally:
            watch.restart()  # if writes fail, they probably fail for the leader too
        return True

    def _prepare_init(self) -> None:
        """Check --init. For RUN@STEP, export that model to a file, which then serves like any other."""
        config, start = self.config, self.config.settings.start_step
        if (origin := find_origin(config.init, (config.directory.parent, config.storage))) is not None:
            if origin.step != start:
                raise SettingError(
                    f"--init {origin.init} is now step {origin.step}, but run {config.settings.run} was created "
                    f"at step {start}; stop the old run, and choose a different --run"
                )
            if origin.checkpoint is None:
                return
            location, model = origin.checkpoint
            with reported(open_storage(location)) as storage:
                restored = read_kept(storage, origin.setup.settings, model)
            file = RunFolder(config.directory.parent).initial_model
            save_model(restored.state, file)
            self.config = replace(config, init=file)
        elif config.init is not None:
            check_model_file(config.init)
        elif start:
            raise SettingError(f"run {config.settings.run} has no model yet; pass its --init again")

    def _refuse_to_begin_again(self, known: KnownEpochs) -> None:
        config = self.config
        if known.is_served and not self._watch.last:
            raise SettingError(
                f"run {config.settings.run} is already served on {config.broker}, but not from {self._log.storage}; "
                "pass that syncer's --storage to wait as a spare, or choose a different --run name"
            )
        self._refuse("has no checkpoint", by_learners=known.knows_merges, by_redis=bool(self._redis_versions))

    def _refuse(self, problem: str, *, by_learners: bool, by_redis: bool) -> None:
        if not (by_learners or by_redis):
            return
        if self._log.epoch:
            with suppress(OSError):
                self._log.check()  # the progress may be a successor's
        run = self.config.settings.run
        witness = f"the learners on {self.config.broker} show" if by_learners else "Redis shows"
        discard = ["stop those learners"] * by_learners + [f"delete the Redis keys {RedisKeys(run).all}"] * by_redis
        raise SettingError(
            f"{witness} that run {run} has made progress, but {self._log.storage} {problem}; pass the run's current "
            f"--storage or --dir, or if it is lost, {LOST_STORAGE_ADVICE}. To discard that progress, "
            f"{' and '.join(discard)}"
        )

    def _reload_length(self) -> None:
        """A learner or another syncer may have set the run's length while this syncer was waiting."""
        config, stored = self.config, read_setup(self._log.storage)
        if stored and not stored.open_length and (config.open_length or stored.settings.steps > config.settings.steps):
            folder, steps = RunFolder(config.directory.parent), stored.settings.steps
            folder.write_setup(folder.setup().with_length(steps))
            self.config = replace(config, settings=replace(config.settings, steps=steps), open_length=False)

    def _is_extended(self) -> bool:
        """Whether --steps was raised beyond the length with which the leader has finished."""
        self._reload_length()
        record, steps = self._watch.record, self.config.settings.steps
        if record is None or self.config.open_length or steps <= record.steps:
            return False
        if self._warnings.due(time.monotonic()):
            message = f"the leader finished with --steps {record.steps}; start learners again to continue to {steps}"
            self._telemetry.log.warning("advice", message=message)
        return True

    def _announce_spare(self) -> None:
        record = self._watch.record
        holder = f"syncer {record.holder}" if record else "another syncer"
        message = f"{holder} holds the lease in {self._log.storage}; waiting as a spare until it expires"
        self._telemetry.log.info("spare_waiting", message=message)

    def _report(self, error: OSError) -> None:
        if self._warnings.due(time.monotonic()):
            self._telemetry.log.warning("storage_unavailable", message=f"waiting for {self._log.storage}: {error}")
