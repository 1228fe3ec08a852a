"""Startup of a syncer. A first start, a restart and a failover take the same path: lease, takeover, recovery."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from ..common.config import SyncerConfig
from ..common.errors import LOST_STORAGE_ADVICE, DilocoError, SettingError, Superseded
from ..common.log import Repeats
from ..common.printable import first_names
from ..common.registry.keys import RedisKeys
from ..common.run.folder import RunFolder
from ..common.run.versions import is_outdated
from .keep_alive import KeepAlive, Wait
from .listener import Listener
from .outdated_storage import StoredRun, is_served_elsewhere, objecting_learners
from .rounds.division import SavedDivision
from .status.telemetry import Telemetry
from .storage.backend import open_storage, reported
from .storage.checkpoint import Checkpoints, Restored
from .storage.lease import LeaderState, LeaseWatch
from .storage.model_file import check_model_file, save_model
from .storage.origin import find_origin
from .storage.published import read_kept
from .storage.run_setup import read_setup
from .storage.stall import Watchdog
from .transport import Transport

WARNING_SECONDS = 30.0
LISTEN_SECONDS = 1.2
"""How long a starting syncer listens for an existing run: long enough for a heartbeat from every learner."""


class Startup:
    """Takes a starting syncer through waiting for the lease, taking over the log, and restoring the stored state.

    Attributes:
        config: After `restore`, it has the run's current length.
        run_has_finished: The leader finished the run while this syncer was a spare.
        initial_streams: What the run that --init names had read at that step, if known.
    """

    def __init__(
        self,
        config: SyncerConfig,
        checkpoints: Checkpoints,
        transport: Transport,
        telemetry: Telemetry,
        stopped: Callable[[], bool],
    ) -> None:
        self.config = config
        self.run_has_finished = False
        self.initial_streams: SavedDivision | None = None
        self._checkpoints = checkpoints
        self._log = checkpoints.log
        self._listener = Listener(transport, telemetry.log)
        self._keep_alive = KeepAlive(config.settings, transport, telemetry.log)
        self._telemetry = telemetry
        self._stopped = stopped
        self._watch = LeaseWatch(self._log, config.directory, config.lease_seconds)
        self._warnings = Repeats(WARNING_SECONDS)

    def take_over(self) -> bool:
        """Wait until the run has no leader, and take over. Returns False if stopped, or if the run has finished.

        Raises SettingError if the log is damaged.
        """
        watch = self._watch
        is_spare = False
        pause = 0.0
        while not self._stopped():
            is_connected = self._listener.listen(pause)
            pause = watch.interval
            if not is_connected:  # if the broker is shared, the leader must get time to resume when it returns
                watch.restart()
            try:
                leader = watch.poll(time.monotonic())
                if leader is LeaderState.FINISHED and is_spare and not self._is_extended():
                    self._telemetry.log.info("spare_finished", message="the leader has finished the run")
                    self.run_has_finished = True
                    return False
                if leader in (LeaderState.GONE, LeaderState.FINISHED):
                    if is_connected and self._claim():
                        return True
                elif not is_spare:
                    is_spare = True
                    self._announce_spare()
            except OSError as error:
                self._report(error)
        return False

    @property
    def follows_clean_finish(self) -> bool:
        """Whether the previous leader finished the run, saved its results and exited. Valid after `take_over`."""
        record = self._watch.record
        return record is not None and record.state == "finished"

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

    def refuse_outdated(self, stored: StoredRun) -> None:
        """Raise SettingError if Redis, another syncer or the learners have progress that the storage lacks."""
        config = self.config
        redis = self._telemetry.registry.stored_versions()
        heartbeats = self._listener.take_heartbeats(0.0)
        if is_served_elsewhere(stored, heartbeats) or objecting_learners(stored, heartbeats):
            # Queued heartbeats may be from processes that have exited, and an honest learner may yet agree.
            heartbeats = self._listener.take_heartbeats(config.listen_seconds)
        if is_served_elsewhere(stored, heartbeats):
            problem = f"it is already served on {config.broker}"
            to_discard = "stop that syncer and its learners"
        elif names := objecting_learners(stored, heartbeats):
            problem = f"the learners on {config.broker} ({first_names(names)}) hold merges that are not there"
            to_discard = "stop those learners, or use `diloco keys revoke` if you distrust them"
        elif is_outdated(stored.versions, [redis.get(p, 0) for p in range(max(redis, default=-1) + 1)]):
            problem = "Redis lists merges that are not there"
            to_discard = f"delete the Redis keys {RedisKeys(config.settings.run).all}"
        else:
            return
        with suppress(OSError):
            self._log.check()  # raises Superseded if the progress is a successor's, on this very storage
        raise SettingError(
            f"{self._log.storage} is not the current storage of run {config.settings.run}: {problem}. Pass the run's "
            f"current --storage or --dir, or choose a different --run. If that storage is lost, {LOST_STORAGE_ADVICE}. "
            f"To discard the newer progress, {to_discard}"
        )

    def _claim(self) -> bool:
        """Try to become the leader by writing a takeover entry to the log. Return whether that succeeded."""
        watch = self._watch
        is_seeded = self._checkpoints.is_seeded()
        # A restart in the same folder must be quick. Any other start first listens for a run with the same name.
        is_restart = is_seeded and watch.is_local
        if not is_restart and self._listener.connected_seconds < min(LISTEN_SECONDS, self.config.listen_seconds):
            return False
        if not is_seeded:
            watchdog = Watchdog()
            wait = Wait("reading --init", watchdog.has_stalled)
            with watchdog.operation(), self._keep_alive.during(wait, self._listener.term):
                self._prepare_init()
        # Learners and Redis ignore lower terms, including those of an earlier run with the same name.
        known_term = max(self._listener.term, self._telemetry.registry.stored_term())
        last = watch.last
        if (
            self._stopped()
            or watch.poll(time.monotonic()) in (LeaderState.ALIVE, LeaderState.UNKNOWN)
            or watch.last != last
        ):
            return False
        try:
            self._log.take_over(above=known_term, after=last)
        except Superseded:
            return False
        finally:
            watch.restart()  # if writes fail, they probably fail for the leader too
        return True

    def _prepare_init(self) -> None:
        """Validate --init. For RUN@STEP, export that model to a file, and use the file as --init."""
        config = self.config
        start = self.config.settings.start_step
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
            self.initial_streams = restored.bookkeeping.rounds.division if restored.bookkeeping else None
            self.config = replace(config, init=file)
        elif config.init is not None:
            check_model_file(config.init)
        elif start:
            raise SettingError(f"run {config.settings.run} has no model yet; pass its --init again")

    def _reload_length(self) -> None:
        """Reload the run's length and time limit from storage, since they may have changed while this syncer waited."""
        config = self.config
        stored = read_setup(self._log.storage)
        if stored is None:
            return
        settings = config.settings.with_length(stored.settings)
        self.config = replace(config, settings=settings, open_length=stored.open_length, max_time=stored.max_time)
        if self.config != config:
            folder = RunFolder(config.directory.parent)
            own = folder.setup()
            folder.write_setup(replace(stored, local=own.local, storage=own.storage))

    def _is_extended(self) -> bool:
        """Whether --steps was raised beyond the length with which the leader has finished."""
        self._reload_length()
        record = self._watch.record
        steps = self.config.settings.steps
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
