"""A process joins again without closing its session. Notebooks are in tests/extras/test_notebook.py."""

from __future__ import annotations

import pytest
from decoupled_diloco import DilocoError, join
from decoupled_diloco.common.net.messages import Goodbye
from link_trainer import Model, Trainer, trainer
from manual_syncer import ManualSyncer


def test_joining_with_the_same_model_closes_its_session(broker: str, syncer: ManualSyncer, me: Trainer) -> None:
    me.step()
    with me.session.global_weights():
        join(me.model, me.optimizer, address=broker, run="r").abort()
    assert (me.model.wide == 5).all(), "the old session must not restore its local weights"
    assert syncer.wait_for(Goodbye, name="me")[0].reason == "stopped"
    with pytest.raises(DilocoError, match="join"):
        me.step()


def test_joining_under_the_same_name_closes_its_session(broker: str, syncer: ManualSyncer, me: Trainer) -> None:
    trainer(broker).session.abort()
    syncer.wait_for(Goodbye, incarnation=me.session.adapter.incarnation)


def test_sessions_that_share_a_frozen_base_and_the_name_variable_stay_open(
    broker: str, syncer: ManualSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_NAME", "copy")
    models = [Model(), Model()]
    models[1].fixed = models[0].fixed
    sessions = [join(model, None, address=broker, run="r") for model in models]
    assert [(session.name, session.step(tokens=1)) for session in sessions] == [("copy", True), ("copy-2", True)]
    for session in sessions:
        session.abort()
