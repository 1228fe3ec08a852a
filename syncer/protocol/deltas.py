"""Assemble, decode and validate deltas.

Headers are checked before memory is allocated. Well-formed deltas far beyond the usual norm are filtered out.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import replace
from statistics import median
from typing import TypeVar

from ...common.errors import Malformed
from ...common.net.frames import Assembly
from ...common.net.messages import LAST_DELTA, RESEND_CHUNKS, Delta, Resend, Who
from ...common.tensors.codec import CODECS
from ..model import spill
from ..model.global_model import GlobalModel
from ..rounds.types import ClosedRound, Contribution

Key = TypeVar("Key")

NORM_FACTOR = 100.0
NORM_WINDOW = 32
NORM_AFTER = 8
"""Number of merged deltas needed to establish the usual norm. The filter is inactive until then."""
OUTAGE_FACTOR = 1000
"""After an outage, a fragment's first deltas may cover this many times the usual limit of steps."""
PERSISTENT_AFTER = 8
"""Consecutive rejections of a learner on one fragment after which its norms count as persistent. This is more than
twice the number that triggers a reset.
"""


class NormFilter:
    """Filters deltas by norm. For each fragment it keeps the norms of the last 32 merged deltas, divided by the inner
    steps that they cover: the first ones cover a step or two, later ones H.

    The usual norm may change for all learners at once (a restarted schedule, an unfrozen layer, an outer step that
    overshoots). So rejections are counted, and if more than half of the learners are rejected persistently, their norms
    become the usual ones: otherwise that fragment would never be merged again, and the run would never end.
    """

    def __init__(self, fragments: int, most_steps: int) -> None:
        """`most_steps` caps the steps credited to a delta, since claiming more would permit a larger norm."""
        self.most_steps = most_steps
        self._norms: list[deque[float]] = [deque(maxlen=NORM_WINDOW) for _ in range(fragments)]
        self.usual = [0.0] * fragments
        """The median of each fragment's norms; 0 while too few are known."""
        self._after_outage: set[int] = set()
        self._refused: list[dict[str, tuple[int, float]]] = [{} for _ in range(fragments)]
        """For each fragment, since its last merge: learner -> (rejections, norm of the last one)."""

    def restore(self, usual: Sequence[float]) -> None:
        """Continue with the `usual` norms of the previous syncer."""
        for fragment, norm in enumerate(usual):
            self._assume(fragment, norm)
        self.note_outage()

    def note_outage(self) -> None:
        self._after_outage = set(range(len(self.usual)))

    def is_implausible(self, fragment: int, norm: float, steps: int, name: str, live: Collection[str]) -> bool:
        """Whether a delta's norm per step exceeds 100 times the fragment's median. False until there is a median.

        Args:
            fragment: Index of the fragment.
            norm: L2 norm of the delta.
            steps: Inner steps that the delta covers.
            name: The sender.
            live: Names of the live learners, whose majority can establish a new usual norm.
        """
        norm, usual = self._per_step(fragment, norm, steps), self.usual[fragment]
        if not usual or norm <= NORM_FACTOR * usual:
            return False
        refused = self._refused[fragment]
        refused[name] = (refused.get(name, (0, 0.0))[0] + 1, norm)
        persistent = [last for who, (times, last) in refused.items() if who in live and times >= PERSISTENT_AFTER]
        if 2 * len(persistent) <= len(live):
            return True
        self._assume(fragment, median(persistent))
        refused.clear()
        return norm > NORM_FACTOR * median(persistent)

    def merged(self, fragment: int, norm: float, steps: int) -> None:
        known = self._norms[fragment]
        known.append(self._per_step(fragment, norm, steps))
        self.usual[fragment] = median(known) if len(known) >= NORM_AFTER else 0.0
        self._refused[fragment].clear()

    def end_round(self, fragment: int) -> None:
        self._after_outage.discard(fragment)

    def _assume(self, fragment: int, norm: float) -> None:
        self._norms[fragment], self.usual[fragment] = deque([norm] * NORM_AFTER if norm else [], NORM_WINDOW), norm

    def _per_step(self, fragment: int, norm: float, steps: int) -> float:
        return norm / min(max(1, steps), self.most_steps * (OUTAGE_FACTOR if fragment in self._after_outage else 1))


class ZeroDeltaWatch:
    """Finds learners whose deltas were zero for a whole cycle, that is, for every trained fragment in a row."""

    ADVICE = (
        "this learner's deltas were zero for a whole cycle, so its steps do not change the model; check that its "
        "learning rate is not 0 and that its schedule is as long as the run"
    )

    def __init__(self, trained_fragments: Collection[int]) -> None:
        self._trained = set(trained_fragments)
        self._zero: dict[str, set[int]] = {}
        """Learner -> fragments with a zero delta since its last nonzero one."""

    def completes_cycle(self, answer: Contribution) -> bool:
        """Record a merged answer. Returns True once per streak of zero deltas, when it has covered every fragment."""
        if answer.fragment not in self._trained:
            return False
        before = self._zero.pop(answer.who[0], set())
        if answer.norm:
            return False
        after = self._zero[answer.who[0]] = before | {answer.fragment}
        return after == self._trained and after != before

    def warning(self, name: str) -> str:
        """Return the advice for as long as the learner's deltas stay zero, and otherwise ''."""
        return self.ADVICE if self._zero.get(name) == self._trained else ""


def _add_chunk(
    assemblies: dict[Key, tuple[tuple[int, int, int], Assembly]], key: Key, turn: tuple[int, int, int], delta: Delta
) -> memoryview | None:
    """Add a chunk to the assembly at `key`, replacing one of a different `turn`. Returns the payload once complete."""
    known = assemblies.get(key)
    if known is None or known[0] != turn:
        known = assemblies[key] = (turn, Assembly(delta.size))
    if not known[1].add(delta):
        return None
    del assemblies[key]
    return known[1].payload


class DeltaAssembler:
    """Assembles deltas from chunks. Memory: at most one payload for each member and open call, and one last delta
    for each live name.
    """

    def __init__(self, model: GlobalModel) -> None:
        self._model = model
        self.norm_filter = NormFilter(model.plan.P, most_steps=2 * model.settings.initial_sync_every)
        self.zero_watch = ZeroDeltaWatch([f.index for f in model.plan.fragments if not f.is_averaged])
        self._assemblies: dict[tuple[Who, int], tuple[tuple[int, int, int], Assembly]] = {}
        """One assembly per learner and fragment, with its slot, attempt and size."""
        self._last: dict[str, tuple[tuple[int, int, int], Assembly]] = {}
        """The last delta in flight from each name, with its incarnation, fragment and size."""

    def take(self, delta: Delta, live: Collection[str]) -> Contribution | None:
        """Add a chunk, and return the contribution once it is complete. Raises Malformed."""
        self._last = {name: each for name, each in self._last.items() if name == delta.name or name in live}
        payload = self._assemble(delta)
        return None if payload is None else self._decoded(Contribution.announced(delta), delta.codec, payload, live)

    def resend_request(self, delta: Delta) -> Resend | None:
        """Return a request for the missing chunks, if `delta` was the last chunk and did not complete its payload."""
        known = self._assemblies.get((delta.who, delta.fragment))
        if known is None or delta.chunk != delta.chunks - 1:
            return None
        return Resend(
            run=delta.run,
            name=delta.name,
            incarnation=delta.incarnation,
            epoch=delta.epoch,
            slot=delta.slot,
            attempt=delta.attempt,
            chunks=tuple(sorted(known[1].missing)[:RESEND_CHUNKS]),
        )

    def merged(self, closed: ClosedRound) -> None:
        """Record the norms of a merged round and drop its incomplete assemblies."""
        for answer in closed.answers:
            self.norm_filter.merged(answer.fragment, answer.norm, self._steps(answer))
        self.norm_filter.end_round(closed.call.fragment)
        for key in [k for k in self._assemblies if k[1] == closed.call.fragment]:
            del self._assemblies[key]

    def _assemble(self, delta: Delta) -> memoryview | None:
        fragment = self._model.plan.fragments[delta.fragment]
        codec = fragment.codec(self._model.settings.codec_up)
        most_bytes = CODECS[codec].most_bytes(fragment.length)
        if delta.size > most_bytes or delta.codec != codec:
            raise Malformed("size", f"{delta.size} bytes of {delta.codec}, expected {codec} of at most {most_bytes}")
        if delta.attempt == LAST_DELTA:
            return _add_chunk(self._last, delta.name, (delta.incarnation, delta.fragment, delta.size), delta)
        return _add_chunk(self._assemblies, (delta.who, delta.fragment), (delta.slot, delta.attempt, delta.size), delta)

    def _steps(self, answer: Contribution) -> int:
        """Return the steps that normalize a delta's norm; 1 for averaged buffers, which do not accumulate."""
        return 1 if self._model.plan.fragments[answer.fragment].is_averaged else answer.steps

    def _decoded(self, announced: Contribution, codec: str, payload: memoryview, live: Collection[str]) -> Contribution:
        gradient, length = self._model.decode(announced.fragment, codec, payload, announced.base_version)
        steps = self._steps(announced)
        if self.norm_filter.is_implausible(announced.fragment, length, steps, announced.who[0], live):
            raise Malformed("norm", f"{length:.3g}, per step over 100 times the usual norm of this fragment's merges")
        return replace(announced, outer_gradient=spill.keep_delta(gradient), norm=length)
