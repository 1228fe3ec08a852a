"""Decides which learners are excluded from the merges, because their training loss is far above their peers'. No I/O.

Clipping (weighting.py) cannot catch a learner that trains on corrupt data, because its deltas have the usual size.
docs/method/merge.md explains the rule, which is not part of arXiv 2604.21428.

Example: all losses start at 5.5. A cycle ago, those of a and b had fallen to 4.0, so they accept up to 4.55,
plus an allowance for noise. The last three losses of c are near 5.6, so c is excluded until three in a row are normal.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from statistics import median, median_low
from typing import NamedTuple

from ..rounds.membership import PRIVATE_SITE, Member
from .bookkeeping import HighLoss
from .weighting import PEER_SECONDS

MARGIN = 0.1
"""A learner's loss counts as high if it exceeds a peer's by MARGIN times the larger of the peer's current and first
loss. The margin is small because a bad learner raises its peers' losses too.
"""
REPORTS = 3
"""Loss reports needed to exclude or readmit a learner. They are few, because a bad learner can stop all progress."""
NOISE_FACTOR = 3.0
"""A streak of high losses counts against a learner only if their summed excess over the acceptable loss is above this
multiple of the noise in its own and its peer's losses.
"""
WARNING_REPORTS = 10
"""After this many high losses in a row, a learner gets a warning even if too few peers agree to exclude it."""
HISTORY = 64
REPORTS_PER_CYCLE = 16
"""The last HISTORY training losses of each learner are kept. At most REPORTS_PER_CYCLE are recorded per sync interval,
so that the history covers several intervals.
"""
MAX_PEERS = 8
"""Losses are compared with those of at most this many learners, the first to join. This bounds a heartbeat's cost."""
ABSENCE_SECONDS = 10.0
"""A learner is excluded only if the others form a quorum, and a silent one still counts for this long. Otherwise bad
deltas would be merged whenever a run is stopped or restarted, because learners leave and return one by one.
"""
SAME_LOSS_RATIO = 2.0
"""An evaluation within this factor of the median training loss is assumed to measure the same loss function."""


def is_training_loss(evaluation: float, members: Collection[Member]) -> bool | None:
    """Return whether a run's first evaluation measures its training loss. None until most learners have reported one.

    A script that ranks its models by that loss has said that it should fall. One that trains a policy or a GAN ranks
    them by something else, such as an error rate or a distance, which rarely matches its training loss.
    """
    losses = [member.loss for member in members if member.loss is not None]
    if 2 * len(losses) <= len(members):
        return None
    typical = median_low(losses)
    return 0 < typical / SAME_LOSS_RATIO <= evaluation <= typical * SAME_LOSS_RATIO


class _Streak(NamedTuple):
    """How many of a learner's losses in a row were too high compared with one peer's, and their summed excess.

    A bad learner makes its peers' losses erratic, so no single loss may stand out from their noise. The sum does.
    """

    reports: int = 0
    excess: float = 0.0

    def extended(self, excess: float) -> _Streak:
        return _Streak(self.reports + 1, max(0.0, self.excess + excess))


@dataclass
class _History:
    """The recent training losses of one learner process."""

    incarnation: int
    first: float
    losses: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY))
    times: deque[float] = field(default_factory=lambda: deque(maxlen=HISTORY))
    streaks: dict[str, _Streak] = field(default_factory=dict)
    """This learner's current streak of losses above each peer's, by the peer's name."""

    @property
    def latest(self) -> list[float]:
        return list(self.losses)[-REPORTS:]

    def level_since(self, start: float) -> float | None:
        """Return the higher of the loss at time `start` and the latest loss, or None if the history begins later."""
        earlier = bisect_right(self.times, start)
        return max(self.losses[earlier - 1], self.losses[-1]) if earlier else None

    def limit(self, level: float) -> float:
        """Return the highest loss that is acceptable for a peer: this learner's loss `level`, plus the margin."""
        return level + MARGIN * max(abs(level), abs(self.first))

    def is_beyond_noise(self, streak: _Streak, peer: _History) -> bool:
        """Whether this learner's streak of losses above `peer` is more than the noise of both could explain."""
        if streak.reports < REPORTS:
            return False
        before = list(self.losses)[: -streak.reports]  # the jump at the start of a fault is not noise
        own_noise = max(_largest_spike(before), 2 * (max(self.latest) - min(self.latest)))
        return streak.excess > NOISE_FACTOR * (own_noise + _largest_spike(list(peer.losses)))


class LossScreen:
    """Finds learners whose training loss is far above that of their peers on the same data.

    Args:
        has_keys: Whether the broker ties names to keys. Without keys, anyone can disrupt the run anyway.

    Attributes:
        findings: The learners whose loss is too high, by name.
    """

    def __init__(self, *, has_keys: bool) -> None:
        self._has_keys = has_keys
        self.findings: dict[str, HighLoss] = {}
        self._histories: dict[str, _History] = {}

    def report(self, member: Member, members: Mapping[str, Member], cycle_seconds: float, now: float) -> None:
        """Compare the loss in a learner's latest heartbeat with its peers'."""
        if member.loss is None or member.site.startswith(PRIVATE_SITE):
            self.forget(member.name)  # a finding may be left from an earlier process of this name
            return
        own = self._histories.get(member.name)
        if own is None or own.incarnation != member.incarnation:
            own = self._histories[member.name] = _History(member.incarnation, first=member.loss)
        elif member.loss == own.losses[-1] or now - own.times[-1] < cycle_seconds / REPORTS_PER_CYCLE:
            return  # heartbeats repeat the latest loss, however old it is
        own.losses.append(member.loss)
        own.times.append(now)
        if len(own.losses) >= REPORTS:
            recent = (each for each in members.values() if each.state != "left" and now - each.heard_at < PEER_SECONDS)
            site = (each for each in recent if each.site == member.site)
            # A slow learner's loss may date from its previous report, and the weights behind it from a cycle earlier.
            self._judge(member, list(islice(site, MAX_PEERS)), since=own.times[-2] - cycle_seconds)

    def _judge(self, learner: Member, site: Sequence[Member], since: float) -> None:
        """Add, update or clear a learner's high-loss finding. `site` lists the oldest members on the same data."""
        name = learner.name
        own = self._histories[learner.name]
        others = [member.name for member in site if member.name != name and member.is_present]
        peers = {peer: self._histories[peer] for peer in others if peer in self._histories}
        levels = {peer: level for peer, history in peers.items() if (level := history.level_since(since)) is not None}
        if not levels:
            return
        loss = own.losses[-1]
        limits = {peer: peers[peer].limit(level) for peer, level in levels.items()}
        lower = [peer for peer, level in levels.items() if level < loss]
        own.streaks = {peer: own.streaks.get(peer, _Streak()).extended(loss - limits[peer]) for peer in lower}
        accusers = [peer for peer in lower if own.is_beyond_noise(own.streaks[peer], peers[peer])]
        is_high = 2 * len(accusers) > len(limits)
        is_lasting = is_high and any(own.streaks[peer].reports >= WARNING_REPORTS for peer in accusers)
        is_trusted = not self._has_keys or _is_trusted(accusers, others, oldest=site[0].name)
        # A dataset of another size may just be harder. And of two learners, either may be the wrong one.
        alike = [each for each in site if each.name in accusers and each.dataset_size == learner.dataset_size]
        is_confirmed = is_high and is_trusted and len(alike) > 1

        # Noise does not end a finding: a bad learner's loss becomes erratic once its work is overwritten.
        earlier = self.findings.pop(name, None)
        if earlier is not None:
            if max(own.latest) <= median(limits.values()):
                own.streaks.clear()
                return
            is_confirmed |= earlier.is_confirmed
        elif not is_confirmed and not is_lasting:
            return
        self.findings[name] = HighLoss(loss=loss, peer_loss=median(levels.values()), is_confirmed=is_confirmed)

    def excluded(self, members: Mapping[str, Member], quorum: int, now: float) -> list[str]:
        """Return the sorted names of the learners to exclude: none, if the others would not form a quorum."""
        names = sorted(name for name, finding in self.findings.items() if finding.is_confirmed and name in members)
        if not names:
            return []
        others = sum(name not in names and _may_answer_soon(member, now) for name, member in members.items())
        return names if others >= quorum else []

    def forget(self, name: str) -> None:
        self.findings.pop(name, None)
        self._histories.pop(name, None)


def _may_answer_soon(member: Member, now: float) -> bool:
    """Whether the quorum can rely on this learner. It may pause to evaluate, but not hang forever."""
    step_age_seconds = member.heartbeat.last_step_age_seconds if member.heartbeat else 0.0
    is_hung = not member.is_awaited and step_age_seconds >= PEER_SECONDS
    return now - member.heard_at < ABSENCE_SECONDS and not is_hung


def _is_trusted(accusers: Collection[str], peers: Collection[str], oldest: str) -> bool:
    """Whether the peers that find a loss too high can be trusted not to be one attacker under several names.

    The syncer does not see keys. But a key permits only NAME and NAME-*, so names with different first words have
    different keys. If all peers could have the same key, the oldest must agree, since no key can forge its age.
    """

    def has_several_keys(names: Collection[str]) -> bool:
        return len({name.partition("-")[0] for name in names}) > 1

    return has_several_keys(accusers) if has_several_keys(peers) else oldest in accusers


def _largest_spike(losses: Sequence[float]) -> float:
    """Return the most by which a loss exceeds both of its neighbors. Unlike a variance, this ignores trends."""
    triples = zip(losses, losses[1:], losses[2:], strict=False)
    return max([0.0, *(loss - max(before, after) for before, loss, after in triples)])
