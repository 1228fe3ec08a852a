"""Finds learners whose copies of a shared dataset differ, from the fingerprints of a few rows. No I/O."""

from __future__ import annotations

from typing import Any, NamedTuple

from ...common.net.messages import RowSample, Who
from ..rounds.membership import Membership

TOLERANCE = 0.05
"""Fingerprints that are this close count as equal, which allows for rounding. Checksums differ by at least 1."""
MIN_ROWS = 2
"""A column differs if this many of the sampled rows do. A rare augmentation can hit the same row in both readings."""
_ROWS = (
    "the training rows of {} differ from those of {} (in {}), so validation rows may leak into training, and rows may "
    "be missed; give every split and shuffle a seed, as in train_test_split(seed=0)"
)
_LABELS = (
    "{} labels the same rows differently than {} (in {}), so merging mixes up the classes; number the labels in a "
    "fixed order, as with sorted(set(labels)), and give any random choice a seed"
)
_PRIVATE = ". If each learner is meant to have its own data, pass --private-data"


class Difference(NamedTuple):
    message: str
    is_refused: bool


class RowCheck:
    """Compares each learner's sample of rows with that of the run's first learner."""

    def __init__(self) -> None:
        self._reference: RowSample | None = None
        self._holders: list[Who] = []
        """Learners whose samples match the reference. All but the last were present when the last one reported."""

    def check(self, who: Who, sample: RowSample, members: Membership, *, shares_epochs: bool) -> Difference | None:
        """Return how a learner's rows differ from the run's, or None if no difference is visible.

        The learner is refused only if the difference is certain to do harm: both datasets are stored tables, and
        either only their labels differ, or their rows are unrelated although the run divides them by index.
        """
        reference = self._reference = self._reference or sample
        others = [each for each in self._holders if each != who]
        present = [each for each in others if (member := members.get(each)) is not None and member.is_present]
        differing, matching = _compare(reference, sample)
        if not differing:
            self._holders = [*present, who]
            return None
        other, _ = (present or self._holders)[0]
        if not present:  # refusing the learner would leave the run without any, so its rows become the reference
            self._reference, self._holders = sample, [who]
        is_relabeled = bool(matching) and all("label" in name for name in differing)
        are_tables = sample.is_stored and reference.is_stored and sample.rows == reference.rows
        is_certain = are_tables and (is_relabeled or (shares_epochs and not matching))
        peer = "its previous process" if other == who[0] else other
        message = (_LABELS if is_relabeled else _ROWS).format(who[0], peer, ", ".join(differing[:3])) + _PRIVATE
        return Difference(message, is_refused=is_certain and bool(present))

    def to_json(self) -> list[Any]:
        return [self._reference, self._holders[:1]]  # the others repeat their samples to the next syncer

    def load_json(self, saved: list[Any]) -> None:
        reference, holders = saved
        self._reference = RowSample(*reference) if reference else None
        self._holders = [(name, incarnation) for name, incarnation in holders]


def _compare(one: RowSample, other: RowSample) -> tuple[list[str], list[str]]:
    """Return the names of the columns that differ, and of those that match although they vary from row to row."""
    differing, matching, columns = [], [], dict(other.columns)
    for name, values in dict(one.columns).items():
        pairs = [(a, b) for a, b in zip(values, columns.get(name, ()), strict=False) if a is not None and b is not None]
        if sum(abs(a - b) > TOLERANCE for a, b in pairs) >= MIN_ROWS:
            differing.append(name)
        elif len({a for a, _ in pairs}) > 1:
            matching.append(name)
    return differing, matching
