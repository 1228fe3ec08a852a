"""A learner's heartbeat stays valid whatever values a script, a clock or a machine reports, and whenever."""

from __future__ import annotations

import math
import socket
from fractions import Fraction
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
import torch
from decoupled_diloco.common.config import LearnerConfig
from decoupled_diloco.common.net.frames import decode, encode
from decoupled_diloco.common.net.messages import MAX_LOSS, Goodbye, Hello, LearnerHeartbeat, Stop, SyncerHeartbeat
from decoupled_diloco.common.schema import MAX_COUNT
from decoupled_diloco.common.tensors.fragments import Layout
from decoupled_diloco.learner.checks.training_checks import LossWatch
from decoupled_diloco.learner.model.layout import inventory
from decoupled_diloco.learner.protocol.heartbeat import ByteCounts, HeartbeatReporter, goodbye
from decoupled_diloco.learner.protocol.public_model import PublicModel
from decoupled_diloco.learner.protocol.syncer_contact import SyncerContact
from decoupled_diloco.learner.state.counters import Counts
from decoupled_diloco.learner.state.identity import Identity, identify, layout_to_send
from decoupled_diloco.learner.state.mailbox import Mailbox, PublicFragment, TrainingStatus
from decoupled_diloco.learner.state.timing import StepTimes
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn

ME = Identity(run="r", name="me", incarnation=7, layout=Layout(()))
ANY_FLOAT = st.floats() | st.sampled_from([-0.0, 5e-324, 1e16, -1e16, 1.7e308])
ANY_COUNT = st.integers(-5, 2**70)
LOSSES: list[Any] = [
    1e16,
    -1e16,
    1.7e308,
    -0.0,
    5e-324,
    -3,
    10**300,
    True,
    Fraction(1, 3),
    np.float16(2.5),
    np.float64(1e300),
    np.int64(3),
    np.array(1.5),
    torch.tensor(65504.0, dtype=torch.float16),
    torch.tensor(1e38, dtype=torch.bfloat16),
    torch.tensor(1e300, dtype=torch.float64),
    torch.tensor([7]),
]


def metrics(counts: Counts = Counts(3, 30), loss: float | None = None, **times: float) -> TrainingStatus:  # noqa: B008 it is frozen
    return TrainingStatus(counts, StepTimes(0.0, 0.0)._replace(**times), loss, (4,))


def reporter_of(mailbox: Mailbox) -> tuple[HeartbeatReporter, PublicModel]:
    reports = HeartbeatReporter(ME, mailbox, SyncerContact(LearnerConfig(name=ME.name), ME, mailbox))
    reports.begin(is_member=True)
    held = [PublicFragment(4, torch.zeros(128), "ab" * 32, ())]
    return reports, cast("PublicModel", SimpleNamespace(term=1, plan=SimpleNamespace(P=1), fragments=lambda: held))


def heartbeat_of(
    counters: TrainingStatus | None,
    traffic: ByteCounts = ByteCounts(),  # noqa: B008 it is frozen
    now: float = 10.0,
) -> LearnerHeartbeat:
    """Return a heartbeat as the syncer decodes it."""
    mailbox = Mailbox()
    mailbox.status = counters
    reports, model = reporter_of(mailbox)
    [sent] = reports.last(model, traffic, now)
    message = decode(encode(sent))
    assert isinstance(message, LearnerHeartbeat)
    return message


@pytest.fixture
def pacer() -> Mailbox:
    """The mailbox of a pacer whose third step was global step 13."""
    mailbox = Mailbox()
    running = SyncerHeartbeat(
        run="r", term=1, state="running", t=13, steps=99, step_seconds=1.0, syncer=1, pacer=("me", 7)
    )
    mailbox.post_heartbeat(running, 0.0, is_pacer=True)
    mailbox.post_status(metrics(Counts(3, 30)))
    return mailbox


def test_the_local_and_global_step_agree_while_fragments_are_being_loaded(pacer: Mailbox) -> None:
    reports, model = reporter_of(pacer)
    pacer.boundary(10)
    during = reports.current(model, ByteCounts(), 1.0)
    pacer.post_status(metrics(Counts(4, 40)))
    after = reports.current(model, ByteCounts(), 2.0)
    assert [(each.local_steps, each.t) for each in (during, after) if each] == [(3, 13), (4, 14)]


def test_a_stop_follows_a_heartbeat_with_the_last_step(pacer: Mailbox) -> None:
    reports, model = reporter_of(pacer)
    interrupted = reports.due(model, ByteCounts(), 1.0)
    sent = [next(interrupted)]
    pacer.boundary(10)
    pacer.post_status(metrics(Counts(4, 40)))
    pacer.request_stop()
    sent += [*interrupted, *reports.due(model, ByteCounts(), 10.0)]
    assert ["stop" if isinstance(each, Stop) else each.t for each in sent] == [13, 14, "stop"]


@settings(max_examples=100, deadline=None)
@given(
    counts=st.lists(ANY_COUNT, min_size=6, max_size=6),
    seconds=st.lists(ANY_FLOAT, min_size=6, max_size=6),
    loss=ANY_FLOAT | st.none(),
)
@example(counts=[0] * 6, seconds=[math.nan] * 6, loss=1e16)
def test_a_heartbeat_and_a_goodbye_with_any_metrics_decode(
    counts: list[int], seconds: list[float], loss: float | None
) -> None:
    counters = metrics(
        counts=Counts(counts[0], counts[1]),
        step_seconds=seconds[0],
        last_step_at=seconds[1],
        inner_seconds=seconds[2],
        session_seconds=seconds[3],
        started_at=seconds[4],
        loss=loss,
    )
    heartbeat_of(counters, ByteCounts(bytes_up=counts[2], bytes_down=counts[3], gaps=counts[4]), now=seconds[5])
    assert isinstance(decode(encode(goodbye(ME, "left", counters))), Goodbye)


@pytest.mark.parametrize("loss", LOSSES, ids=repr)
def test_a_loss_of_any_type_and_size_leaves_the_learner_visible(loss: Any) -> None:
    watch = LossWatch()
    assert watch.take(loss), "it is finite"
    assert heartbeat_of(metrics(loss=watch.value)).loss == pytest.approx(max(-MAX_LOSS, min(MAX_LOSS, float(loss))))


@pytest.mark.parametrize("loss", [10**400, np.float16("inf"), torch.tensor(math.inf, dtype=torch.float16)], ids=ascii)
def test_a_loss_beyond_all_floats_is_not_finite_and_is_left_out(loss: Any) -> None:
    watch = LossWatch()
    assert not watch.take(loss)
    assert heartbeat_of(metrics(loss=watch.value)).loss is None


def test_metrics_within_range_arrive_as_they_are_and_others_as_the_nearest() -> None:
    sent = heartbeat_of(metrics(loss=1e16, step_seconds=0.25, session_seconds=-1.0), ByteCounts(bytes_up=2**60))
    assert (sent.loss, sent.step_seconds, sent.session_seconds, sent.bytes_up) == (MAX_LOSS, 0.25, 0.0, MAX_COUNT)
    assert (sent.local_steps, sent.tokens) == (3, 30)
    assert heartbeat_of(metrics(loss=-2.5)).loss == -2.5
    assert heartbeat_of(metrics(last_step_at=12.0), now=10.0).last_step_age_seconds == 0.0, "a clock that went back"


@pytest.mark.parametrize("reason", ["", "done", "interrupted\n", "failed"])
def test_a_goodbye_for_any_reason_decodes(reason: str) -> None:
    sent = decode(encode(goodbye(ME, reason, None)))
    assert isinstance(sent, Goodbye)
    assert sent.reason == (reason if reason == "failed" else "stopped")


@pytest.mark.parametrize(
    "host", ["", "x" * 300, "büro-42", "a\nb", "\x1b[31mred", "h\udcff", "\u202eflipped", "名前"], ids=ascii
)
def test_a_hello_from_a_host_of_any_name_decodes(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    model = nn.Linear(2, 2)
    entries = inventory(model, torch.optim.SGD(model.parameters(), lr=0.1), None, None)
    me = identify("r", "me", entries, layout_to_send(entries))
    sent = decode(encode(me.hello))
    assert isinstance(sent, Hello)
    assert len(sent.host) == min(255, len(host))
