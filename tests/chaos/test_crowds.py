"""Hundreds of learners that join and leave at once do not hold up the merges of the others."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import count, pairwise
from pathlib import Path

import pytest
from decoupled_diloco.common.net.auth_keys import revoke
from decoupled_diloco.common.net.messages import Goodbye, Hello, LearnerHeartbeat, Message, Plane, Welcome, prefix
from decoupled_diloco.learner.model.layout import inventory
from decoupled_diloco.learner.state.identity import identify, layout_to_send
from decoupled_diloco.recipes.transformer import Transformer
from keyed import RUN, TASK, Insider, KeyedRun

pytestmark = pytest.mark.chaos
HONEST, SECONDS, MAX_GAP_SECONDS = ("a", "b", "c"), 20, 3
REJOIN_SECONDS = 120


def hello() -> Hello:
    entries = inventory(Transformer(TASK, 0))
    return identify(RUN, "any", entries, layout_to_send(entries)).hello


def farewell(joined: Hello, steps: int) -> Goodbye:
    return Goodbye(
        run=RUN, name=joined.name, incarnation=joined.incarnation, reason="left", local_steps=steps, tokens=steps
    )


@dataclass
class SpotLearner:
    """Says Hello until it is welcomed, reports for five seconds, leaves, and starts again."""

    hello: Hello
    due_at: float = 0.0
    reports: int | None = None

    @property
    def has_rejoined(self) -> bool:
        welcomes = self.hello.incarnation - (self.reports is None)
        return welcomes >= 2

    def next_message(self, now: float) -> Message:
        self.due_at = now + (0.5 if self.reports is None else 1.0)
        if self.reports is None:
            return self.hello
        self.reports += 1
        joined, steps = self.hello, 30 * self.reports
        if self.reports > 5:
            self.hello, self.reports = replace(joined, incarnation=joined.incarnation + 1), None
            return farewell(joined, steps)
        times = dict.fromkeys(("inner_seconds", "session_seconds", "since_first_step_seconds"), 0.0)
        return LearnerHeartbeat(
            run=RUN,
            name=joined.name,
            incarnation=joined.incarnation,
            term=1,
            local_steps=steps,
            tokens=steps,
            step_seconds=1 / 30,
            last_step_age_seconds=0.0,
            **times,  # type: ignore[arg-type]
        )


def longest_gap(run: KeyedRun, since: float) -> float:
    """The longest time since then in which one of the honest learners had no merge."""
    run.wait_for_merges(4, "the run goes on")
    rows = [
        (datetime.strptime(row["ts"], "%Y-%m-%dT%H:%M:%S.%f%z").timestamp(), row["learners"].split(","))
        for row in run.events("merged")
    ]
    times = ([since, *(at for at, names in rows if at > since and name in names)] for name in HONEST)
    return max(after - before for each in times for before, after in pairwise(each))


@pytest.mark.parametrize("key", ["spot", "a"], ids=["their own key", "the key of an honest learner"])
def test_500_learners_join_leave_and_rejoin(tmp_path: Path, key: str) -> None:
    with KeyedRun(tmp_path, *HONEST) as run, Insider(run, run.files.get(key) or run.key("learner", key)) as insider:
        insider.down.subscribe(prefix(RUN, "welcome") + f"{key}-".encode())
        template, began = hello(), time.time()
        crowd = {f"{key}-{n}": SpotLearner(replace(template, name=f"{key}-{n}", incarnation=1)) for n in range(500)}
        # The crowd asks for about 80 joins per second. A slow syncer drops the excess Hellos to keep merging, so the
        # last learners only get their turn once the others stop coming back.
        while (now := time.time()) < began + SECONDS or not all(each.has_rejoined for each in crowd.values()):
            assert now < began + REJOIN_SECONDS, "some learners were never admitted again"
            for learner in [each for each in crowd.values() if now >= each.due_at]:
                stays_away = now >= began + SECONDS and learner.has_rejoined and learner.reports is None
                if not stays_away:
                    insider.send(learner.next_message(now), Plane.CONTROL)
            insider.down.socket.poll(20)
            while (message := insider.down.receive()) is not None:
                if isinstance(message, Welcome) and message.verdict == "welcome" and message.name in crowd:
                    learner = crowd[message.name]
                    if learner.hello.who == message.who and learner.reports is None:
                        learner.reports = 0
        seconds = now - began
        gap = longest_gap(run, began)
        rejoined = {row["learner"] for row in run.events("joined") if row["incarnation"] == 2}
    print(f"500 learners with {key}'s key rejoined in {seconds:.0f} s; the longest gap between merges was {gap:.2f} s")
    assert rejoined >= crowd.keys()
    assert gap <= MAX_GAP_SECONDS


def test_one_key_joins_under_ever_new_names_and_is_revoked(tmp_path: Path) -> None:
    with KeyedRun(tmp_path, *HONEST) as run, Insider(run, run.key("learner", "evil")) as insider:
        template, numbers, began = hello(), count(), time.time()
        while time.time() < began + SECONDS:
            for _ in range(20):  # about twice what the broker lets through
                joined = replace(template, name=f"evil-{next(numbers)}")
                insider.send(joined, Plane.CONTROL)
                insider.send(farewell(joined, 0), Plane.CONTROL)
            insider.up[Plane.CONTROL].poll(20)
        gap = longest_gap(run, began)
        revoke(run.keys, role="learner", run=RUN, name="evil")
        run.processes["broker"].wait_for_output("key_revoked")
        joins = len(run.events("joined"))
        run.wait_for_merges(8, "the run goes on without the key")
        assert len(run.events("joined")) == joins
    print(f"one key joined under {joins} names: the longest gap between an honest learner's merges was {gap:.2f} s")
    assert gap <= MAX_GAP_SECONDS
