"""A Redis server, a registry that writes to it, and the lines that it logged."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import redis
import structlog
from decoupled_diloco.common.registry.keys import RedisKeys
from decoupled_diloco.common.registry.registry import Registry, read_status
from decoupled_diloco.common.run.metrics import LearnerMetrics, RunMetrics, Status
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis

KEYS = RedisKeys("run")
STATUS = Status(
    at=1_700_000_001.0,
    run=RunMetrics(run="run", state="running", step=41, steps_total=600, tokens_merged=10**12),
    learners=[
        LearnerMetrics(name=name, heard_at=1_700_000_000.5, tokens_reported=2**40, host="house", loss=1.25)
        for name in ("a", "b")
    ],
)


def published(url: str, run: str = "run") -> Status:
    """Return the run's status in Redis, or an empty one if there is none yet. It must be valid."""
    stored = read_status(url, run)
    assert not stored.notes
    return stored.status or Status(0.0, RunMetrics(run=run, state="starting"))


def learners_of(status: Status) -> dict[str, LearnerMetrics]:
    return {row.name: row for row in status.learners}


def write_status(client: Any, *learners: LearnerMetrics, at: float, **metrics: Any) -> None:
    """Leave the status of the run `it` in Redis, as a syncer would whose last write was at the Unix time `at`."""
    keys = RedisKeys("it")
    run = RunMetrics(**{"run": "it", "state": "running", **metrics})
    client.hset(keys.status, "json", Status(at, run, learners).encode())
    client.hset(keys.metrics, "updated_at", f"{at:.3f}")


def is_healthy(registry: Registry) -> bool:
    """Whether the registry's last write reached Redis, and its thread still runs."""
    writer = registry._writer
    return writer is not None and writer.connected and writer.is_alive()


class RegistryAndRedis:
    """A store, a registry that writes to it, and the lines that it logged."""

    def __init__(self, directory: Path) -> None:
        self.store = EmbeddedRedis(directory)
        self.store.start()
        self.client: Any = redis.Redis.from_url(self.store.url, decode_responses=True)
        self.lines: list[dict[str, Any]] = []
        self.registry = Registry(self.store.url, "run", logger_into(self.lines))

    def close(self) -> None:
        self.thaw()
        self.registry.close()
        self.client.close()
        self.store.stop()

    def freeze(self) -> None:
        os.kill(self.store.pid, signal.SIGSTOP)

    def thaw(self) -> None:
        if self.store.running:
            os.kill(self.store.pid, signal.SIGCONT)

    def publish_everything(self) -> None:
        self.registry.publish_document(STATUS)
        self.registry.publish_run(state="running", step=41, steps_total=600, tokens_merged=10**12)
        for name in ("a", "b"):
            self.registry.publish_learner(name, 1_700_000_000.5, tokens_reported=2**40, host="house", loss=1.25)
        for fragment in range(3):
            self.registry.publish_fragment(
                fragment, merged_at=50.5 - fragment, version=fragment + 7, contributors=("a", "b"), delta_norm=0.5
            )
        self.registry.event("joined", learner="a", incarnation=3)
        self.registry.write_term(5)

    def seen(self) -> dict[str, Any]:
        """All that the store holds, without what says when it was written or that it was lost."""
        seen: dict[str, Any] = {
            "term": self.client.get(KEYS.term),
            "status": self.client.hgetall(KEYS.status),
            "learners": self.client.zrange(KEYS.learners, 0, -1),
            "fragments": self.client.zrange(KEYS.fragments, 0, -1, withscores=True),
        }
        for key in (KEYS.metrics, KEYS.learner_metrics("a"), KEYS.learner_metrics("b"), *map(KEYS.fragment, range(3))):
            seen[key] = self.client.hgetall(key)
            seen[key].pop("updated_at", None)
        seen["events"] = [kind for kind in self.kinds() if not kind.startswith("registry_")]
        return seen

    def kinds(self) -> list[str]:
        return [row["kind"] for _, row in self.client.xrange(KEYS.events)]

    def logged(self, event: str) -> list[dict[str, Any]]:
        return [line for line in self.lines if line["event"] == event]


def logger_into(lines: list[dict[str, Any]]) -> Any:
    def keep(_: Any, method: str, event: Any) -> Any:
        lines.append({**event, "level": method})
        raise structlog.DropEvent

    return structlog.wrap_logger(None, processors=[keep], wrapper_class=structlog.make_filtering_bound_logger(0))
