"""Tracks each learner's share of the merge weight, and names learners whose deltas or losses are far too high. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median_low
from typing import Any, NamedTuple

from ...common.schema import Record
from ..rounds.membership import PRIVATE_SITE, Member
from ..rounds.types import Contribution

SHARE_CYCLES = 2
"""Each learner's share of the merge weight is a moving average over about this many sync intervals."""
MIN_DELTAS = 8
"""The warning about a heavily clipped learner looks at its last max(MIN_DELTAS, number of fragments) deltas."""
HEAVY_CLIP = 2 / 3
"""A learner gets a warning if its median delta is clipped to less than this fraction of its size. Unequal batches cause
milder clipping.
"""
FIRST_LOSSES = 3
RECENT_LOSSES = 60
"""A loss trend compares the mean of the first FIRST_LOSSES losses with that of the last third, up to RECENT_LOSSES."""
_DIVERGED = "{} has diverged and left the run; check its learning rate and its data"


class _Trend(NamedTuple):
    first: float
    recent: float

    def lags_behind(self, other: _Trend) -> bool:
        """Whether this learner is learning far less than `other`.

        That is, only the other's loss has halved since the start, and this one's is now over twice as high.
        """
        return self.recent > max(self.first / 2, 2 * other.recent) and other.recent < other.first / 2


@dataclass
class _Record:
    """The recent clipping factors and training losses of one learner process."""

    incarnation: int
    clips: deque[float]
    first_losses: list[float] = field(default_factory=list)
    later_losses: deque[float] = field(default_factory=lambda: deque(maxlen=3 * RECENT_LOSSES))

    def add_loss(self, loss: float) -> None:
        losses = self.first_losses if len(self.first_losses) < FIRST_LOSSES else self.later_losses
        if not losses or loss != losses[-1]:  # heartbeats repeat the latest loss
            losses.append(loss)

    @property
    def trend(self) -> _Trend | None:
        """The learner's initial and recent mean loss; None if there are too few losses, or if any is negative."""
        count = max(FIRST_LOSSES, len(self.later_losses) // 3)
        if len(self.later_losses) < count or min(*self.first_losses, *self.later_losses) < 0:
            return None
        return _Trend(fmean(self.first_losses), fmean(list(self.later_losses)[-count:]))

    def warning(self, name: str, clip_ratio: float) -> str:
        """Return a warning if most of this learner's recent deltas were heavily clipped; otherwise ''."""
        if len(self.clips) == self.clips.maxlen and (clip := median_low(self.clips)) < HEAVY_CLIP:
            return (
                f"the deltas of {name} are {clip_ratio / clip:,.0f} times as large as its peers', so they are clipped "
                "and count for less; unless it has just started with a new optimizer, check that all learners have the "
                "same learning rate and optimizer, and similar data"
            )
        return ""

    @property
    def is_sound(self) -> bool:
        """Whether most of the recent deltas were unclipped. Only that clears a warning, so that it cannot flap."""
        return len(self.clips) == self.clips.maxlen and median_low(self.clips) == 1


class SavedOutliers(Record, frozen=True, kw_only=True):
    weight_shares: dict[str, float]
    warnings: dict[str, str]
    diverged: set[str]
    merges: int


class OutlierMonitor:
    """Tracks merge weights, and warns about learners with outsized deltas or losses. It never changes a merge."""

    def __init__(self, fragments: int = 1, clip_ratio: float = 1.0) -> None:
        """Monitor a run whose deltas are clipped to `clip_ratio` times the size of their peers'."""
        self._clip_ratio = clip_ratio
        self.shares: dict[str, float] = {}
        """Each learner's share of the weight in recent merges. The shares add up to 1."""
        self.warnings: dict[str, str] = {}
        """The warning about each outlier, by name. It is kept after the learner leaves, for the run's summary."""
        self._diverged: set[str] = set()
        """The learners that have a warning because their loss was not finite."""
        self._fragments = fragments
        self._merges = 0
        self._records: dict[str, _Record] = {}

    def record_merge(self, answers: Sequence[Contribution], shares: Sequence[float], clips: Sequence[float]) -> None:
        """Record each learner's share of one merge, and the factor by which clipping scaled its delta (1 if none)."""
        self._merges += 1
        newest = 1 / min(self._merges, SHARE_CYCLES * self._fragments)
        self.shares = {name: share * (1 - newest) for name, share in self.shares.items()}
        for answer, share, clip in zip(answers, shares, clips, strict=True):
            self.shares[answer.who[0]] = self.shares.get(answer.who[0], 0.0) + share * newest
            self._record(*answer.who).clips.append(clip)

    def update(
        self, live: Sequence[Member], high_losses: Mapping[str, tuple[float, float]], *, is_supervised: bool = True
    ) -> None:
        """Update the warnings, once per heartbeat. `high_losses` maps a name to its loss and its peers'."""
        for member in live:
            if member.state != "live" or member.is_idle:
                continue
            record = self._record(*member.who)
            losses = high_losses.get(member.name)
            if member.loss is not None and member.site.startswith(PRIVATE_SITE):
                record.add_loss(member.loss)
            if losses:
                warning = _loss_warning(member, *losses, is_supervised=is_supervised)
            else:
                warning = self._site_warning(member.name) or record.warning(member.name, self._clip_ratio)
            if warning:
                self.warnings[member.name] = warning
                self._diverged.discard(member.name)
            elif record.is_sound:
                self.warnings.pop(member.name, None)
                self._diverged.discard(member.name)

    def _site_warning(self, name: str) -> str:
        """Return a warning if the global model may neglect this learner's private data; otherwise ''.

        The signs are far less merge weight, and far less progress in its loss, than the learner with the most weight.
        """
        own = self._records[name].trend
        if own is None or name not in self.shares:
            return ""
        heaviest = max(self.shares, key=self.shares.__getitem__)
        other = self._records[heaviest].trend if heaviest in self._records else None
        is_outweighed = 2 * self.shares[name] < self.shares[heaviest]
        if other is None or not (is_outweighed and own.lags_behind(other)):
            return ""
        return (
            f"the global model may not serve {name}, which has {self.shares[name]:.0%} of the weight: its training "
            f"loss is {own.recent:.3g}, while that of {heaviest} has fallen to {other.recent:.3g}. To weigh all sites "
            """equally, start a new run with dataset_size=1 at each (--join-options '{"job": {"dataset_size": 1}}')"""
        )

    def record_divergence(self, name: str) -> None:
        """Add a warning about a learner that has left because its loss was not finite."""
        self._records.pop(name, None)
        self.warnings[name] = _DIVERGED.format(name)
        self._diverged.add(name)

    def metrics(self, name: str) -> dict[str, Any]:
        """Return a learner's `weight_share`, `outlier_reason` and `diverged`."""
        share = round(self.shares.get(name, 0.0), 4) if self._merges else None
        warning = self.warnings.get(name, "")
        return {"weight_share": share, "outlier_reason": warning, "diverged": name in self._diverged}

    def forget(self, name: str) -> None:
        for table in (self.shares, self.warnings, self._records):
            table.pop(name, None)
        self._diverged.discard(name)

    def to_record(self) -> SavedOutliers:
        return SavedOutliers(
            weight_shares=self.shares, warnings=self.warnings, diverged=self._diverged, merges=self._merges
        )

    def restore(self, saved: SavedOutliers) -> None:
        self.shares = saved.weight_shares
        self.warnings = saved.warnings
        self._diverged = saved.diverged
        self._merges = saved.merges

    def _record(self, name: str, incarnation: int) -> _Record:
        record = self._records.get(name)
        if record is None or record.incarnation != incarnation:
            record = self._records[name] = _Record(incarnation, deque(maxlen=max(MIN_DELTAS, self._fragments)))
        return record


def _loss_warning(member: Member, loss: float, peer_loss: float, *, is_supervised: bool) -> str:
    if member.is_excluded:
        effect = "it is excluded until its loss recovers, so"
    elif is_supervised:
        effect = "its deltas are still merged and can ruin the model, so stop it and"
    else:
        effect = (
            "its deltas are still merged, because the script does not pass loss_should_fall=True; if a lower loss is "
            "better, stop it and"
        )
    return (
        f"the training loss of {member.name} stays near {loss:.3g}, while its peers' is near {peer_loss:.3g}; "
        f"{effect} check its data and learning rate, or pass --private-data if its data is meant to differ"
    )
