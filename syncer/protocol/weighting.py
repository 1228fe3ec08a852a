"""Decides how much each delta counts in a merge: its weight, and how far it is clipped. No I/O and no tensors.

docs/concepts/merge.md explains the rules. Clipping is not part of arXiv 2604.21428.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import fmean, median_low
from typing import Any, NamedTuple

from ...common.config import RunSettings
from ...common.tensors.fragments import Plan
from ..model.aggregate import paper_weight, step_scale
from ..rounds.membership import Member
from ..rounds.types import Contribution

CLIP_RATIO = 2.0
"""A delta is clipped to this multiple of the size that its peers lead one to expect."""
TINY_RATIO = 1 / 4
"""A delta below this fraction of the usual size says nothing about the others: its learner may be warming up."""
MAX_STEP_RATIO = 64
"""A delta is credited with at most this multiple of a peer's steps, since claiming more would raise its limit."""
_SHARED_SITE = ""


class Weighting(NamedTuple):
    """How the deltas of one round are merged. Each sequence has one entry per delta."""

    shares: tuple[float, ...]
    """The normalized weights, after clipping."""
    clips: tuple[float, ...]
    """The factor by which each delta is shortened; 1 if it is not clipped."""
    scale: float = 1.0
    """Factor for the merged delta; see `step_scale`."""


class Size(NamedTuple):
    """How far a delta moves a typical element, and in how many inner steps."""

    rms: float
    steps: int

    @property
    def speed(self) -> float:
        """The RMS of one step, if the steps were independent."""
        return self.rms / math.sqrt(self.steps)

    def range_after(self, steps: int) -> tuple[float, float]:
        """Return the least and the greatest RMS that the same learner would have after `steps` steps.

        Independent steps add up to sqrt(n) times one step, and parallel steps to n times. Training lies in between:
        with Adam's momentum, the first ten steps are nearly parallel. So a delta of 24 steps may be 3.5 to 12 times as
        long as a slow peer's delta of 2 steps.
        """
        ratio = min(steps / self.steps, MAX_STEP_RATIO)
        least, greatest = sorted((ratio, math.sqrt(ratio)))
        return self.rms * least, self.rms * greatest


def data_weights(answers: Sequence[Contribution], members: Mapping[str, Member]) -> list[float]:
    """Return each delta's weight before clipping.

    A *site* is one learner with private data, or all learners on the shared data together. Sites are weighted by the
    sizes of their datasets, as in FedAvg (arXiv 1602.05629, algorithm 1), and a site's learners by their tokens. A site
    that gave no size gets the mean size of the others.
    """
    sites, sizes, tokens = [], Counter[str](), Counter[str]()
    for answer in answers:
        member = members.get(answer.who[0])
        site = _SHARED_SITE if member is None or member.shared_data else member.name
        sites.append(site)
        sizes[site] = max(sizes[site], member.dataset_size if member else 0)
        tokens[site] += answer.tokens
    default_size = fmean([size for size in sizes.values() if size] or [1])
    return [(sizes[site] or default_size) * a.tokens / tokens[site] for site, a in zip(sites, answers, strict=True)]


class Weigher:
    """Weighs the deltas of each round, and remembers the usual size of each fragment's deltas."""

    def __init__(self, plan: Plan, settings: RunSettings) -> None:
        self._plan, self._settings = plan, settings
        self._usual: list[Size | None] = [None] * plan.P
        """The median delta of each fragment's last round."""
        self._clipped: set[str] = set()
        """The learners whose latest delta was clipped."""

    def weigh(self, answers: Sequence[Contribution], members: Mapping[str, Member]) -> Weighting:
        """Return the weighting of a closed round. Call it once per round, in the order in which rounds close.

        Args:
            answers: The round's deltas, all of one fragment and with at least one step and one token.
            members: Every learner that has joined the run, by name.
        """
        names, clips = [answer.who[0] for answer in answers], [1.0] * len(answers)
        is_averaged = self._plan.fragments[answers[0].fragment].is_averaged
        weights = data_weights(answers, members)
        if self._settings.weighting == "paper":
            weights = [paper_weight(answer.tokens, answer.steps) for answer in answers]
        elif is_averaged:
            # Buffers are values, which cannot be shortened. Those of a clipped learner describe a model that the run
            # has rejected: its variances can be thousands of times too high. So they are left out, if there are others.
            sound = [0.0 if name in self._clipped else weight for name, weight in zip(names, weights, strict=True)]
            weights = sound if any(sound) else weights
        else:
            present = {name for name, member in members.items() if member.state != "left"}.union(names)
            clips = self._clips(answers, has_peers=len(present) > 1)
            self._clipped = (self._clipped & present).difference(names)
            self._clipped.update(name for name, clip in zip(names, clips, strict=True) if clip < 1)
            # RDA normalizes each delta, so shortening one would leave its pull on the direction unchanged.
            weights = [weight * clip for weight, clip in zip(weights, clips, strict=True)]
        total, steps = math.fsum(weights), [answer.steps for answer in answers]
        scale = step_scale(steps, weights) if self._settings.max_lead and not is_averaged else 1.0
        return Weighting(tuple(weight / total for weight in weights), tuple(clips), scale)

    def _clips(self, answers: Sequence[Contribution], *, has_peers: bool) -> list[float]:
        """Return the factor for each delta, and update the fragment's usual size. A lone learner is not clipped.

        A delta is clipped only if it is too large by all three of these measures:

        * The round's median. This lets all learners speed up together, as in a warm-up.
        * The fragment's last round. This decides if a delta has no peer, or only tiny ones.
        * The model's typical fragment. This lets one learner move an expert that its peers leave alone.
        """
        fragment = self._plan.fragments[answers[0].fragment]
        usual = self._usual[fragment.index]
        sizes = [Size(a.norm / math.sqrt(fragment.parameters), a.steps) for a in answers]
        history = [size for size in (usual, self._typical()) if size is not None]

        # A median by count, not by weight: a learner with most of the tokens must not be its own reference.
        moving = sorted((size for size in sizes if size.rms > 0), key=lambda size: size.speed)
        if not moving:
            return [1.0] * len(answers)
        if usual is None:
            # Of two unlike deltas, either may be the wrong one. Without a history, trust the larger one.
            median = moving[len(moving) // 2]
            references = [median, *history]
        else:
            voters = [size for size in moving if not _is_tiny(size, history)] or moving
            median = voters[(len(voters) - 1) // 2]
            references = [median, *history] if len(voters) > 1 else history

        def clip(size: Size) -> float:
            limit = CLIP_RATIO * max(reference.range_after(size.steps)[1] for reference in references)
            return limit / size.rms if has_peers and size.rms > limit else 1.0

        # If the median itself is clipped, the usual size still doubles. A lasting change is thus accepted in time.
        self._usual[fragment.index] = median._replace(rms=median.rms * clip(median))
        return [clip(size) for size in sizes]

    def _typical(self) -> Size | None:
        """Return the median of the trained fragments' usual sizes."""
        known = [(size.speed, size) for size in self._usual if size is not None]
        return median_low(known)[1] if known else None

    def to_json(self) -> list[Any]:
        return list(self._usual)

    def load_json(self, rows: Sequence[Any]) -> None:
        self._usual = [row and Size(*row) for row in rows] or self._usual


def _is_tiny(size: Size, history: Sequence[Size]) -> bool:
    return size.rms < TINY_RATIO * min(reference.range_after(size.steps)[0] for reference in history)
