"""What the training script sees of its session."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import DilocoError, Diverged, SettingError
from decoupled_diloco.common.net.messages import Delta, Fetch, Notice
from decoupled_diloco.learner.session import join
from link_trainer import Model, Trainer, summary, trainer
from manual_syncer import ManualSyncer, settings
from session_mailbox import pending, wait_for_request, wait_for_update
from torch import nn
from transport import free_port, running_broker
from waiting import wait_for


def test_global_weights_are_shown_and_the_own_ones_come_back(syncer: ManualSyncer, me: Trainer, you: Trainer) -> None:
    me.step(by=0.3)
    own = me.model.wide.detach().clone()
    you.contribute(syncer, by=3)
    me.gets(0, 1)
    with me.session.global_weights() as versions:
        assert versions == (1, 0)
        assert (me.model.wide == 8).all()
        with pytest.raises(DilocoError, match="global_weights"):
            me.session.step(tokens=1)
    assert torch.equal(me.model.wide, own)


def test_a_loss_that_is_not_finite_resets_the_learner_once_and_then_it_has_diverged(me: Trainer) -> None:
    me.step(by=float("nan"), loss=float("nan"))
    wait_for(lambda: pending(me.session).reset, "the whole model waits")
    me.step(by=0.0, loss=float("nan"))
    assert (me.model.wide == 5).all()
    me.step(loss=1.0)
    with pytest.raises(Diverged):
        me.step(loss=float("inf"))


def test_parameters_that_are_not_finite_are_never_sent(syncer: ManualSyncer, me: Trainer) -> None:
    me.hears(syncer.request())
    me.step(by=float("nan"))
    wait_for(lambda: pending(me.session).nonfinite, "the link finds it")
    me.step(by=0.0)
    wait_for(lambda: pending(me.session).reset, "the whole model waits")
    me.step(by=0.0)
    assert (me.model.narrow == 5).all()
    assert not syncer.all_of(Delta)


def test_an_optimizer_that_steps_tensors_of_its_own_is_found_after_the_join(me: Trainer) -> None:
    hidden = torch.full_like(me.model.wide, -1.0)

    @torch.no_grad()
    def train() -> None:
        for _ in range(3):
            me.model.wide.copy_(hidden.add_(0.001))
            me.session.step(tokens=1)

    with pytest.raises(SettingError, match="adopted"):
        train()


def test_tokens_must_be_a_count(me: Trainer) -> None:
    invalid: tuple[Any, ...] = (-1, 1.5, "3", 2**53 + 1)
    for tokens in invalid:
        with pytest.raises(SettingError, match="tokens"):
            me.session.step(tokens=tokens)


@pytest.mark.parametrize("changes", [{"start_step": 50}])
def test_a_joiner_without_moments_raises_its_rate_over_its_first_steps(me: Trainer) -> None:
    rates = []
    for _ in range(25):
        rates.append(me.session.adapter.ramp)
        me.step(by=0.001)
    assert rates[:2] == [0.05, 0.1]
    assert rates[19:] == [1.0] * 6


def test_the_answers_of_a_bf16_model_are_measured_from_what_it_holds(broker: str) -> None:
    model = nn.Linear(30, 20, bias=False).bfloat16()
    quantized = settings(fragments=1, codec_up="int4", codec_down="int4", outer_lr=0.7)
    with ManualSyncer(broker, quantized) as syncer, join(model, None, address=broker, run="r") as session:
        wait_for_request(session, syncer.request())
        model.weight.data += 0.1234
        session.step(tokens=1)
        new = syncer.merge()[:600]
        wait_for_update(session, 0, 1)
        session.step(tokens=1)
        assert torch.equal(model.weight.detach().view(-1), new.bfloat16())
        assert not torch.equal(model.weight.detach().view(-1).float(), new)
        wait_for_request(session, syncer.request())
        session.step(tokens=1)
        assert syncer.delta().norm == 0, "rounding the global model to bf16 is not progress"


def test_a_reset_for_another_incarnation_changes_nothing(syncer: ManualSyncer, me: Trainer) -> None:
    me.step()
    fetches = syncer.all_of(Fetch)
    syncer.say(
        Notice(run="r", name="me", incarnation=me.session.adapter.incarnation + 1, term=1, kind="reset", message="")
    )
    assert summary(me.answer(syncer)) == (0, 2, 2)
    assert syncer.all_of(Fetch) == fetches


def test_after_a_restart_of_the_broker_the_learner_continues_by_itself() -> None:
    port = free_port()
    with ManualSyncer(f"tcp://127.0.0.1:{port}", settings(), Model(5.0)) as syncer:
        with running_broker(port) as address:
            me = trainer(address)
            me.step()
        with running_broker(port), me.session:
            me.contribute(syncer)
            assert (me.model.wide == 7).all()
