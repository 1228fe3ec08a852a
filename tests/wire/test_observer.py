"""Looking at a run without a vote, and hearing which runs there are, over a real broker and real sockets."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from decoupled_diloco import join
from decoupled_diloco.common.errors import PeerLost, Refused, SettingError
from decoupled_diloco.common.net.messages import Delta, Goodbye, Hello, LearnerHeartbeat
from decoupled_diloco.learner.net.discovery import discover
from decoupled_diloco.learner.observer import Observer
from facts import raises_with
from manual_syncer import ManualSyncer, settings
from session_mailbox import wait_for_request
from torch import nn
from transport import running_broker
from waiting import wait_for


@pytest.fixture
def address() -> Iterator[str]:
    with running_broker() as at:
        yield at


def model_of(value: float) -> nn.Module:
    model = nn.Sequential(nn.Linear(20, 10), nn.BatchNorm1d(10))
    for parameter in model.parameters():
        nn.init.constant_(parameter, value)
    return model


def syncer_at(address: str, run: str = "seen") -> ManualSyncer:
    """A seeded run whose values are all 5, but for a batch norm that has seen 3 batches."""
    model = model_of(5.0)
    model[1].num_batches_tracked.fill_(3)  # type: ignore[index]
    return ManualSyncer(address, settings(run=run, codec_down="int8"), model)


def test_an_observer_sees_the_public_model_move_and_end_and_says_nothing(address: str) -> None:
    model, trained = model_of(0.0), model_of(0.0)
    weight = model.get_parameter("0.weight")
    with syncer_at(address) as syncer, Observer(address, model, run="seen", name="eye") as seen:
        assert model.get_buffer("1.num_batches_tracked") == 3
        assert (weight == 0).all()
        assert seen.load() == (0, 0)
        assert (weight == 5).all()
        session = join(trained, None, address=address, run="seen")
        wait_for_request(session, syncer.request())
        trained.get_parameter("0.weight").data += 1
        session.step(tokens=1)
        new = syncer.merge()
        session.abort()
        wait_for(lambda: seen.versions == (1, 0), "the observer follows")
        seen.load()
        assert torch.equal(weight.detach().view(-1), new[:200])
        assert (weight > 5).all()
        assert not seen.finished
        assert seen.heartbeat.state == "running"
        syncer.finish()
        wait_for(lambda: seen.finished, "the observer holds the final model")
        assert seen.load() == (1, 0)
    assert {hello.role for hello in syncer.all_of(Hello, name="eye")} == {"observer"}
    for kind in (LearnerHeartbeat, Delta, Goodbye):
        assert not syncer.all_of(kind, name="eye")


def test_an_observer_with_another_model_is_refused(address: str) -> None:
    with syncer_at(address), pytest.raises(Refused, match=r"0\.weight"):
        Observer(address, nn.Linear(2, 2), run="seen")


def test_an_observer_of_a_run_that_is_not_seeded_waits_for_it(address: str) -> None:
    model = model_of(0.0)
    with ManualSyncer(address, settings()) as syncer, ThreadPoolExecutor() as pool:
        observing = pool.submit(Observer, address, model, run="r")
        syncer.wait_for(Hello)
        join(model_of(5.0), None, address=address, run="r").abort()
        with observing.result() as seen:
            assert seen.load() == (0, 0)
    assert (model.get_parameter("0.weight") == 5).all()


# --- discovery -------------------------------------------------------------------------------------------------------
def test_the_only_run_at_an_address_is_found(address: str) -> None:
    with syncer_at(address):
        heartbeat = discover(address)
        assert heartbeat.run == "seen"
        assert heartbeat.settings["fragments"] == 2


def test_a_run_whose_syncer_has_ended_is_not_taken_for_the_only_one(address: str) -> None:
    with syncer_at(address, "ended") as ended:
        discover(address, "ended")
        ended.stop()
        wait_for(lambda: discover(address, "ended").state == "stopping", "the broker has its last heartbeat")
        with syncer_at(address, "seen"):
            assert discover(address).run == "seen"


def test_of_several_runs_the_named_one_is_taken_and_without_a_name_all_are_listed(address: str) -> None:
    with syncer_at(address, "seen"), syncer_at(address, "seen2"):
        for name in ("seen", "seen2"):  # from then on, the broker repeats the heartbeats of both
            assert discover(address, name).run == name
        with raises_with(SettingError, address, "seen", "seen2", "--run"):
            discover(address)


def test_an_address_without_a_run_is_said_to_have_none(address: str) -> None:
    with raises_with(PeerLost, "syncer", address, "0.3 s"):
        discover(address, timeout_seconds=0.3)
    with raises_with(PeerLost, "syncer", "run other"):
        discover(address, "other", timeout_seconds=0.3)
    with pytest.raises(SettingError, match="--run 'Other!' must match"):
        discover(address, "Other!")
