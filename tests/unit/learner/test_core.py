"""What needs a clock of its own: a learner that stood still, one that is orphaned, one that ends."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import LearnerConfig, RunSettings
from decoupled_diloco.common.errors import Orphaned, PeerLost, Refused
from decoupled_diloco.common.net.frames import split
from decoupled_diloco.common.net.messages import (
    DeltaRequest,
    Fetch,
    Goodbye,
    Hello,
    Keyframe,
    LearnerHeartbeat,
    Message,
    Metrics,
    Notice,
    Plane,
    Receipt,
    SyncerHeartbeat,
    Update,
    Welcome,
)
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.digests import digest, model_hash
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.learner.protocol.core import LearnerCore, LearnerPhase
from decoupled_diloco.learner.protocol.heartbeat import ByteCounts
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Mailbox
from facts import assert_mentions
from logged import logged

LAYOUT = Layout((TensorSpec(name="w", shape=(150,), dtype="float32"),))
PLAN = balanced_plan(LAYOUT, 1)
ME = Identity(run="r", name="me", incarnation=7, layout=LAYOUT)
SETTINGS = RunSettings(run="r", fragments=1, overlap=1)
VECTOR = torch.zeros(PLAN.fragments[0].length)


def heartbeat(**more: Any) -> SyncerHeartbeat:
    rows: dict[str, Any] = {
        "run": "r",
        "term": 1,
        "state": "running",
        "t": 3,
        "steps": 600,
        "step_seconds": 0.0,
        "versions": (4,),
        "settings": SETTINGS.to_map(),
        "syncer": 1,
    }
    return SyncerHeartbeat(**(rows | more))


def notice(kind: Any, message: str = "") -> Notice:
    return Notice(run="r", name="me", incarnation=7, term=1, kind=kind, message=message)


class Talk:
    """A conversation, and the syncer's side of it."""

    def __init__(self, me: Identity = ME) -> None:
        self.mailbox = Mailbox()
        config = LearnerConfig(broker="tcp://127.0.0.1:5550", name="me", run="r", orphan_timeout_seconds=60)
        self.core = LearnerCore(config, me, self.mailbox)

    def tick(self, now: float, *, connected: bool = True) -> list[Message]:
        for fragment, capture in self.core.take_captures(now):
            self.core.answer(fragment, capture, now)
        said: Iterator[Message] = self.core.tick(
            now, control_connected=connected, bulk_connected=connected, traffic=ByteCounts()
        )
        return list(said)

    def kinds(self, now: float) -> list[type[Message]]:
        return [type(message) for message in self.tick(now)]

    def hear(self, message: Message, now: float) -> None:
        self.core.receive(message, Plane.CONTROL if message.PLANE is Plane.CONTROL else Plane.BULK, now)

    def keyframe(self, version: int, now: float, term: int = 1) -> None:
        content = VECTOR.numpy().data.cast("B")
        [part] = split(content)
        identity = digest(VECTOR)
        message = Keyframe(
            name="me",
            run="r",
            term=term,
            t=0,
            version=version,
            fragment=0,
            digest=identity,
            version_digest=identity,
            **part,
        )
        self.hear(message, now)

    def welcome(self, now: float, term: int = 1, verdict: Any = "welcome") -> None:
        self.hear(
            Welcome(
                run="r",
                name="me",
                incarnation=7,
                term=term,
                verdict=verdict,
                fragments=1,
                plan_digest=PLAN.digest,
                versions=(4,),
                digests=(digest(VECTOR)[:16],),
            ),
            now,
        )

    def join(self) -> None:
        self.hear(heartbeat(), 100.0)
        assert self.kinds(100.0) == [], "nothing is said before a heartbeat came on the bulk plane too"
        self.core.receive(heartbeat(), Plane.BULK, 100.0)
        assert self.kinds(100.0) == [Hello]
        self.welcome(100.1)
        assert Fetch in self.kinds(100.2)
        self.keyframe(4, 100.3)
        assert self.mailbox.wait_joined(0) is not None


@pytest.fixture
def joined() -> Talk:
    talk = Talk()
    talk.join()
    return talk


def test_a_waiting_learner_asks_again_as_soon_as_the_run_has_a_model() -> None:
    talk = Talk()
    for plane in Plane:
        talk.core.receive(heartbeat(versions=()), plane, 100.0)
    assert talk.kinds(100.0) == [Hello]
    for now, versions, expected in ((100.1, (), []), (100.2, (0,), [Hello]), (100.3, (0,), [])):
        talk.hear(heartbeat(versions=versions), now)
        assert talk.kinds(now) == expected


def test_a_pause_during_the_download_does_not_fail_the_join() -> None:
    talk = Talk()
    for plane in Plane:
        talk.core.receive(heartbeat(), plane, 100.0)
    talk.welcome(100.1)
    for second in range(10):
        talk.hear(heartbeat(sent_at=second, step_seconds=0.001), 110.0)
    talk.keyframe(4, 110.0)
    assert talk.mailbox.wait_joined(0) is not None
    assert talk.mailbox.connection.slow_downlink == ""


def test_a_wait_restarts_the_join_timeout_when_its_countdown_changes_and_not_its_wording() -> None:
    talk = Talk()
    talk.hear(heartbeat(), 100.0)
    wait = Welcome(run="r", name="me", incarnation=7, term=1, verdict="wait", reason="soon", countdown=9)
    talk.hear(wait, 101.0)
    talk.hear(replace(wait, reason="very soon"), 102.0)
    assert talk.mailbox.connection.progress_at == 101.0
    talk.hear(replace(wait, countdown=8), 103.0)
    assert talk.mailbox.connection.progress_at == 103.0


def test_a_learner_joins_the_syncer_that_wins_a_tie_of_terms(joined: Talk) -> None:
    joined.hear(heartbeat(syncer=0), 101.0)
    assert Hello not in joined.kinds(101.0)
    joined.hear(heartbeat(syncer=2), 102.0)
    assert Hello in joined.kinds(102.0)


def test_a_learner_without_heartbeats_is_orphaned_when_the_time_is_up(joined: Talk) -> None:
    for second in range(101, 160):
        joined.tick(float(second))
        assert joined.mailbox.failure is None
    joined.tick(160.5)
    assert isinstance(joined.mailbox.failure, Orphaned)


def test_a_learner_that_stood_still_itself_is_no_orphan(joined: Talk) -> None:
    joined.tick(101.0)
    joined.tick(4000.0)
    joined.tick(4001.0)
    assert joined.mailbox.failure is None


def test_a_finished_learner_says_goodbye_only_after_its_last_metrics(joined: Talk) -> None:
    joined.hear(heartbeat(state="finished", model_hash=model_hash([VECTOR])), 101.0)
    assert joined.core.phase is LearnerPhase.FINISHED
    assert [joined.kinds(101.2), joined.kinds(102.4)] == [[LearnerHeartbeat], []]
    joined.mailbox.metrics.put({"accuracy": 0.5}, step=1)
    joined.mailbox.leave("finished")
    [metrics] = joined.tick(102.6)
    joined.hear(Receipt(**ME.sender, term=1, for_metrics=True, upload=1), 102.6)
    [last] = joined.tick(102.6)
    assert (type(metrics), type(last)) == (Metrics, Goodbye)
    joined.core.sent(last, 102.6)
    assert joined.core.over


def test_while_it_asks_under_a_new_term_a_learner_says_nothing_else(joined: Talk) -> None:
    for plane in Plane:
        joined.core.receive(heartbeat(term=2), plane, 101.0)
    assert joined.kinds(101.1) == [Hello]
    assert joined.kinds(101.2) == []
    joined.welcome(101.3, term=1)
    assert joined.kinds(101.4) == []
    joined.welcome(101.5, term=2)
    assert joined.kinds(101.6) == [LearnerHeartbeat]


def test_a_reset_that_is_requested_between_two_syncers_is_carried_out(joined: Talk) -> None:
    joined.hear(heartbeat(term=2), 101.0)
    joined.mailbox.request_reset()
    joined.tick(101.1)
    joined.welcome(101.2, term=2)
    assert Fetch in joined.kinds(101.3)
    joined.keyframe(4, 101.4, term=2)
    assert joined.mailbox.boundary().reset


def test_a_learner_that_holds_the_final_model_finishes_under_a_new_syncer_without_fetching(joined: Talk) -> None:
    joined.hear(heartbeat(term=2, state="finished", model_hash=model_hash([VECTOR])), 101.0)
    joined.welcome(101.1, term=2, verdict="finished")
    assert joined.mailbox.final is not None
    assert joined.kinds(101.2) == []


def test_a_learner_that_comes_after_the_end_has_nothing_to_report() -> None:
    late = Talk()
    over = heartbeat(state="finished", versions=(5,), model_hash=model_hash([VECTOR]))
    for plane in Plane:
        late.core.receive(over, plane, 100.0)
    assert late.kinds(100.1) == [Hello]
    late.welcome(100.2, verdict="finished")
    assert late.kinds(100.3) == [Fetch], "a report of who is no member would be answered by: say Hello again"
    late.keyframe(5, 100.4)
    assert late.core.phase is LearnerPhase.FINISHED
    late.mailbox.leave("finished")
    assert late.kinds(101.0) == [Goodbye]


def test_a_learner_that_missed_the_last_heartbeats_of_a_run_has_nothing_to_report_either() -> None:
    late = Talk()
    for plane in Plane:
        late.core.receive(heartbeat(), plane, 100.0)
    late.welcome(100.2, verdict="finished")
    assert late.kinds(100.3) == [Fetch], "or it would join again and again, as fast as the network allows"


def test_a_learner_that_was_forgotten_asks_to_be_let_in_again_and_takes_the_whole_model(joined: Talk) -> None:
    joined.mailbox.boundary()
    joined.hear(notice("membership_lost"), 101.0)
    assert joined.kinds(101.1) == [Hello]
    joined.welcome(101.2)
    assert Fetch in joined.kinds(101.3)
    joined.keyframe(4, 101.4)
    waits = joined.mailbox.boundary()
    assert waits.reset
    assert [arrival.public.version for arrival in waits.arrivals] == [4]


def test_a_late_answer_to_an_earlier_hello_does_not_end_the_membership(joined: Talk) -> None:
    joined.welcome(101.0, verdict="wait")
    assert Hello not in joined.kinds(101.1)


def test_a_learner_in_training_never_gives_version_0_of_a_run_that_starts_again(joined: Talk) -> None:
    joined.hear(heartbeat(term=2, versions=()), 101.0)
    joined.welcome(101.1, term=2, verdict="seed")
    assert isinstance(joined.mailbox.failure, PeerLost)
    assert_mentions(str(joined.mailbox.failure), "version 0")


@pytest.mark.parametrize("term", [1, 2])
@pytest.mark.parametrize(("versions", "verdict"), [((), "seed"), ((0,), "wait"), ((3,), "wait")])
def test_a_learner_keeps_its_copy_if_a_syncer_starts_on_empty_or_outdated_storage(
    joined: Talk, tmp_path: Path, term: int, versions: tuple[int, ...], verdict: str
) -> None:
    with logged(tmp_path) as events:
        for now in (100.5, 101.0):
            joined.hear(heartbeat(term=term, versions=versions, syncer=2), now)
    [warning] = events("syncer_outdated")
    assert "--init" in warning["message"]
    joined.welcome(101.2, term=term, verdict=verdict)
    assert (joined.mailbox.failure, joined.core.phase) == (None, LearnerPhase.FOLLOWING)
    joined.hear(heartbeat(term=term, versions=(9,), syncer=2), 101.5)
    assert (joined.core.term, joined.core.phase) == (1, LearnerPhase.FOLLOWING), (
        "it has overtaken with a different model"
    )
    joined.hear(heartbeat(term=2, versions=(4,), syncer=3), 102.0)
    assert (joined.core.term, joined.core.phase) == (2, LearnerPhase.JOINING)


def test_a_learner_takes_nothing_from_an_ignored_syncer_of_the_same_term(joined: Talk) -> None:
    joined.hear(heartbeat(versions=(), syncer=2), 101.0)
    joined.hear(DeltaRequest(run="r", term=1, round_id=5, t=5, fragment=0, version=5, attempt=1), 102.0)
    [part] = split(bytes(CODECS["int4"].most_bytes(len(VECTOR))))
    joined.hear(
        Update(
            run="r", term=1, round_id=4, t=4, fragment=0, version=5, base_version=4, codec="int4", digest="0", **part
        ),
        102.1,
    )
    sent = joined.kinds(102.2)
    joined.keyframe(5, 102.3)
    pending = joined.mailbox.boundary()
    assert [public.version for public in joined.mailbox.public] == [4]
    assert (pending.arrivals, pending.requests) == ((), ())
    assert Fetch not in sent


@pytest.mark.parametrize(("versions", "is_ignored"), [((2, 9), False), ((9, 2), True)])
def test_a_learner_that_lacks_a_fragment_compares_each_other_one_with_its_own_version(
    versions: tuple[int, ...], is_ignored: bool
) -> None:
    layout = Layout(tuple(TensorSpec(name=name, shape=(150,), dtype="float32") for name in "vw"))
    talk, settings = Talk(replace(ME, layout=layout)), replace(SETTINGS, fragments=2).to_map()
    for plane in Plane:
        talk.core.receive(heartbeat(versions=(2, 9), settings=settings), plane, 100.0)
    about: dict[str, Any] = {"run": "r", "name": "me", "term": 1}
    identity, [part] = digest(VECTOR), split(VECTOR.numpy().data.cast("B"))
    model: dict[str, Any] = {"plan_digest": balanced_plan(layout, 2).digest, "digests": (identity[:16],) * 2}
    talk.hear(Welcome(**about, incarnation=7, verdict="welcome", fragments=2, versions=(2, 9), **model), 100.1)
    keyframes = [
        Keyframe(**about, t=0, fragment=fragment, version=version, digest=identity, version_digest=identity, **part)
        for fragment, version in enumerate((2, 9))
    ]
    for keyframe in keyframes:
        talk.hear(keyframe, 100.2)
    assert talk.mailbox.wait_joined(0) is not None

    talk.hear(notice("reset"), 101.0)
    talk.hear(keyframes[1], 101.1)  # fragment 0 is still being fetched
    assert talk.core.ignores(heartbeat(term=2, syncer=2, versions=versions, settings=settings)) == is_ignored


def test_a_learner_whose_name_another_one_has_meanwhile_is_notified(joined: Talk) -> None:
    joined.hear(notice("name_taken"), 101.0)
    assert isinstance(joined.mailbox.failure, Refused)


def test_a_learner_that_leaves_where_no_broker_listens_ends_soon(joined: Talk) -> None:
    joined.tick(101.0)
    joined.mailbox.leave("left")
    joined.tick(101.1, connected=False)
    assert not joined.core.over
    joined.tick(102.2, connected=False)
    assert joined.core.over


def test_a_learner_whose_messages_are_rejected_reports_it_in_one_message_and_continues(
    joined: Talk, capsys: pytest.CaptureFixture[str]
) -> None:
    warning = notice("messages_rejected", "delta norm: 3 (5 in a row)")
    joined.hear(warning, 101.0)
    joined.hear(replace(warning, incarnation=8), 101.1)
    [line] = [line for line in capsys.readouterr().err.splitlines() if "messages_rejected" in line]
    assert "WARNING" in line
    assert warning.message in line
    assert joined.core.phase is LearnerPhase.FOLLOWING
    assert joined.mailbox.failure is None


@pytest.mark.parametrize(
    ("last", "ended"),
    [
        ({"state": "draining", "t": 600}, True),
        ({"state": "running", "t": 590, "step_seconds": 0.5}, True),
        ({"state": "running", "t": 3, "step_seconds": 0.5}, False),
        ({"state": "stopping", "t": 590, "step_seconds": 0.5}, False),
        ({"state": "stopping", "t": 600, "model_hash": "a" * 64}, True),
    ],
)
def test_an_orphan_of_a_run_that_has_probably_finished_is_informed_how_to_get_its_model(
    joined: Talk, last: dict[str, Any], ended: bool
) -> None:
    joined.hear(heartbeat(**last), 101.0)
    for second in range(101, 163):
        joined.tick(float(second))
    assert isinstance(joined.mailbox.failure, Orphaned)
    command = "`diloco syncer --serve-finished --broker tcp://127.0.0.1:5550 --dir FOLDER`"
    assert (command in str(joined.mailbox.failure)) == ended
    assert f"at step {last['t']} of 600" in str(joined.mailbox.failure) or not ended


# --- silence ---------------------------------------------------------------------------------------------------------
def train_on(talk: Talk, since: float, until: float, *, connected: bool = True, heartbeats: bool = False) -> None:
    """Ticks as the link makes them, four a second."""
    for quarter in range(int(4 * since), int(4 * until)):
        if heartbeats and quarter % 4 == 0:
            talk.hear(heartbeat(), quarter / 4)
        talk.tick(quarter / 4, connected=connected)


def test_the_silence_of_the_syncer_is_logged_soon_and_seldom_with_what_the_learner_does_and_its_end(
    joined: Talk, tmp_path: Path
) -> None:
    with logged(tmp_path) as events:
        joined.hear(heartbeat(), 101.0)
        train_on(joined, 101.0, 150.0)
        said = events("syncer_silent")
        assert [row["seconds"] for row in said] == [8, 16, 32]
        assert said[0]["level"] == "warning"
        assert all(part in said[0]["message"] for part in ("tcp://127.0.0.1:5550", "60 s", "--init"))
        cause = "host name broker cannot be resolved"
        joined.mailbox.connection.note_refusal(cause)
        joined.hear(heartbeat(), 150.0)
        joined.tick(150.0)
        assert [row["seconds"] for row in events("syncer_heard_again")] == [49]
        train_on(joined, 150.0, 159.0)
        (*_, last) = events("syncer_silent")
        assert_mentions(last["message"], "8 s", cause)
        assert len(events("syncer_silent")) == 4


def test_what_a_learner_slept_through_itself_is_no_silence_of_the_syncer(joined: Talk, tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        joined.hear(heartbeat(), 101.0)
        train_on(joined, 101.0, 104.0)
        train_on(joined, 200.0, 203.0)
        assert events("syncer_silent") == []
        train_on(joined, 203.0, 210.0)
        assert len(events("syncer_silent")) == 1


def test_a_learner_whose_messages_the_broker_does_not_take_reports_it_although_heartbeats_arrive(
    joined: Talk, tmp_path: Path
) -> None:
    with logged(tmp_path) as events:
        train_on(joined, 101.0, 105.0, heartbeats=True)
        train_on(joined, 105.0, 130.0, heartbeats=True, connected=False)
        said = events("broker_accepts_nothing")
        assert [round(row["seconds"]) for row in said] == [8, 16]
        assert_mentions(said[0]["message"], "tcp://127.0.0.1:5550", "me", "8 s")
        train_on(joined, 130.0, 131.0, heartbeats=True)
        assert [round(row["seconds"]) for row in events("broker_accepts_again")] == [25]
        assert events("syncer_silent") == []


def test_an_observer_says_what_its_model_is_meanwhile_and_a_finished_run_has_no_silence(tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        watching = Talk(replace(ME, role="observer"))
        watching.join()
        train_on(watching, 101.0, 112.0)
        (said,) = events("syncer_silent")
        assert "--init" not in said["message"], "an observer is never orphaned"
        watching.hear(heartbeat(state="finished", versions=(4,), model_hash=model_hash([VECTOR])), 112.0)
        assert watching.mailbox.final
        train_on(watching, 112.0, 200.0)
        assert len(events("syncer_silent")) == 1
