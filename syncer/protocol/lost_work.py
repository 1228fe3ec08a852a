"""Detects learners whose work is mostly discarded, and explains why. No decision depends on it."""

from __future__ import annotations

import math
from collections.abc import Iterator

from ...common.net.messages import Who
from ..rounds.ledger import TokenAccount
from ..rounds.membership import Member
from ..rounds.rounds import Rounds

WARN_BELOW = 0.5
WINDOW_CYCLES, WINDOW_SECONDS = 3, 15.0
"""The merged share is measured over at least this many cycles and seconds."""


class LostWorkMonitor:
    """Tracks each learner's recent merged share."""

    def __init__(self) -> None:
        self.warnings: dict[Who, str] = {}
        """Cause and remedy for each learner that lost most of its work in the last window."""
        self._accounts: dict[Who, TokenAccount] = {}
        self._ends_at, self._ends_at_slot = -math.inf, 1

    def update(self, rounds: Rounds, now: float) -> Iterator[tuple[Who, str]]:
        """Close the window if it is over, and yield the warnings that are new."""
        if rounds.state != "running" or now < self._ends_at or rounds.slot < self._ends_at_slot:
            return
        self._ends_at, self._ends_at_slot = now + WINDOW_SECONDS, rounds.slot + WINDOW_CYCLES * rounds.schedule.P
        before, warned, self._accounts, self.warnings = self._accounts, self.warnings, {}, {}
        for member in rounds.members.awaited():
            account = self._accounts[member.who] = rounds.ledger.account(member.name)
            start = before.get(member.who, account)
            merged, lost = account.merged - start.merged, account.lost - start.lost
            if lost > 0 and merged < WARN_BELOW * (merged + lost):
                warning = f"only {merged / (merged + lost):.0%} of the recent work of {member.name} was merged: "
                self.warnings[member.who] = warning + _cause_and_remedy(rounds, member)
                if member.who not in warned:
                    yield member.who, self.warnings[member.who]


def _cause_and_remedy(rounds: Rounds, member: Member) -> str:
    link, step, H = member.link, rounds.step_seconds, rounds.settings.sync_every
    upload = link.upload_seconds(sum(rounds.sizes)) / step
    # With this H the model fits through the uplink, and a quarter of the work is overwritten.
    enough = math.ceil(max(1.25 * upload, 4 * (link.transit_seconds(max(rounds.sizes)) + member.step_seconds) / step))
    remedy = f"start the run with --sync-every {enough} or more"
    if not rounds.settings.max_lead:
        return "lead times are disabled, so late deltas are rejected; start the run with the default --max-lead"
    if enough <= H:
        return "its deltas are late or invalid; see the syncer's `rejected` events, and check for overload or pauses"
    if upload > H or link.upload_seconds(max(rounds.sizes)) > max(link.rtt_seconds, member.step_seconds):
        return f"its uplink needs {upload:.0f} steps to carry the model once; use a faster link, or {remedy}"
    if link.rtt_seconds > member.step_seconds:
        return f"its round trip takes {link.rtt_seconds / step:.0f} steps; use a closer broker, or {remedy}"
    return f"each of its steps takes {member.step_seconds / step:.1f} global steps; reduce its batch size, or {remedy}"
