"""The end of a run, and a syncer or broker that is gone, as a learner sees them."""

from __future__ import annotations

import signal
import threading
from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco.common.errors import DilocoError, Diverged
from decoupled_diloco.common.net.messages import (
    LAST_DELTA,
    Delta,
    Goodbye,
    LearnerHeartbeat,
    Message,
    Receipt,
    SyncerHeartbeat,
)
from link_trainer import Model, Trainer, in_thread, summary, trainer
from logged import logged
from manual_syncer import ManualSyncer, settings
from session_mailbox import mailbox_of
from transport import running_broker
from waiting import wait_for


@pytest.mark.parametrize("changes", [{"steps": 100}])
def test_the_final_model_is_taken_and_the_goodbye_follows_at_close(
    syncer: ManualSyncer, me: Trainer, you: Trainer, tmp_path: Path
) -> None:
    me.step()
    you.contribute(syncer, by=-2)
    syncer.forges = lambda message: replace(message, t=100) if isinstance(message, LearnerHeartbeat) else message
    wait_for(lambda: me.session.progress.step == 100, "the pacer has reported the last step")
    syncer.finish()
    wait_for(lambda: not me.step(), "the session says that the run is over")
    assert me.session.finished
    assert (me.model.wide == 3).all()
    assert (me.model.narrow == 5).all()
    assert me.session.progress.fraction == 1.0
    steps = me.session.local_steps
    with logged(tmp_path) as events:
        assert not me.step()
        assert not events("steps_after_the_end"), "the loop may be about to end"
        assert not me.step()
        assert len(events("steps_after_the_end")) == 1
    assert me.session.local_steps == steps
    assert not syncer.all_of(Goodbye)
    me.session.close()
    assert syncer.wait_for(Goodbye)[0].reason == "finished"


def test_a_final_model_whose_hash_never_fits_is_an_error(syncer: ManualSyncer, me: Trainer) -> None:
    def with_another_hash(message: Message) -> Message:
        is_final = isinstance(message, SyncerHeartbeat) and message.model_hash
        return replace(message, model_hash="f" * 64) if is_final else message  # type: ignore[call-arg]

    syncer.forges = with_another_hash
    syncer.finish()
    with pytest.raises(DilocoError, match="f" * 16):
        wait_for(lambda: not me.step(), "the session fails")


def test_closing_in_mid_run_answers_once_more_and_says_goodbye(
    syncer: ManualSyncer, me: Trainer, tmp_path: Path
) -> None:
    me.step()
    me.hears(syncer.request())
    syncer.drops = lambda message: isinstance(message, Receipt)
    with logged(tmp_path) as events:
        thread, _ = in_thread(me.session.close)
        assert summary(syncer.delta()) == (0, 1, 1)
        syncer.wait_for(Delta, attempt=LAST_DELTA, fragment=1)
        assert not syncer.all_of(Goodbye), "it waits for the receipts"
        syncer.drops = lambda _: False
        thread.join(30)
        assert events("left_before_the_end"), "its model is not the run's"
    assert [goodbye.reason for goodbye in syncer.wait_for(Goodbye)] == ["left"]
    with pytest.raises(DilocoError, match=r"close\(\)"):
        me.step()


@pytest.mark.parametrize(
    ("error", "reason"),
    [(KeyboardInterrupt, "stopped"), (ValueError, "failed"), (Diverged, "diverged")],
)
def test_a_session_that_an_exception_leaves_says_why_and_lets_it_through(
    broker: str, syncer: ManualSyncer, error: type[BaseException], reason: str
) -> None:
    with pytest.raises(error), trainer(broker).session:
        raise error
    assert [goodbye.reason for goodbye in syncer.wait_for(Goodbye)] == [reason]


@pytest.mark.parametrize("has_handler", [False, True])
def test_sigterm_ends_the_loop_and_uploads_every_fragment(
    broker: str, syncer: ManualSyncer, *, has_handler: bool
) -> None:
    received: list[int] = []
    signal.signal(signal.SIGTERM, (lambda number, _: received.append(number)) if has_handler else signal.SIG_DFL)
    previous = signal.getsignal(signal.SIGTERM)
    me = trainer(broker, leave_on_sigterm=True)
    with me.session:
        assert me.step()
        signal.raise_signal(signal.SIGTERM)
        assert (me.step(), me.session.preempted, me.session.finished) == (False, True, False)
    assert signal.getsignal(signal.SIGTERM) is previous
    assert received == [signal.SIGTERM] * has_handler
    syncer.wait_for(Goodbye)
    syncer.finish()
    assert [(delta.tokens_from, delta.tokens_to) for delta in syncer.merged] == [(0, 20)] * 2
    assert all((vector[:40] == 7).all() for vector in syncer.public)


def test_a_learner_that_joins_a_finished_run_does_not_delay_sigterm(broker: str, syncer: ManualSyncer) -> None:
    syncer.finish()
    previous = signal.getsignal(signal.SIGTERM)
    with trainer(broker, leave_on_sigterm=True).session as session:
        assert session.finished
        assert signal.getsignal(signal.SIGTERM) is previous


def test_closing_uploads_no_last_deltas_to_a_syncer_that_is_stopping(syncer: ManualSyncer, me: Trainer) -> None:
    me.answer(syncer)  # the syncer does not exit before it has merged this
    syncer.stop()
    mailbox = mailbox_of(me.session)
    wait_for(lambda: mailbox.heartbeat and mailbox.heartbeat.state == "stopping", "the learner hears of the stop")
    me.step()
    me.session.close()
    syncer.wait_for(Goodbye)
    assert not syncer.all_of(Delta, attempt=LAST_DELTA)


def test_closing_does_not_hang_when_the_broker_is_gone() -> None:
    with running_broker() as address:
        with ManualSyncer(address, settings(), Model()):
            me = trainer(address, name="alone")
        me.step()
    me.session.close()
    assert not [thread for thread in threading.enumerate() if thread.name.endswith("alone")]
