"""A real broker and a real syncer in threads."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.common.config import BrokerConfig, RunSettings, SyncerConfig
from decoupled_diloco.common.log import get_logger
from decoupled_diloco.common.net.messages import LearnerHeartbeat
from decoupled_diloco.common.registry.registry import Registry
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.syncer.listener import Heartbeat, Listener
from decoupled_diloco.syncer.loop import Syncer
from decoupled_diloco.syncer.protocol.core import SyncerCore
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.protocol.leader import Leader
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.status.exporters import Exporters
from decoupled_diloco.syncer.status.telemetry import Telemetry
from decoupled_diloco.syncer.transport import Transport
from learner_thread import LearnerThread
from transport import free_port
from waiting import wait_for


def settings(**changes: Any) -> RunSettings:
    defaults: dict[str, Any] = {
        "steps": 10_000,
        "sync_every": 3,
        "fragments": 3,
        "overlap": 2,
        "quorum": 1,
        "grace_seconds": 0.3,
        "checkpoint_every": 1,
        "codec_up": "int4",
        "codec_down": "int4",
    }
    return RunSettings(**(defaults | changes))


def listen_until(monkeypatch: pytest.MonkeyPatch, is_enough: Callable[[list[Heartbeat]], bool]) -> None:
    """Make starting syncers listen until they have heard enough, since a stalled peer can miss any fixed period."""
    take = Listener.take_heartbeats

    def take_enough(listener: Listener, seconds: float) -> list[Heartbeat]:
        heard = take(listener, seconds)

        def has_enough() -> bool:
            heard.extend(take(listener, 0.0))
            return is_enough(heard)

        wait_for(has_enough, "the starting syncer hears its peers")
        return heard

    monkeypatch.setattr(Listener, "take_heartbeats", take_enough)


def reports_a_merge(name: str, heard: list[Heartbeat]) -> bool:
    return any(isinstance(each, LearnerHeartbeat) and each.name == name and any(each.versions) for each in heard)


class _Crash(BaseException):
    """Ends the syncer's loop without being handled."""


@dataclass
class SyncerRun:
    """One broker and one syncer. The learners that `learner()` starts end with it."""

    directory: Path
    port: int
    settings: RunSettings
    redis: str | None = None
    syncer: Syncer = field(init=False)
    broker: Broker = field(init=False)
    failure: list[BaseException] = field(default_factory=list)
    _learners: list[LearnerThread] = field(default_factory=list)

    @property
    def address(self) -> str:
        return f"tcp://127.0.0.1:{self.port}"

    @property
    def leader(self) -> Leader:
        """Waits until the running syncer knows its term."""
        return cast("Leader", wait_for(lambda: self.syncer.leader, "the syncer knows its term"))

    @property
    def core(self) -> SyncerCore:
        """The running syncer's core. Waits until the run has a model."""
        return cast("SyncerCore", wait_for(lambda: self.syncer.core, "the syncer has a model"))

    @property
    def rounds(self) -> Rounds:
        return self.core.rounds

    @property
    def store(self) -> FragmentStore:
        return self.core.store

    @property
    def versions(self) -> tuple[int, ...]:
        return tuple(self.store.model.versions)

    @property
    def has_exited(self) -> bool:
        return not self._thread.is_alive()

    def start_broker(self) -> None:
        self.broker = Broker(BrokerConfig(port=self.port))
        self.broker.start()

    def start(self, **more: Any) -> None:
        fields: dict[str, Any] = {
            "settings": self.settings,
            "task": None,
            "broker": self.address,
            "directory": self.directory / "global",
            "redis": self.redis,
            "drain_seconds": 5.0,
            "listen_seconds": 0.2,
            "stop_seconds": 0.1,
            "serve_finished": True,  # as under `diloco up`, a restarted syncer belongs to the same hub
        }
        config = SyncerConfig(**(fields | more))
        log = get_logger("syncer")
        self._exporters = Exporters(config)
        telemetry = Telemetry(Registry(self.redis, self.settings.run, log), log, self._exporters)
        lines = Transport(self.address, self.settings.run, lambda _, wrong: telemetry.reject("?", wrong.reason))
        self.syncer = Syncer(config, lines, telemetry)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        syncer = self.syncer
        try:
            self.syncer.run()
        except _Crash:
            pass
        except BaseException as failure:  # noqa: BLE001 handed to the test
            self.failure.append(failure)
        else:  # the syncer survives these, but they are bugs
            self.failure += map(AssertionError, syncer.telemetry.guard.failures.values())
        finally:
            syncer.writer.close(5)
            self._exporters.close()
            syncer.telemetry.registry.close()
            syncer.transport.close()

    def stop(self) -> None:
        self.syncer.stop()
        self._thread.join(30)
        assert not self._thread.is_alive(), "the syncer did not stop"

    def crash(self) -> None:
        """End without the last save, as near to a kill as a thread can come."""

        def die(*_: object) -> None:
            raise _Crash

        self.syncer.transport.wait = die  # type: ignore[assignment]
        wait_for(lambda: self.has_exited, "the syncer has crashed")

    def learner(self, name: str, **options: Any) -> LearnerThread:
        """Start a learner. See LearnerThread for the options."""
        made = LearnerThread(self.address, name, **options)
        self._learners.append(made)
        return made

    def close(self) -> None:
        for learner in self._learners:
            learner.leave()
        if self._thread.is_alive():
            self.stop()

    @property
    def rejected(self) -> Counter[str]:
        """Rejections by reason."""
        total: Counter[str] = Counter()
        for (_, reason), times in dict(self.syncer.telemetry.rejected).items():  # a copy, since it may grow
            total[reason] += times
        return total


@contextmanager
def syncer_run(
    directory: Path, redis: str | None = None, *, open_length: bool = False, **changes: Any
) -> Iterator[SyncerRun]:
    """A running broker and syncer; everything is stopped at the end, and a failure of the syncer is raised."""
    run = SyncerRun(directory, free_port(), settings(**changes), redis)
    if open_length:  # the syncer stores the length there
        RunFolder(directory).write_setup(Setup(settings=run.settings, task=None, data_hash="", open_length=True))
    run.start_broker()
    run.start(open_length=open_length)
    try:
        yield run
    finally:
        run.close()
        run.broker.stop()
        run.broker.join()
        if run.failure:  # also where the test has failed: then because of it
            raise run.failure[0]
