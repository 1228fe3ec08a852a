"""Virtual learners, which step a real session on a real model, or only count tokens, on a simulated timeline."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol, TypeVar

from decoupled_diloco.common.config import LearnerConfig
from decoupled_diloco.common.numerics import generator
from decoupled_diloco.learner.boundaries import IDLE_SECONDS
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.net.link import SessionLink
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.identity import Identity, Script
from decoupled_diloco.learner.state.mailbox import Joined, Mailbox
from decoupled_diloco.recipes.task import Batch, Task

from .failures import Stretch
from .learner_lifetimes import StepStream, VirtualMember
from .network import VirtualLink, VirtualNetwork

Result = TypeVar("Result")
EXACT_SECONDS = 2**-10
"""Joins last a multiple of this, which floats hold exactly. Otherwise a rounding error would make a learner of exactly
half the typical speed slower than that, and no grace window would wait for it."""
POLLS_PER_STEP = 16
"""Limits how often an idle learner looks for requests. With long steps, the real rate would slow the simulation."""


class Trainee(Protocol):
    """What a learner trains, from its join on."""

    def begin_step(self, share: float) -> None:
        """Begin an inner step on this share of the batch, which is smaller after losing slices."""

    def end_step(self) -> bool:
        """End the inner step and its boundary. Returns False once the run is over or the learner is preempted."""

    def idle(self, seconds: float) -> bool:
        """Handle a boundary without a step, after waiting `seconds` for the final model. Returns like `end_step`."""

    def close(self) -> None:
        """Leave the run."""


class PolledSession(Session):
    """A session whose last step does not block. Its owner calls `idle` until the final model has arrived."""

    def _wait_for_end(self) -> None:
        pass

    def idle(self, seconds: float) -> bool:
        """See `Trainee.idle`."""
        self._recorder.timer.leave_out_wait(seconds)
        self._boundaries.handle_idle()
        return not (self.finished or self.preempted)


class PartialBatches:
    """Shortens one learner's batches. Rounding is carried over, so that the share is exact on average."""

    def __init__(self) -> None:
        self._left_over = 0.0

    def take(self, batch: Batch, share: float) -> Batch:
        self._left_over += share * len(batch[0])
        rows = min(len(batch[0]), max(1, round(self._left_over)))
        self._left_over -= rows
        return tuple(tensor[:rows] for tensor in batch)


class TaskTrainee:
    """Trains a task through a session, as the built-in learner does."""

    def __init__(self, link: SessionLink, joined: Joined, task: Task) -> None:
        self.task, self.model = task, task.model(joined.settings.seed)
        self.optimizers = task.optimizers(self.model)
        self.session = PolledSession(link, joined, LocalModel(self.model, joined.plan), self.optimizers)
        self._batches = task.batches(joined.settings.seed, link.me.name, link.me.incarnation)
        self.earlier_steps = 0
        """Steps that the optimizer took before this join. They count toward the learning rate warm-up."""
        self._partial = PartialBatches()
        self._step: tuple[int, float] = 0, 0.0
        """Tokens and loss of the current inner step."""

    def begin_step(self, share: float) -> None:
        self._train(self._partial.take(next(self._batches), share))

    def repeat_step(self, tokens: int) -> None:
        """Begin a recorded step, with as many examples of the next batch as hold `tokens`."""
        batch = next(self._batches)
        while len(batch[0]) > 1 and self.task.tokens(batch) > tokens:
            batch = tuple(tensor[:-1] for tensor in batch)
        self._train(batch)

    def _train(self, batch: Batch) -> None:
        loss = self.task.inner_step(
            self.model,
            self.optimizers,
            batch,
            fraction=self.session.progress.fraction,
            local_step=self.earlier_steps + self.session.adapter.total_steps,
        )
        self._step = self.task.tokens(batch), loss

    def end_step(self) -> bool:
        tokens, loss = self._step
        return self.session.step(tokens=tokens, loss=loss)

    def idle(self, seconds: float) -> bool:
        return self.session.idle(seconds)

    def close(self) -> None:
        if self.session.preempted:
            self.session.close()
        else:
            self.session.abort()


@dataclass
class DetachedLink:
    """A session's link without a network: whatever it adopts and is asked for is put into its mailbox."""

    me: Identity
    mailbox: Mailbox = field(default_factory=Mailbox)
    may_stop: bool = False
    config: LearnerConfig = field(default_factory=lambda: LearnerConfig(broker="tcp://nowhere:1", name="detached"))
    clock: Callable[[], float] = lambda: 0.0

    def now(self) -> float:
        return self.clock()

    def wake(self) -> None: ...

    def leave(self, reason: str, patience_seconds: float) -> None: ...


class Population:
    """The learners of a run, who join, step, die and return; and the time that they spend."""

    def __init__(
        self,
        network: VirtualNetwork,
        members: Sequence[VirtualMember],
        trainee_of: Callable[[SessionLink, Joined], Trainee],
        config_of: Callable[[str], LearnerConfig],
    ) -> None:
        self._network, self._members, self._trainee_of, self._config_of = network, members, trainee_of, config_of
        self._useful_seconds = 0.0
        self._began_at = math.inf
        self.expected = 0
        """Learners that train, or will."""
        self.worked_seconds = 0.0
        """Real seconds spent in inner steps."""
        self._present: dict[VirtualLink, Trainee | None] = {}
        """The learners that are present; None until they have joined."""
        self._life_steps = {member.name: member.life_steps or math.inf for member in members}
        self._dies_at: dict[str, float] = {}
        for member in members:
            self._schedule(member.name, enumerate(member.incarnations, 1))

    def goodput(self) -> float:
        """Share of the learners' allocated time, from the first step on, spent in useful steps at full size."""
        now = self._network.now
        allocated = sum(max(0.0, now - max(self._began_at, member.joins_at)) for member in self._members)
        return self._useful_seconds / allocated if allocated else 0.0

    def _schedule(self, name: str, incarnations: Iterator[tuple[int, tuple[StepStream, float]]]) -> None:
        """Schedule the next incarnation that has a step; its start schedules the one after it."""
        starts = ((number, next(life, None), life, dies_at) for number, (life, dies_at) in incarnations)
        found = next(((n, first, life, dies) for n, first, life, dies in starts if first and first.start < dies), None)
        if found is None:
            return
        number, first, life, dies_at = found
        self.expected += 1

        def begin() -> None:
            self._schedule(name, incarnations)
            self._dies_at[name] = dies_at
            self._start(name, number, first, life)

        self._network.at(first.start, begin)

    def _start(self, name: str, number: int, first: Stretch, life: StepStream) -> None:
        settings = self._network.store.model.settings
        me = Identity(
            run=settings.run,
            name=name,
            incarnation=incarnation_of(settings.seed, name, number),
            layout=self._network.store.model.plan.layout,
            data_hash=self._network.syncer.config.data_hash,
            script=Script(loss_should_fall=True),
        )
        link = VirtualLink(self._network, self._config_of(name), me)
        link.on_joined = partial(self._live, first, life)
        self._present[link] = None
        if math.isfinite(dies_at := self._dies_at[name]):
            self._network.at(dies_at, lambda: self._die(link))
        link.start()

    def _live(self, first: Stretch, life: StepStream, link: VirtualLink, joined: Joined) -> None:
        """Start stepping after the join, whose duration delays all steps."""
        late = math.ceil((self._network.now - first.start) / EXACT_SECONDS) * EXACT_SECONDS
        self._began_at = min(self._began_at, self._network.now)
        self._present[link] = self._trainee_of(link, joined)
        self._begin_step(link, first, life, late)

    def _begin_step(self, link: VirtualLink, stretch: Stretch, life: StepStream, late: float) -> None:
        trainee = self._present.get(link)
        if trainee is not None:
            self._timed(partial(trainee.begin_step, stretch.share))
            self._network.at(stretch.end + late, partial(self._end_step, link, stretch, life, late))

    def _end_step(self, link: VirtualLink, stretch: Stretch, life: StepStream, late: float) -> None:
        trainee = self._present.get(link)
        if trainee is None:
            return
        self._useful_seconds += stretch.share * stretch.useful_seconds
        status = link.mailbox.status
        is_preempted = status is not None and status.counts.steps + 1 >= self._life_steps[link.name]
        if is_preempted:
            link.mailbox.preempt(self._network.now)
        if not self._timed(trainee.end_step):
            self._end(link)
            if is_preempted and link.mailbox.final is None and (following := next(life, None)) is not None:
                self.expected += 1
                self._start(link.name, link.me.incarnation, following, life)
        elif link.mailbox.peek().is_over:
            self._idle(link, stretch, life, late, 0.0)
        else:
            self._schedule_step(link, life, late)

    def _idle(self, link: VirtualLink, last: Stretch, life: StepStream, late: float, waited: float) -> None:
        """Answer requests until the final model arrives, or the run needs more steps after all."""
        trainee = self._present.get(link)
        if trainee is None:
            return
        if not trainee.idle(waited):
            self._end(link)
        elif link.mailbox.peek().is_over:
            pause = max(IDLE_SECONDS, last.useful_seconds / POLLS_PER_STEP)
            self._network.at(self._network.now + pause, partial(self._idle, link, last, life, late + pause, pause))
        else:
            self._schedule_step(link, life, late)

    def _schedule_step(self, link: VirtualLink, life: StepStream, late: float) -> None:
        if (following := next(life, None)) is None:
            self._die(link)
        else:
            self._network.at(following.start + late, partial(self._begin_step, link, following, life, late))

    def _timed(self, step: Callable[[], Result]) -> Result:
        began = time.perf_counter()
        done = step()
        self.worked_seconds += time.perf_counter() - began
        return done

    def end(self) -> None:
        """Stop all learners."""
        for link in list(self._present):
            self._die(link)

    def _die(self, link: VirtualLink) -> None:
        link.abandon()
        self._end(link)

    def _end(self, link: VirtualLink) -> None:
        if link in self._present:
            self.expected -= 1
            trainee = self._present.pop(link)
            if trainee is not None:
                trainee.close()


def incarnation_of(seed: int, name: str, life: int) -> int:
    """Incarnation number of a learner's start number `life` (from 1); it determines the order of its data."""
    return 1 + int(generator("incarnation", seed, name, life).integers(2**52))
