"""Finds learners whose copies of a shared dataset differ, from the fingerprints of a few rows. No I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from ...common.config import FIRST_LEARNER
from ...common.net.messages import RowSample, Who
from ..rounds.membership import Member, Membership

TOLERANCE = 0.05
"""Fingerprints that are this close count as equal, which allows for rounding. Checksums differ by at least 1."""
MIN_ROWS = 2
"""A column differs if this many of the sampled rows do. A rare augmentation can hit the same row in both readings."""
_ROWS = (
    "the training rows of {} differ from those of {} (in {}), so validation rows may leak into training, and rows may "
    "be missed; start a new run in which every split, shuffle and random preprocessing step has a seed, as in "
    "train_test_split(seed=0)"
)
_LABELS = (
    "the training rows of {} differ from those of {} in {} only. If those are labels or tokens, merging mixes them up; "
    "start a new run that numbers them in a fixed order, as with sorted(set(labels)), and has a seed for every split "
    "and random preprocessing step"
)
_PRIVATE = ". If each learner is meant to have its own data, pass --private-data"


class Difference(NamedTuple):
    message: str
    refused: list[Member]
    """The learners that must leave the run. If there are none, the message is only a warning."""


@dataclass(kw_only=True)
class RowCheck:
    """Compares each learner's sample of rows with that of the run's first learner. The fields are stored."""

    reference: RowSample | None = None
    holders: list[Who] = field(default_factory=list)
    """Learners whose samples match the reference. All but the last were present when the last one reported."""

    def check(self, member: Member, sample: RowSample, members: Membership, *, shares_job: bool) -> Difference | None:
        """Return how a learner's rows differ from the run's, or None if no difference is visible.

        A learner is refused only if the difference is certain to do harm: both datasets hold stored rows, and
        either only their labels differ, or their rows are unrelated although the run divides them by index.
        """
        reference = self.reference = self.reference or sample
        holders = filter(None, map(members.get, self.holders))
        peers = [each for each in holders if each.is_present and each is not member]
        differing, matching = _compare(reference, sample)
        if not differing:
            self.holders = [each.who for each in (*peers, member)]
            return None
        is_relabeled = bool(matching) and all("label" in name for name in differing)
        are_stored = sample.is_stored and reference.is_stored and sample.rows == reference.rows
        is_certain = are_stored and (is_relabeled or (shares_job and not matching))
        other = peers[0].name if peers else self.holders[0][0]
        names = member.name, "its previous process" if other == member.name else other
        is_other_split = not (matching and differing[0].startswith("row"))  # a sample lists any indices first
        message = (_ROWS if is_other_split else _LABELS).format(*names, ", ".join(differing[:3])) + _PRIVATE

        # The first learner of `diloco up` saves to the user's output directory, so it must not lose a race to report.
        has_priority = member.name == FIRST_LEARNER and all(member.joined_at <= each.joined_at for each in peers)
        refused = [member]
        if has_priority or not peers:  # without peers, a refusal would leave the run without learners
            self.reference = sample
            self.holders = [member.who]
            refused = peers
        return Difference(message, refused if is_certain else [])

    def to_record(self) -> RowCheck:
        # The other holders repeat their samples to the next syncer.
        return RowCheck(reference=self.reference, holders=self.holders[:1])


def _compare(one: RowSample, other: RowSample) -> tuple[list[str], list[str]]:
    """Return the names of the columns that differ, and of those that match although they vary from row to row."""
    differing = []
    matching = []
    columns = dict(other.columns)
    for name, values in dict(one.columns).items():
        pairs = [(a, b) for a, b in zip(values, columns.get(name, ()), strict=False) if a is not None and b is not None]
        varies_by_row = len({a for a, _ in pairs}) > 1
        is_row_content = name.startswith("row")  # not a Subset's indices, which can be equal for different rows
        if sum(abs(a - b) > TOLERANCE for a, b in pairs) >= MIN_ROWS:
            differing.append(name)
        elif varies_by_row and is_row_content:
            matching.append(name)
    return differing, matching
