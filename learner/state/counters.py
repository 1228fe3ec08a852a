"""A learner's counters: inner steps, tokens, adopted versions, and which requests it may answer. No I/O."""

from __future__ import annotations

import operator
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ...common.config import MAX_LAG
from ...common.errors import SettingError
from ...common.net.messages import LAST_DELTA, DeltaRequest, Who
from ...common.schema import MAX_COUNT


class Counts(NamedTuple):
    """A snapshot of the inner steps and tokens since the join."""

    steps: int = 0
    tokens: int = 0


@dataclass
class FragmentCounters:
    """Tracks for one fragment which version the model has, and which of the learner's steps its next delta covers."""

    version: int = 0
    """The published version that was last applied to the model. The next delta is measured from it."""
    since: Counts = field(default_factory=Counts)
    """The learner's step and token counts at the start of the work that the next delta covers."""
    captured_steps: int = 0
    """The learner's step count when the fragment was last copied for upload, or received a new version."""
    answered: tuple[int, int, int] = (-1, -1, -1)
    """Identifies the last answered delta request, so that none is answered twice: (term, round_id, attempt)."""


class Counters:
    """Step and token counters since the join, in total and for each fragment. Not thread-safe."""

    def __init__(self, who: Who, fragments: int) -> None:
        self.who = who
        self.now = Counts()
        self.fragments = [FragmentCounters() for _ in range(fragments)]
        self.versions = (0,) * fragments
        """For each fragment, the published version that was last applied to the model."""

    def count(self, tokens: int) -> None:
        """Count one inner step on `tokens` tokens."""
        self.now = Counts(self.now.steps + 1, self.now.tokens + tokens)

    def adopted(self, fragment: int, version: int, since: Counts | None = None) -> None:
        """Record that a fragment's new version was applied to the model.

        The next delta covers the training from the counts `since` on, or from now on if None (no local work was kept).
        """
        state = self.fragments[fragment]
        state.version = version
        state.since = self.now if since is None else since
        state.captured_steps = self.now.steps
        self.versions = tuple(each.version for each in self.fragments)

    def has_outrun(self, fragment: int, version: int, own: Counts | None) -> bool:
        """Return whether adopting `version` would discard more of this learner's steps than were merged into it.

        `own` is the capture that was merged. If it covered steps 100 to 124, and an outage delayed the result until
        step 200, then 76 steps would be lost for the sake of 24.
        """
        state = self.fragments[fragment]
        if own is None or version != state.version + 1:
            return False
        merged_steps = own.steps - state.since.steps
        later_steps = self.now.steps - own.steps
        return 0 < merged_steps < later_steps

    def reset(self) -> None:
        """Allow the syncer's open requests to be answered again, because the unmerged deltas were dropped."""
        for state in self.fragments:
            state.answered = FragmentCounters.answered

    def may_answer(self, request: DeltaRequest, *, is_idle: bool = False) -> bool:
        """Return whether to send a delta for `request` now.

        The request must be new, and the fragment recent enough and trained since its last merge. Unless `is_idle`, the
        learner must also have stepped since it last uploaded or received the fragment.
        """
        if request.fragment >= len(self.fragments):
            return False
        state = self.fragments[request.fragment]
        if (request.term, request.round_id, request.attempt) <= state.answered:
            return False
        lag = request.version - state.version
        if not 0 <= lag <= MAX_LAG:
            return False
        if lag and self.who in request.contributors:
            return False  # it has not adopted the merge of its last delta, so that work would be counted twice
        has_stepped = self.now.steps > state.captured_steps
        has_weight = self.now.tokens > state.since.tokens  # deltas are weighted by their tokens
        return has_weight and (has_stepped or is_idle)

    def unmerged(self) -> tuple[int, ...]:
        """Return the fragments that have been trained since their last merge."""
        return tuple(p for p, state in enumerate(self.fragments) if self.now.tokens > state.since.tokens)

    def last_requests(self, run: str) -> list[DeltaRequest]:
        """Create the delta requests that a leaving learner answers unasked: one per unmerged fragment, most work first.

        The network thread fills in the syncer's term, which may change during the upload.
        """
        return [
            DeltaRequest(run=run, term=0, round_id=p, t=0, fragment=p, version=self.versions[p], attempt=LAST_DELTA)
            for p in sorted(self.unmerged(), key=lambda p: self.fragments[p].captured_steps)
        ]

    def captured(self, request: DeltaRequest) -> tuple[Counts, Counts]:
        """Mark `request` as answered. Return the step and token counts at the start and end of its delta."""
        state = self.fragments[request.fragment]
        state.answered = (request.term, request.round_id, request.attempt)
        state.captured_steps = self.now.steps
        return state.since, self.now


def token_count(tokens: Any, before: int) -> int:
    """Validate the token count of a step that follows `before` earlier tokens. Raises SettingError."""
    try:
        count = operator.index(tokens)
    except TypeError:
        raise SettingError(f"tokens must be an integer, not {tokens!r}") from None
    if not 0 <= count <= MAX_COUNT - before:
        raise SettingError(f"tokens must be a non-negative integer, below 2^53 in total, not {count}")
    return count
