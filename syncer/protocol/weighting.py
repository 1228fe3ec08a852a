"""Decides how much each delta counts in a merge: its weight, and how far it is clipped. No I/O and no tensors.

docs/method/merge.md explains the rules. Clipping is not part of arXiv 2604.21428.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean, median_high, median_low
from typing import NamedTuple

from ...common.config import RunSettings
from ...common.tensors.fragments import Plan
from ..model.aggregate import paper_weight, step_scale
from ..rounds.membership import PRIVATE_SITE, SHARED_SITE, Member
from ..rounds.types import Contribution
from .delta_sizes import DeltaHistory, Size

CLIP_RATIO = 2.0
"""A delta is clipped to this multiple of the size that is expected from its peers and from earlier rounds."""
TINY_RATIO = 1 / 4
"""A delta below this fraction of the usual size is not a reference for clipping: its learner may be warming up."""
FADE = 0.7
"""While most of a round's deltas are tiny, the reference size for clipping falls by this factor per round. A warm-up
ends before that matters, but a lasting majority prevails over a learner with a wrong rate that joined first.
"""
NEGLIGIBLE_RATIO = 1 / 500
NEGLIGIBLE_SPEED = 1e-8
"""A delta does not affect the reference size for clipping if it is below NEGLIGIBLE_RATIO times that size, or if its
RMS per step is at most NEGLIGIBLE_SPEED, which is near the rounding error of f32.
"""
PEER_SECONDS = 300.0
"""A lone learner's deltas are not clipped. A silent learner still counts as its peer for this long."""


class Weighting(NamedTuple):
    """How the deltas of one round are merged. Each sequence has one entry per delta."""

    shares: tuple[float, ...]
    """Each delta's share of the merge weight, after clipping. The shares add up to 1."""
    clips: tuple[float, ...]
    """The factor by which each delta is shortened; 1 if it is not clipped."""
    scale: float = 1.0
    """Factor for the merged delta: `step_scale`, times the share of the data that took part."""


def data_weights(answers: Sequence[Contribution], members: Mapping[str, Member]) -> list[float]:
    """Return each delta's share of the run's data.

    Sites are weighted by the sizes of their datasets, as in FedAvg (arXiv 1602.05629, algorithm 1), and the learners of
    one site by their tokens. A site that gave no size gets the mean size of the others. The shares add up to less than
    1 if a live site has missed the round.
    """
    names = [answer.who[0] for answer in answers]
    present = [member for member in members.values() if member.state == "live" or member.name in names]
    site_of = _sites(present)
    sites = [site_of.get(name, SHARED_SITE) for name in names]
    sizes = dict.fromkeys([*sites, *site_of.values()], 0)
    tokens = Counter[str]()
    for member in present:
        sizes[site_of[member.name]] = max(sizes[site_of[member.name]], member.dataset_size)
    for site, answer in zip(sites, answers, strict=True):
        tokens[site] += answer.tokens
    default = fmean([size for size in sizes.values() if size] or [1])
    total = math.fsum(size or default for size in sizes.values())
    return [(sizes[site] or default) / total * a.tokens / tokens[site] for site, a in zip(sites, answers, strict=True)]


def _sites(members: Sequence[Member]) -> dict[str, str]:
    """Map learner names to sites (datasets). If any shared dataset lacks a hash, all shared ones count as one site."""
    sites = {member.name: member.site for member in members}
    if SHARED_SITE not in sites.values():
        return sites
    return {name: site if site.startswith(PRIVATE_SITE) else SHARED_SITE for name, site in sites.items()}


class Weigher:
    """Weighs the deltas of each round, and remembers the usual size of each fragment's deltas."""

    def __init__(self, plan: Plan, settings: RunSettings) -> None:
        self._plan = plan
        self._settings = settings
        self.history = DeltaHistory(usual_sizes=[None] * plan.P)

    def weigh(self, answers: Sequence[Contribution], members: Mapping[str, Member]) -> Weighting:
        """Return the weighting of a closed round. Call it once per round, in the order in which rounds close.

        Args:
            answers: The round's deltas, all of one fragment and with at least one step and one token.
            members: Every learner that has joined the run, by name.
        """
        names = [answer.who[0] for answer in answers]
        clips = [1.0] * len(answers)
        scale = 1.0
        is_averaged = self._plan.fragments[answers[0].fragment].is_averaged
        if self._settings.weighting == "paper":
            weights = [paper_weight(answer.tokens, answer.steps) for answer in answers]
        elif self._settings.weighting == "mean":
            weights = [1.0] * len(answers)
        elif is_averaged:
            # Buffers are values, which cannot be shortened. Those of a clipped learner describe a model that the run
            # has rejected: its variances can be thousands of times too high. So they are left out, if there are others.
            weights = data_weights(answers, members)
            sound = [
                0.0 if name in self.history.clipped else weight for name, weight in zip(names, weights, strict=True)
            ]
            weights = sound if any(sound) else weights
        else:
            heard_since = max((member.heard_at for member in members.values()), default=0.0) - PEER_SECONDS
            peers = [member for member in members.values() if member.state != "left" and member.heard_at >= heard_since]
            present = {member.name for member in peers}.union(names)
            has_sites = len(set(_sites(peers).values())) > 1
            clips = self._clips(answers, has_peers=len(present) > 1, has_sites=has_sites)
            self.history.clipped = (self.history.clipped & present).difference(names)
            self.history.clipped.update(name for name, clip in zip(names, clips, strict=True) if clip < 1)
            weights = data_weights(answers, members)
            # A site that has missed the round counts as a zero delta, so that a small site cannot take over the model.
            has_all_sites = math.isclose(math.fsum(weights), 1)
            scale = 1.0 if has_all_sites else math.fsum(weights)
            # RDA normalizes each delta, so shortening one would leave its pull on the direction unchanged.
            weights = [weight * clip for weight, clip in zip(weights, clips, strict=True)]
        if self._settings.weighting == "clipped" and not is_averaged:
            scale *= step_scale([answer.steps for answer in answers], weights)
        total = math.fsum(weights)
        return Weighting(tuple(weight / total for weight in weights), tuple(clips), scale)

    def _clips(self, answers: Sequence[Contribution], *, has_peers: bool, has_sites: bool) -> list[float]:
        """Return each delta's clipping factor, and update the fragment's usual size. A lone learner is not clipped.

        A delta is clipped only if it is too large by every one of these references that exists:

        * The round's median. This lets all learners speed up together, as in a warm-up.
        * The fragment's last round. This decides if a delta has no peer, or only tiny ones.
        * The model's typical fragment. This lets one learner move an expert that its peers leave alone.
        """
        fragment = self._plan.fragments[answers[0].fragment]
        usual = self.history.usual_sizes[fragment.index]
        sizes = [Size(rms=answer.norm / math.sqrt(fragment.parameters), steps=answer.steps) for answer in answers]
        history = [size for size in (usual, self._typical()) if size is not None]
        moving = [size for size in sizes if size.speed > NEGLIGIBLE_SPEED]
        if not moving:
            return [1.0] * len(answers)

        # Medians are by count, not by weight: a learner with most of the tokens must not be its own reference.
        if usual is None:
            # Of two unlike deltas, either may be the wrong one. Without a history, trust the larger one.
            voters = moving
            median = _median(moving, median_high)
            references = [median, *history]
        else:
            voters = [size for size in moving if not _is_below(size, TINY_RATIO, history)] or moving
            median = _median(voters, median_low)
            references = [median, *history] if len(voters) > 1 else history

        def clip(size: Size) -> float:
            limit = CLIP_RATIO * max(reference.range_after(size.steps)[1] for reference in references)
            return limit / size.rms if has_peers and size.rms > limit else 1.0

        def accepted(size: Size) -> Size:
            # If the median itself is clipped, the usual size still doubles, so a lasting change is accepted in time.
            return size.replace(rms=max(size.rms * clip(size), NEGLIGIBLE_SPEED))

        upper = _median(voters, median_high)
        tiny = [size for size in moving if size not in voters and not _is_below(size, NEGLIGIBLE_RATIO, history)]
        if usual is None:
            usual = median
        elif has_sites:
            # Sites with easy data converge, and their deltas shrink. That says nothing about the other sites.
            usual = max(usual, accepted(median), key=lambda size: size.speed)
        elif len(tiny) > len(voters):
            usual = usual.replace(rms=usual.rms * FADE)
        elif clip(upper) == 1:
            # The history breaks a tie: one of two learners cannot pull the usual size away from the other.
            usual = _median([median, usual, upper], median_low)
        else:
            usual = accepted(median)
        self.history.usual_sizes[fragment.index] = usual
        return [clip(size) for size in sizes]

    def _typical(self) -> Size | None:
        """Return the median of the fragments' usual delta sizes, or None if none is known yet."""
        known = [size for size in self.history.usual_sizes if size is not None]
        return _median(known, median_low) if known else None


def _median(sizes: Sequence[Size], pick: Callable[[list[tuple[float, Size]]], tuple[float, Size]]) -> Size:
    return pick([(size.speed, size) for size in sizes])[1]


def _is_below(size: Size, ratio: float, history: Sequence[Size]) -> bool:
    """Whether a delta is below `ratio` times the smallest RMS that the sizes in `history` predict for its steps."""
    return size.rms < ratio * min(reference.range_after(size.steps)[0] for reference in history)
