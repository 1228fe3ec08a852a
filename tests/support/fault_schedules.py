"""Fault schedules for runs in virtual time: what learners do, and what befalls their messages, until all is calm."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random
from typing import Any

from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import Delta, Message
from decoupled_diloco.common.schema import MAX_SECONDS
from decoupled_diloco.syncer.rounds.outage import RECONNECT_SECONDS
from diloco_lab.simulator.failures import Stretch
from diloco_lab.simulator.learner_lifetimes import StepStream
from diloco_lab.simulator.network import NetworkPath

UP, DOWN = (
    ("hello", "learner_heartbeat", "goodbye", "delta", "fetch"),
    ("heartbeat", "welcome", "notice", "call", "receipt", "fragment", "keyframe"),
)
KINDS = [
    UP + DOWN,
    UP,
    DOWN,
    ("delta", "fragment", "keyframe"),
    ("learner_heartbeat", "heartbeat"),
    *((kind,) for kind in UP + DOWN),
]
DURATIONS = [0.0, 0.2, 1.0, 2.5, 5.0, 12.0, 40.0]
PAUSED_STEP = 3
TIMINGS = ("step_seconds", "echo", "waited_seconds", "last_step_age_seconds")


@dataclass(frozen=True, kw_only=True)
class Trouble:
    """What befalls some messages for a while."""

    begins: float
    seconds: float
    learner: str
    """Whose messages; '' = those of all."""
    kinds: tuple[str, ...]
    loss: float
    """Share of messages that are lost; 1 = a partition."""
    repeats: float
    """Share of messages that arrive twice."""
    delay_seconds: float
    """Maximum additional delay, another one for each message, so that they overtake one another."""
    stalls: bool = False
    """The uplink stalls after the first chunk of a delta, and delivers its queue when the trouble ends."""
    forged: dict[str, tuple[float, ...]] = field(default_factory=dict)
    """Timing field -> the false values, of which each message reports a random one."""

    def affects(self, learner: str, now: float) -> bool:
        return self.learner in ("", learner) and self.begins <= now < self.begins + self.seconds


@dataclass(frozen=True, kw_only=True)
class Life:
    """One incarnation of a learner."""

    absent_seconds: float
    """Time since the end of the one before."""
    seconds: float = math.inf
    goodbye: str = ""
    """Reason with which it leaves at its next step boundary; '' = it dies."""
    notice_seconds: float = 0.0
    """With "left": when it is killed, possibly during its last deltas or after its successor has started."""
    pause_seconds: float = 0.0
    """Pause before its step number PAUSED_STEP."""

    def steps(self, begins: float, step_seconds: float) -> StepStream:
        for number in count():
            start = begins + number * step_seconds + (self.pause_seconds if number >= PAUSED_STEP else 0.0)
            yield Stretch(start, start + step_seconds, 1.0, step_seconds)


@dataclass(frozen=True, kw_only=True)
class Schedule:
    settings: RunSettings
    step_seconds: dict[str, float]
    """By learner."""
    lives: dict[str, tuple[Life, ...]]
    """By learner. At least as many as the quorum have a last one without an end."""
    troubles: tuple[Trouble, ...]
    latency_seconds: float
    kills: tuple[tuple[float, float], ...] = ()
    """When the syncer is killed, and for how long."""
    storage_outages: tuple[tuple[float, float], ...] = ()
    storage_seconds: float = 0.0

    @property
    def calm_at(self) -> float:
        """From this time on each message arrives once, and no learner comes or goes."""
        lives = [
            sum(
                life.absent_seconds
                + life.pause_seconds
                + life.notice_seconds
                + (life.seconds if life.seconds < math.inf else 0.0)
                for life in each
            )
            for each in self.lives.values()
        ]
        outages = [at + seconds + RECONNECT_SECONDS for at, seconds in (*self.kills, *self.storage_outages)]
        return max(*lives, *outages, *(each.begins + each.seconds + each.delay_seconds for each in self.troubles), 0.0)

    @property
    def ends_by(self) -> float:
        """Upper bound of the time of the final model.

        A round opens each H / P steps. Its round takes two steps of the slowest learner, one to adopt the last version
        and one to answer, and the grace window. Fetching and requesting again have doubled their waits in the meantime.
        """
        H, P, slowest = self.settings.sync_every, self.settings.fragments, max(self.step_seconds.values())
        rounds = math.ceil(self.settings.steps * P / H) + P
        round_seconds = max(H / P, 2) * slowest + self.settings.grace_seconds + 4 * self.latency_seconds
        return self.calm_at + 60 + rounds * (round_seconds + 2 * self.storage_seconds)


def any_schedule(random: Random) -> Schedule:
    """A schedule that consists of choices of `random`."""
    names, P = "abcd"[: random.randint(1, 4)], random.randint(1, 4)
    quorum = random.randint(1, len(names))
    codecs = ["int4", "f32", "int8", "bf16"]
    settings = RunSettings(
        seed=random.randint(0, 2**16),
        steps=random.randint(1, 40),
        sync_every=random.randint(P, 8),
        fragments=P,
        quorum=quorum,
        overlap=random.randint(1, max(1, P - 1)),
        grace_seconds=random.choice([10.0, 0.0, 1.0]),
        adopt=random.choice(["overwrite", "rebase", "rebase"]),
        codec_up=random.choice(codecs),
        codec_down=random.choice(codecs),
        max_lead=random.choice([0.5, 0.0, 0.9]),
    )
    return Schedule(
        settings=settings,
        step_seconds={name: random.choice([1.0, 0.3, 0.7, 1.6, 4.0]) for name in names},
        lives={name: _any_lives(random, stays=number < quorum) for number, name in enumerate(names)},
        troubles=tuple(_any_trouble(random, names) for _ in range(random.choice([0, 1, 2, 4]))),
        latency_seconds=random.choice([0.01, 0.0, 0.3]),
    )


def any_syncer_faults(random: Random) -> Schedule:
    """Any schedule, in which the syncer is also killed at random moments, and its storage is slow or away."""
    schedule = any_schedule(random)
    kills, at = [], 0.0
    for _ in range(random.randint(1, 8)):
        kills.append((at + random.uniform(0, random.choice([0.5, 5, 15, 15])), random.choice(DURATIONS[:-1])))
        at = sum(kills[-1])
    return replace(
        schedule,
        settings=replace(
            schedule.settings, checkpoint_every=random.choice([0, 1, 7]), outer_momentum=random.choice([0.0, 0.5])
        ),
        kills=tuple(kills),
        storage_outages=tuple((random.uniform(0, at), random.choice(DURATIONS)) for _ in range(random.randint(0, 1))),
        storage_seconds=random.choice([0.01, 0.3, 1.0]),
    )


def _any_lives(random: Random, *, stays: bool) -> tuple[Life, ...]:
    lives = [
        Life(
            absent_seconds=random.choice(DURATIONS),
            seconds=random.choice([0.3, 2.0, 7.0, 30.0]),
            goodbye=random.choice(["left", "", "left", "stopped", "failed"]),
            notice_seconds=random.choice([30.0, 0.5, 1.0, 2.0, 5.0]),
            pause_seconds=random.choice([0.0, 0.0, 5.0, 20.0]),
        )
        for _ in range(random.choice([0, 0, 1, 2]))
    ]
    if stays or not lives or random.choice([True, False]):
        lives.append(Life(absent_seconds=random.choice(DURATIONS)))
    return tuple(lives)


def _any_trouble(random: Random, names: str) -> Trouble:
    return Trouble(
        begins=random.choice([0.0, 1.0, 3.0, 8.0, 15.0, 30.0]),
        seconds=random.choice(DURATIONS),
        learner=random.choice(["", *names]),
        kinds=random.choice(KINDS),
        loss=random.choice([0.0, 0.2, 0.7, 1.0]),
        repeats=random.choice([0.0, 0.3]),
        delay_seconds=random.choice([0.0, 0.5, 2.5]),
        stalls=random.choice([False, False, True]),
    )


def any_bad_neighbor(random: Random) -> Schedule:
    """Default round settings, two healthy learners, and one that forges its timings, stalls, leaves and rejoins."""
    troubles = []
    for _ in range(random.randint(1, 3)):
        forged = {
            name: tuple(random.sample([0.0, 1e-300, 1e-3, 0.1, 7.0, 29.0, MAX_SECONDS], random.randint(1, 2)))
            for name in random.sample(TIMINGS, random.randint(0, 2))
        }
        seconds = random.choice([5.0, 40.0, 200.0])
        troubles.append(replace(_any_trouble(random, "c"), learner="c", seconds=seconds, forged=forged))
    return Schedule(
        settings=RunSettings(seed=random.randint(0, 2**16), steps=72, sync_every=12, fragments=random.choice([4, 12])),
        step_seconds={"a": 1.0, "b": 1.0, "c": random.choice([1.0, 1.6, 4.0])},
        lives={"a": (Life(absent_seconds=0),), "b": (Life(absent_seconds=0),), "c": _any_lives(random, stays=True)},
        troubles=tuple(troubles),
        latency_seconds=0.01,
    )


@dataclass(frozen=True, kw_only=True)
class TroubledPath(NetworkPath):
    """A path whose messages are lost, repeated, delayed and reordered by a schedule."""

    troubles: tuple[Trouble, ...]
    random: Random
    stalled_until: dict[str, float] = field(default_factory=dict)

    @classmethod
    def of(cls, schedule: Schedule) -> TroubledPath:
        random = Random(schedule.settings.seed)
        return cls(latency_seconds=schedule.latency_seconds, troubles=schedule.troubles, random=random)

    def forge(self, message: Message, learner: str, now: float) -> Message:
        lies: dict[str, Any] = {
            name: self.random.choice(values)
            for trouble in self.troubles
            for name, values in trouble.forged.items()
            if trouble.affects(learner, now) and hasattr(message, name)
        }
        return replace(message, **lies) if lies else message

    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        stall = max(0.0, self.stalled_until.get(learner, 0.0) - now) if isinstance(message, Delta) else 0.0
        delays = [self.latency_seconds + stall]
        for trouble in self.troubles:
            if not trouble.affects(learner, now):
                continue
            if trouble.stalls and isinstance(message, Delta):
                self.stalled_until[learner] = max(now + stall, trouble.begins + trouble.seconds)
            if message.KIND in trouble.kinds:
                if self.random.random() < trouble.loss:
                    return ()
                delays *= 1 + (self.random.random() < trouble.repeats)
                delays = [delay + self.random.uniform(0, trouble.delay_seconds) for delay in delays]
        return delays
