"""A process joins again without closing its session. Notebooks are in tests/extras/test_notebook.py."""

from __future__ import annotations

import pytest
from decoupled_diloco import DilocoError, PeerLost, join
from decoupled_diloco.common.net.messages import Goodbye, Hello
from link_trainer import Model, Trainer, trainer
from scripted_syncer import ScriptedSyncer


def test_joining_with_the_same_model_closes_its_session(broker: str, syncer: ScriptedSyncer, me: Trainer) -> None:
    me.step()
    with me.session.global_weights():
        join(broker, me.model, me.optimizer, run="r").close("stopped")
    assert (me.model.wide == 5).all(), "the old session must not restore its local weights"
    assert syncer.wait_for(Goodbye, name="me")[0].reason == "stopped"
    with pytest.raises(DilocoError, match="because its model joined again"):
        me.step()


def test_joining_under_the_same_name_closes_its_session(broker: str, syncer: ScriptedSyncer, me: Trainer) -> None:
    trainer(broker).session.close("stopped")
    syncer.wait_for(Goodbye, incarnation=me.session.incarnation)


def test_sessions_that_share_a_frozen_base_and_the_name_variable_stay_open(
    broker: str, syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_NAME", "copy")
    models = [Model(), Model()]
    models[1].fixed = models[0].fixed
    sessions = [join(broker, model, None, run="r") for model in models]
    assert [(session.name, session.step(tokens=1)) for session in sessions] == [("copy", True), ("copy-2", True)]
    for session in sessions:
        session.close("stopped")


def test_a_wait_times_out_once_its_countdown_stops_changing(broker: str, syncer: ScriptedSyncer) -> None:
    def wait(_: Hello) -> dict[str, object]:
        left = max(0, 45 - len(syncer.all_of(Hello)))
        return {"verdict": "wait", "reason": f"{left} left", "countdown": left}

    syncer.verdict = wait
    with pytest.raises(PeerLost, match=r"waited 2 s for its turn \(0 left\)"):
        trainer(broker, join_timeout_seconds=2)
