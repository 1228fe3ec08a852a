"""State of a syncer under test."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from decoupled_diloco.common.net.messages import SyncerHeartbeat
from scripted_learner import ScriptedLearner
from syncer_run import SyncerRun


def versions(run: SyncerRun) -> list[int]:
    return list(run.store.model.versions)


def answers_until(run: SyncerRun, a: ScriptedLearner, enough: Callable[[], Any]) -> Callable[[], Any]:
    """A predicate for `wait_for`: the learner steps and answers every call until `enough` is true."""
    answered: set[tuple[int, int]] = set()

    def predicate() -> Any:
        a.listen()
        if found := enough():
            return found
        for call in run.coordinator.rounds.wire_calls() if run.core.coordinator else ():
            if (call.slot, call.attempt) not in answered:
                answered.add((call.slot, call.attempt))
                p = call.fragment
                a.versions[p], a.since[p] = call.version, max(a.since[p], a.steps)
                a.step()
                a.bulk.send(a.delta(call))
                a.since[p] = a.steps
        a.heartbeat()
        return None

    return predicate


def heartbeats(a: ScriptedLearner) -> list[SyncerHeartbeat]:
    a.listen()
    return [m for m in a.heard if isinstance(m, SyncerHeartbeat)]


def finished(a: ScriptedLearner) -> Any:
    """The newest heartbeat, if the run is over."""
    return next((heartbeat for heartbeat in heartbeats(a)[-1:] if heartbeat.state == "finished"), None)
