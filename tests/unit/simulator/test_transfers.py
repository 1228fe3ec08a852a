"""Transfers between the real cores. Sizes and rates are scaled down by 1024, so a chunk has 1 KiB."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from decoupled_diloco.common.net import frames, transfer
from decoupled_diloco.common.net.messages import Chunked, Delta, Fetch, Keyframe, Message, Update
from decoupled_diloco.learner.protocol import fragment_receiver
from decoupled_diloco.monitor.plan.request import Machine
from decoupled_diloco.syncer.protocol import delta_receiver
from diloco_lab.simulator.learner_lifetimes import VirtualMember, steady
from diloco_lab.simulator.network import NetworkPath, VirtualLink
from diloco_lab.simulator.virtual_run import VirtualRun
from logged import logged
from own_learners import OwnLearner, run_of
from torch import nn

SCALE = CHUNK = 1024


@pytest.fixture(autouse=True)
def _scaled(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (frames, transfer, fragment_receiver, delta_receiver):
        monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK)
    for name in ("MAX_WINDOW_BYTES", "FIRST_RATE", "SLOWEST_RATE"):
        monkeypatch.setattr(transfer, name, getattr(transfer, name) // SCALE)


class Learner(OwnLearner):
    def __init__(self, chunks: int) -> None:
        model = nn.Linear(CHUNK // 4, chunks, bias=False)
        super().__init__(model, torch.optim.SGD(model.parameters(), lr=0.01))

    def train(self) -> int:
        for parameter in self.model.parameters():
            parameter.grad = torch.ones_like(parameter)
        self.optimizer.step()
        return 1


@dataclass(frozen=True, kw_only=True)
class Recorded(NetworkPath):
    """Records the chunks on every link, and drops the first one for which `loses` is true."""

    loses: Callable[[Chunked], bool] = lambda _: False
    lost: list[Chunked] = field(default_factory=list)
    chunks: list[tuple[str, float, Chunked]] = field(default_factory=list)

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        if isinstance(message, Chunked) and message.payload:
            self.chunks.append((learner, now, message))
            if not self.lost and self.loses(message):
                self.lost.append(message)
                return ()
        return super().delays(message, learner, now)

    def times(self, learner: str, kind: type[Chunked]) -> list[float]:
        return [at for name, at, message in self.chunks if name == learner and isinstance(message, kind)]

    def fetched_updates(self, learner: str) -> int:
        return sum(isinstance(message, Update) and message.name == learner for _, _, message in self.chunks)


def run_on(path: NetworkPath, chunks: int, names: str = "ab", **settings: Any) -> VirtualRun:
    """A run with one fragment of `chunks` chunks, and one learner per letter of `names`."""
    chosen: dict[str, Any] = {
        "steps": 12,
        "sync_every": 6,
        "fragments": 1,
        "overlap": 1,
        "codec_down": "f32",
    } | settings
    run = run_of({name: Learner(chunks) for name in names}, Learner(chunks).model, **chosen)
    run.path, run.horizon_seconds = path, 1000
    return run


def test_each_learner_downloads_the_model_once_and_a_lost_chunk_costs_one_chunk() -> None:
    path = Recorded(loses=lambda m: isinstance(m, Update) and m.chunk == 3, machines={"b": Machine(rtt_ms=200)})
    merges = run_on(path, 8).run().metrics.merges or 0
    counts = [(len(path.times(name, Keyframe)), len(path.times(name, Update)) - 8 * merges) for name in "ab"]
    assert counts == [(8, 1), (8, 0)]


@pytest.mark.parametrize("lost", [3, 7])
def test_a_lost_chunk_of_a_delta_costs_one_chunk(lost: int) -> None:
    path = Recorded(loses=lambda m: isinstance(m, Delta) and m.chunk == lost)
    merges = run_on(path, 8, "a", codec_up="f32").run().metrics.merges or 0
    assert len(path.times("a", Delta)) - 8 * merges == 1


def test_a_delta_that_waits_in_front_of_a_thin_uplink_is_not_sent_again() -> None:
    path = Recorded(machines={"a": Machine(up_mbit=0.01, rtt_ms=4000)})
    run_on(path, 8, "a", codec_up="f32").run()
    sent = Counter((m.round_id, m.attempt, m.chunk) for _, _, m in path.chunks if isinstance(m, Delta))
    assert set(sent.values()) == {1}


def test_a_learner_that_was_cut_off_downloads_each_missed_update_once_and_no_keyframe() -> None:
    class Partitioned(Recorded):
        def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
            return () if learner == "b" and 5 < now < 36 else super().delays(message, learner, now)

    path = Partitioned(machines={"b": Machine(rtt_ms=200)})
    run_on(path, 16, steps=54, codec_down="int4").run()
    assert len(path.times("b", Keyframe)) == 16, "only those of the join"
    assert path.fetched_updates("b") == 5 * 3, "five updates of three chunks"
    assert len(path.times("b", Update)) == len(path.times("a", Update))


def test_a_large_update_is_broadcast_once_and_only_what_the_broker_drops_is_fetched() -> None:
    class ShortQueue(Recorded):
        def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
            delays = super().delays(message, learner, now)
            is_dropped = isinstance(message, Update) and not message.is_addressed and message.chunk >= 256
            return () if learner == "b" and is_dropped else delays

    path = ShortQueue(machines={name: Machine(down_mbit=1000 / SCALE) for name in "ab"})
    merges = run_on(path, 400, steps=60, sync_every=20).run().metrics.merges or 0
    assert merges >= 3
    assert (len(path.times("a", Update)), path.fetched_updates("a")) == (400 * merges, 0)
    assert path.fetched_updates("b") == (400 - 256) * merges


def test_a_round_trip_of_seconds_causes_no_duplicates_and_the_window_grows() -> None:
    path = Recorded(latency_seconds=2.5)
    run_on(path, 60, "a").run()
    sent = path.times("a", Keyframe)
    assert len(sent) == 60
    assert sent[-1] - sent[0] <= 6 * 5.0


@pytest.mark.parametrize("chunks", [16, 48])
@pytest.mark.parametrize("capacity", [0.7, 2.0])
def test_a_join_progresses_only_if_the_downlink_is_faster_than_the_updates(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, chunks: int, capacity: float
) -> None:
    needed, errors, joined_at, wake = chunks * CHUNK * 8 / 6 / 1e6, [], [], VirtualLink.wake

    def watched(link: VirtualLink) -> None:
        if link.name == "b" and link.ended_at == math.inf:
            if link.has_joined:
                joined_at.append(link.now())
            elif link.now() - max(10.0, link.mailbox.connection.progress_at) > 15:
                errors.append((link.now(), str(link.mailbox.connection.join_error(link.config))))
            if errors or joined_at:
                link.abandon()
        wake(link)

    monkeypatch.setattr(VirtualLink, "wake", watched)
    path = NetworkPath(machines={"b": Machine(down_mbit=capacity * needed)})
    run = run_on(path, 4 * chunks, steps=90, codec_down="int8")
    run.members = [run.members[0], VirtualMember("b", [(steady(1.0, begins=10.0), math.inf)])]
    with logged(tmp_path) as events:
        run.run()
    if capacity > 1:
        assert not errors
        assert 10 + 15 < joined_at[0] < 90
        first = events("downloading")[0]
        left_mbit = 4 * chunks * CHUNK * 8 / 1e6 - 10 * first["mbit_per_second"]
        assert first["seconds_left"] == pytest.approx(left_mbit / first["mbit_per_second"], abs=1)
    else:
        assert not joined_at
        [(at, error)] = errors
        assert at <= 10 + 15 + 1.5, "the start, the timeout, and the first measurement"
        numbers = [float(number) for number in re.findall(r"[\d.]+", error)]
        assert error.count("kbit/s") == 2
        needed_steps = numbers.pop(2)
        assert needed_steps == 10 * numbers[2], "ten cycles of the suggested interval"
        kbit = 1000 * needed
        assert numbers == pytest.approx([capacity * kbit, kbit, 2 * 6 / capacity, 6, 48 / capacity], rel=0.15)


def test_a_flood_of_fetches_is_bounded_and_delays_another_learner_by_one_chunk() -> None:
    server, served = run_on(NetworkPath(), 1000).store.retransmissions, []
    for name, chunk in [*(("a", chunk) for chunk in range(1000)), ("b", 0), ("b", 0)]:
        server.request(
            Fetch(run="run", name=name, incarnation=1, term=1, what="keyframe", fragment=0, version=0, chunks=(chunk,))
        )
    while server.pending:
        served += [message.name for message in server.next_batch(0)]
    assert served == ["a", "b", *["a"] * 511]
