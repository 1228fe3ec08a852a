"""Holds back the first learners of a run until all of them have arrived. No I/O.

Their number determines how long an epoch over shared data is, and with private data the largest site sets the
length. A short run could also finish before the second learner has loaded its model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ...common.config import Divide, SyncerConfig
from ...common.data.plan import SharedJob
from ...common.net.messages import Hello, Who
from ...common.printable import first_names
from ..rounds.membership import HASH_SITE, MAX_WAITING, PRIVATE_SITE, SHARED_SITE, SILENCE_SECONDS
from .actions import Actions

EXPECTED_SECONDS = 60.0
"""Maximum wait for the number of learners given by --learners or --quorum. The wait for --wait-for has no limit."""
GATHER_SECONDS = 5.0
"""How long the start is delayed for further learners, if their number is unknown and the run's length depends on it."""


def shared_job_of(hello: Hello, divide: Divide) -> SharedJob | None:
    return SharedJob.of(hello.job, divide, hello.row_limit) if hello.shared_data else None


def site_of(hello: Hello) -> str:
    """Identify a learner's dataset. A hash counts only with a size, since sites are weighted by their sizes."""
    if not hello.shared_data:
        return PRIVATE_SITE + hello.name
    return HASH_SITE + hello.data_hash if hello.data_hash and hello.job.dataset_size else SHARED_SITE


def differ_in_rows(hellos: Sequence[Hello], divide: Divide) -> bool:
    """Return whether learners that would share a job have datasets of different lengths."""
    return len({hello.job.dataset_size for hello in hellos if shared_job_of(hello, divide)} - {None}) > 1


def describe_datasets(hellos: Sequence[Hello]) -> str:
    sizes = first_names([f"{hello.name} has {hello.job.dataset_size or 0} rows" for hello in hellos])
    return (
        f"the datasets differ in length ({sizes}), so the learners cannot share their epochs, and the run takes as "
        "long as the largest would alone; to finish sooner, give all learners the same data. If each site has its own "
        "data, say so with --private-data or DataOptions(private=True)"
    )


def leading_hello(hellos: Sequence[Hello], divide: Divide) -> Hello:
    """Return the Hello whose job sets the run's length: the first, or the largest site's if the data differs."""
    if all(hello.shared_data for hello in hellos):
        has_several_datasets = len({site_of(hello) for hello in hellos} - {SHARED_SITE}) > 1
        if not (has_several_datasets or differ_in_rows(hellos, divide)):
            return hellos[0]
        hellos = [replace(hello, shared_data=False) for hello in hellos]
    declared = [hello for hello in hellos if hello.job.total_steps] or hellos
    if all(hello.job.dataset_size for hello in declared):
        return max(declared, key=lambda hello: (hello.job.dataset_size or 0, hello.job.total_steps))
    return max(declared, key=lambda hello: hello.job.total_steps)  # a stream has no size, but may be the largest


class StartGate:
    """Holds back joining learners until enough have arrived. A learner that stops repeating its Hello is dropped."""

    def __init__(self, config: SyncerConfig, actions: Actions) -> None:
        self.is_open = False
        self._config = config
        self._actions = actions
        self._waiting: dict[str, tuple[Hello, float]] = {}
        self._first_at = self._newest_at = 0.0
        self._announced: set[Who] = set()

    @property
    def waiting(self) -> list[Who]:
        return [hello.who for hello, _ in self._waiting.values()]

    @property
    def status(self) -> str:
        """A message that lists the learners that have arrived, while --wait-for delays the start; otherwise ''."""
        if self.is_open or not self._config.wait_for:
            return ""
        names = f": {first_names(list(self._waiting))}" if self._waiting else ""
        return f"waiting for learners; the run has {len(self._waiting)} of {self._config.wait_for}{names}"

    def hold(self, hello: Hello, now: float) -> str:
        """Add a waiting learner, open the gate if the wait is over, and return a message that explains the wait."""
        self.drop_silent(now)
        if not self._waiting:
            self._first_at = now
        is_new = hello.name not in self._waiting
        is_name_taken = not is_new and self._waiting[hello.name][0].who != hello.who
        if is_name_taken and self._config.wait_for:  # they would count as one forever, without anybody noticing
            return f"another waiting learner is named {hello.name}; unless it has just exited, use a different --name"
        self._waiting[hello.name] = hello, now
        if is_new:
            self._newest_at = now
            if hello.who not in self._announced:
                self._announce("arrived", hello.name, "is ready")
            self._announced.discard(hello.who)
        # A learner may have died just before the last one arrived, so it counts only after its next Hello.
        confirmed = sum(heard_at >= self._newest_at for _, heard_at in self._waiting.values())
        if confirmed < self._config.wait_for:
            return self.status
        seconds_left = max(0.0, self._patience_seconds() - (now - self._first_at))
        self.is_open = not seconds_left
        return f"waiting up to {seconds_left:.1f} s for more learners; the run has {len(self._waiting)}"

    def take_over(self, earlier: StartGate) -> None:
        """Remember who has arrived before the run had a model, so that they are not announced twice."""
        self._announced = set(earlier.waiting)

    def drop_silent(self, now: float) -> None:
        for name, (_, heard_at) in list(self._waiting.items()):
            if now - heard_at >= SILENCE_SECONDS:
                del self._waiting[name]
                self._announce("left_before_start", name, "has left")

    def release(self) -> list[Hello]:
        """Remove and return the held join requests in arrival order, once the run may start; [] until then."""
        return [self._waiting.pop(name)[0] for name in list(self._waiting)] if self.is_open else []

    def _patience_seconds(self) -> float:
        """Return how long to delay the start for optional further learners, counted from the first arrival."""
        config = self._config
        expected = max(self._config.wait_for, self._config.learners)
        first, _ = next(iter(self._waiting.values()))
        job = first.job
        count = len(self._waiting)
        # No steps count below the quorum, so only a script that stops by itself has to wait for it.
        has_own_length = job.total_steps > 0 or job.epochs is not None
        if count < max(expected, config.settings.quorum if has_own_length else 0):
            return EXPECTED_SECONDS
        is_shared = shared_job_of(first, config.settings.divide) is not None
        depends_on_peers = is_shared or (job.total_steps > 0 and not first.shared_data)
        may_gather = config.open_length and depends_on_peers and not expected and count < MAX_WAITING
        return GATHER_SECONDS if may_gather else 0.0

    def _announce(self, kind: str, name: str, what: str) -> None:
        if required := self._config.wait_for:
            message = f"{name} {what} ({len(self._waiting)} of {required} learners)"
            self._actions.event(kind, learner=name, message=message)
