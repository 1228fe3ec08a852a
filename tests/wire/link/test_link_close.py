"""Which endings of a session upload its unmerged work."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.net.messages import Delta, Goodbye
from decoupled_diloco.learner.exchange import ModelExchange
from decoupled_diloco.learner.mesh.shard_keeper import ShardKeeper
from decoupled_diloco.learner.mesh.streams import Stream
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.tape import LearnerTape
from link_trainer import Trainer, held_up, in_thread, trainer
from logged import logged
from manual_syncer import ManualSyncer
from waiting import wait_for


def merged_tokens(syncer: ManualSyncer) -> list[int]:
    syncer.wait_for(Goodbye)
    syncer.finish()
    return [delta.tokens_to for delta in syncer.merged]


def wait_for_link_to_exit() -> None:
    wait_for(lambda: all(each.name != "diloco-link-me" for each in threading.enumerate()), "the network thread exits")


@pytest.mark.parametrize("word", ["done", "finished"])
def test_no_argument_makes_close_discard_work(syncer: ManualSyncer, me: Trainer, word: str) -> None:
    me.step()
    with pytest.raises(TypeError):
        me.session.close(word)  # type: ignore[call-arg]
    me.session.close()
    assert merged_tokens(syncer) == [10, 10]


@pytest.mark.parametrize(("code", "merged"), [(None, [10, 10]), (0, [10, 10]), (143, [10, 10]), (1, [])])
def test_a_successful_exit_uploads_the_work(
    syncer: ManualSyncer, me: Trainer, code: int | None, merged: list[int]
) -> None:
    me.step()
    with pytest.raises(SystemExit), me.session:
        sys.exit(code)
    assert merged_tokens(syncer) == merged


def test_an_exit_from_a_signal_handler_uploads_nothing(syncer: ManualSyncer, me: Trainer) -> None:
    def handle(*_: object) -> None:
        signal.signal(signal.SIGTERM, previous)
        sys.exit(143)

    me.step()
    previous = signal.signal(signal.SIGTERM, handle)
    with pytest.raises(SystemExit), me.session:
        signal.raise_signal(signal.SIGTERM)
    assert merged_tokens(syncer) == []


def test_an_exit_that_interrupts_a_step_uploads_nothing(
    syncer: ManualSyncer, me: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    me.step()
    me.hears(syncer.request())
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    monkeypatch.setattr(ModelExchange, "_capture", lambda *_: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(SystemExit), me.session:
        me.step()
    assert syncer.wait_for(Goodbye)[0].reason == "stopped"


def test_closing_inside_global_weights_uploads_the_local_work(syncer: ManualSyncer, me: Trainer) -> None:
    me.step()
    with me.session.global_weights():
        me.session.close()
        assert (me.model.narrow == 5).all()
    assert (me.model.narrow == 6).all()
    assert merged_tokens(syncer) == [10, 10]
    assert all((vector[:40] == 6).all() for vector in syncer.public)


def test_abort_discards_the_work_and_says_so(syncer: ManualSyncer, me: Trainer, tmp_path: Path) -> None:
    me.step()
    with logged(tmp_path) as events:
        me.session.abort()
        me.session.abort()
        assert len(events("work_discarded")) == 1
    assert merged_tokens(syncer) == []


@pytest.mark.slow
def test_a_script_that_exits_without_close_is_warned(broker: str, syncer: ManualSyncer) -> None:
    script = f"from link_trainer import trainer; trainer({broker!r}).step()"
    support = Path(__file__).parents[2] / "support"
    result = subprocess.run([sys.executable, "-c", script], cwd=support, capture_output=True, text=True, check=True)
    assert "work_discarded" in result.stderr


def test_a_capture_that_outlasts_an_interrupted_close_is_not_sent(
    broker: str, syncer: ManualSyncer, me: Trainer
) -> None:
    me.step()
    main = threading.get_ident()
    with held_up(ModelExchange, "_capture") as capturing:
        in_thread(lambda: signal.pthread_kill(main, signal.SIGINT) if capturing.wait(30) else None)
        with pytest.raises(KeyboardInterrupt):
            me.session.close()
        torch.nn.init.constant_(me.model.wide, 1000)
    wait_for_link_to_exit()
    with (you := trainer(broker, name="you")).session:  # its delta arrives after any that `me` has sent
        you.answer(syncer)
    assert not syncer.all_of(Delta, name="me")


def test_an_interrupted_rank_stops_serving_its_shards(me: Trainer, monkeypatch: pytest.MonkeyPatch) -> None:
    near, far = socket.socketpair()
    with closing(Stream(near, 0)) as stream, far, monkeypatch.context() as patch:
        keeper = ShardKeeper(stream, me.session._link.me, {}, lambda plan: LocalModel(me.model, plan))
        patch.setattr(threading.Thread, "join", lambda *_: signal.raise_signal(signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):
            keeper.end(30)
        assert far.recv(1, socket.MSG_DONTWAIT) == b""


def test_an_interrupt_before_the_upload_stops_the_network_thread(
    syncer: ManualSyncer, me: Trainer, monkeypatch: pytest.MonkeyPatch
) -> None:
    me.step()
    monkeypatch.setattr(LearnerTape, "close", lambda *_, **__: signal.raise_signal(signal.SIGINT))
    with pytest.raises(KeyboardInterrupt):
        me.session.close()
    wait_for_link_to_exit()
