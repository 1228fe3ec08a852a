"""Decides when the syncer forgets a learner that has left or is lost. No I/O.

Every log entry and every status lists all members, so a former one costs almost as much as a live one. A forgotten
learner's counters stay in the run's totals, but not under its name.

A process that has left never returns, so it is forgotten soon. A lost one may only be cut off or suspended. If it
returned after being forgotten, it would drop its unmerged work, and report its earlier tokens a second time. So time
alone never expires it: later losses must take its place.

Example: a partition cuts off 100 learners at 12:00. All stay members, however long it lasts, until eight learners that
were still heard after 12:10 are lost as well.
"""

from __future__ import annotations

from operator import attrgetter

from .membership import Member, Membership

KEPT = 8
"""This many of the learners that left last, and as many of those that were lost last, are kept at any age."""
LEFT_SECONDS = 60.0
"""How long a learner that has left is kept, so that a restart continues the counters of its name."""
COMEBACK_SECONDS = 600.0
"""How long learners may take to return after an outage or a pause. It equals the default --orphan-timeout."""
MAX_FORMER = 256
"""Limit of former members at any age, against a flood of names. It rises to the most that were live at once."""


def expired(members: Membership, now: float, *, is_training: bool) -> list[Member]:
    """Return the former members to forget.

    Args:
        members: The run's members.
        now: The time in seconds.
        is_training: Whether the run is training. When it ends or stops, all learners leave, and its summary needs them.
    """
    newest_first = sorted(members.by_name.values(), key=attrgetter("heard_at"))[::-1]
    left = [member for member in newest_first if member.state == "left"]
    lost = [member for member in newest_first if member.state == "lost"]

    old = [member for member in lost[KEPT:] if lost[KEPT - 1].heard_at - member.heard_at > COMEBACK_SECONDS]
    if is_training:
        old += [member for member in left[KEPT:] if now - member.heard_at > _restart_seconds(member)]

    old_names = {member.name for member in old}
    remaining = [member for member in (*lost, *left) if member.name not in old_names]
    limit = max(MAX_FORMER, members.most_live)
    return old + remaining[limit:]


def _restart_seconds(member: Member) -> float:
    # When a paused run is resumed, its learners start from cold, and may be minutes apart.
    return COMEBACK_SECONDS if member.is_restored else LEFT_SECONDS
