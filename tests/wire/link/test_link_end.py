"""The end of a run, and a syncer or broker that is gone, as a learner sees them."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.errors import DilocoError, Diverged
from decoupled_diloco.common.net.messages import LAST_DELTA, Delta, Goodbye
from link_trainer import WIDTH, Trainer, in_thread, link_of, syncer_at, talk_of, trainer, vectors
from logged import logged
from scripted_syncer import ScriptedSyncer, running_broker
from session_mailbox import mailbox_of
from waiting import wait_for


def test_the_final_model_is_taken_and_the_goodbye_follows_at_close(
    syncer: ScriptedSyncer, me: Trainer, tmp_path: Path
) -> None:
    me.step()
    with syncer._lock:
        syncer.merge(0, vectors(3.0)[0])
        syncer.finish()
    wait_for(lambda: not me.step(), "the session says that the run is over")
    assert me.session.finished
    assert (me.model.wide == 3).all()
    assert me.session.progress.step == syncer.settings.steps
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


def test_a_final_model_whose_hash_never_fits_is_an_error(syncer: ScriptedSyncer, me: Trainer) -> None:
    with syncer._lock:
        syncer.finish()
        syncer.model_hash = "f" * 64
    with pytest.raises(DilocoError, match=r"its hash .* does not match the syncer's ffff"):
        wait_for(lambda: not me.step(), "the session fails")


def test_closing_in_mid_run_answers_once_more_and_says_goodbye(
    broker: str, syncer: ScriptedSyncer, tmp_path: Path
) -> None:
    me = trainer(broker)
    me.step()
    syncer.call(0, slot=0)
    me.hears_call(0)
    syncer.confirms = False
    with logged(tmp_path) as events:
        thread, _ = in_thread(me.session.close)
        _, delta = syncer.delta(slot=0, name="me")
        assert (delta[: WIDTH * 300] == -1).all()
        assert not syncer.all_of(Goodbye)
        syncer.confirms = True
        thread.join(30)
        assert events("left_before_the_end"), "its model is not the run's"
    assert [goodbye.reason for goodbye in syncer.wait_for(Goodbye)] == ["left"]
    with pytest.raises(DilocoError, match=r"step\(\) after close\(\)"):
        me.step()
    me.session.close()


@pytest.mark.parametrize(
    ("error", "reason"),
    [(KeyboardInterrupt, "stopped"), (ValueError, "failed"), (Diverged, "diverged")],
)
def test_a_session_that_an_exception_leaves_says_why_and_lets_it_through(
    broker: str, syncer: ScriptedSyncer, error: type[BaseException], reason: str
) -> None:
    with pytest.raises(error), trainer(broker).session:
        raise error
    assert [goodbye.reason for goodbye in syncer.wait_for(Goodbye)] == [reason]


@pytest.mark.parametrize("has_handler", [False, True])
def test_sigterm_ends_the_loop_and_uploads_every_fragment(
    broker: str, syncer: ScriptedSyncer, *, has_handler: bool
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
    for fragment in range(2):
        header, delta = syncer.delta(slot=fragment, attempt=LAST_DELTA, name="me")
        assert (header.tokens_from, header.tokens_to, delta[:40].tolist()) == (0, 20, [-2] * 40)


@pytest.mark.parametrize(("state", "uploaded"), [("running", {0, 1}), ("stopping", set())])
def test_closing_uploads_last_deltas_unless_the_run_stops(
    broker: str, syncer: ScriptedSyncer, state: str, uploaded: set[int]
) -> None:
    me = trainer(broker)
    me.step()
    syncer.state = state
    wait_for(
        lambda: (heartbeat := mailbox_of(me.session).heartbeat) and heartbeat.state == state,
        "the learner knows the state",
    )
    me.session.close()
    assert {delta.fragment for delta in syncer.all_of(Delta, attempt=LAST_DELTA)} == uploaded


def test_closing_does_not_hang_when_the_broker_is_gone() -> None:
    with running_broker() as address:
        with syncer_at(address):
            me = trainer(address)
        me.step()
    me.session.close()
    assert not link_of(me.session)._thread.is_alive()


def test_a_link_that_fails_tells_the_next_step(syncer: ScriptedSyncer, me: Trainer) -> None:
    def broken(*_: Any, **__: Any) -> None:
        raise RuntimeError("out of order")

    talk_of(me.session).tick = broken  # type: ignore[method-assign, assignment]
    with pytest.raises(DilocoError, match=r"the link of me to tcp.* failed: RuntimeError: out of order"):
        wait_for(lambda: not me.step(), "the failure is told")
