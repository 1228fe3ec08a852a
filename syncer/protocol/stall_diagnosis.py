"""Explain to users why a run is making no progress. No I/O, and no decision depends on it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from ...common.config import HEARTBEAT_SECONDS
from ...common.errors import LOST_STORAGE_ADVICE
from ...common.log import Repeats
from ...common.printable import NAMES, first_names
from ..rounds.clock import about_to_begin
from ..rounds.grace import OUTAGE_SECONDS
from ..rounds.length import RETURN_SECONDS
from ..rounds.membership import Member
from ..rounds.rounds import Rounds
from ..rounds.types import OpenCall
from ..status.rejections import Rejections
from .actions import Event
from .admission import SeedAssembly

SURE_SECONDS = 5.0
"""How long a cause that blocks every round must last before it is reported. Learners never join simultaneously."""
ECHO_SECONDS = 3 * HEARTBEAT_SECONDS
"""Timeout for the syncer's own heartbeats to return through the broker."""
STALL_SECONDS = 30.0
"""Reporting delay if live learners take no steps: they may be inside session.global_weights(), or saving."""
SEED_SECONDS = 30.0
"""Reporting delay if no part of version 0 arrives, which can take a while over a slow link."""
PATIENCE_SECONDS, PATIENCE_ROUNDS = 10.0, 4
"""Reporting delay for missing deltas: this many seconds or this many typical rounds, whichever is longer."""
REPEAT_SECONDS, LONGEST_REPEAT_SECONDS = 30.0, 600.0
"""Initial and maximum interval between reports of a blocked run. The interval doubles each time."""


@dataclass(frozen=True)
class StallReason:
    """What the run is waiting for. The run is blocked if this lasts `patience_seconds` without a merge."""

    kind: Literal["broker", "storage", "seed", "quorum", "answers"]
    text: str
    patience_seconds: float


def broker_stall(broker: str, problem: str, silent_seconds: float) -> StallReason | None:
    """Return why messages do not get through the broker, or None. `silent_seconds` is the age of the last echo."""
    if not problem and silent_seconds > ECHO_SECONDS:
        problem = (
            f"nothing returns from the broker at {broker}, not even this syncer's own heartbeats: the connection "
            "is down, or the broker is hung; the run continues once it responds"
        )
    return StallReason("broker", problem, SURE_SECONDS) if problem else None


def storage_stall(problem: str, writing_seconds: float, outage_seconds: float) -> StallReason | None:
    """Why no update can be published, if a log write has been in flight for too long."""
    if writing_seconds < (OUTAGE_SECONDS if problem else outage_seconds):
        return None
    return StallReason("storage", describe_storage_outage(problem or f"no answer for {writing_seconds:.0f} s"), 0.0)


def describe_storage_outage(problem: str) -> str:
    return (
        f"the log cannot be written ({problem}); learners continue training, and merging resumes once the storage is "
        f"reachable and has space. If it is lost, {LOST_STORAGE_ADVICE}"
    )


def seed_stall(seeding: SeedAssembly | None, now: float) -> StallReason | None:
    """Why a run without a model does not start, if the learner chosen to send it is silent."""
    if seeding is None or now - seeding.progress_at < SEED_SECONDS:
        return None
    message = (
        f"{seeding.who[0]} was chosen to send version 0 and has sent nothing for {now - seeding.progress_at:.0f} s "
        f"({len(seeding.missing)} of {len(seeding.parts)} parts are missing)"
    )
    return StallReason("seed", message, patience_seconds=0.0)


def stall_reason(rounds: Rounds, rejections: Rejections, now: float) -> StallReason | None:
    """What a seeded run is waiting for, other than time; None if nothing is wrong."""
    if rounds.ending.is_stopping or rounds.ending.state == "drained":
        return None
    if rounds.outage.returning:
        return StallReason(
            "quorum", f"waiting for {first_names(sorted(rounds.outage.returning))} to reconnect", SURE_SECONDS
        )
    able, quorum = rounds.may_answer(), rounds.settings.quorum
    if able < quorum:
        live = rounds.members.live()
        if able + sum(about_to_begin(member, now) for member in live) >= quorum:
            return None
        stalled = sum(member.state == "stalled" for member in live)
        patience = STALL_SECONDS if able + stalled >= quorum else SURE_SECONDS
        return StallReason("quorum", _below_quorum(rounds, rejections, now), patience)
    if rounds.is_running and all(member.is_idle for member in rounds.members.live()):
        text = f"all learners are out of data; the run finishes unless another one returns within {RETURN_SECONDS:g} s"
        return StallReason("answers", text, SURE_SECONDS)
    calls = sorted(rounds.open.calls.values(), key=lambda call: call.slot)
    if not calls or any(call.closes_at is not None for call in calls):
        return None
    usual = rounds.clock.schedule.steps_between * rounds.members.typical_step_seconds() + rounds.open.attempt_seconds()
    patience = max(PATIENCE_SECONDS, PATIENCE_ROUNDS * usual)
    return StallReason("answers", _unanswered(rounds, rejections, calls[0]), patience)


def _below_quorum(rounds: Rounds, rejections: Rejections, now: float) -> str:
    able = {member.name for member in rounds.members.awaited()}
    count = f"{len(able)} of the {rounds.settings.quorum} learners that --quorum requires can answer"
    others = [m for _, m in sorted(rounds.members.by_name.items()) if m.state != "left" and m.name not in able]
    return _listed(
        f"{count} ({first_names(sorted(able))})" if able else count, (_absence(m, rejections, now) for m in others)
    )


def _absence(member: Member, rejections: Rejections, now: float) -> str:
    """Why no round waits for this learner."""
    last_step = member.heartbeat.last_step_age_seconds if member.heartbeat else 0.0
    if member.state == "lost":
        message = f"{member.name} has been silent for {now - member.heard_at:.0f} s"
    elif member.leaving:
        message = f"{member.name} is leaving"
    elif member.state == "stalled":
        message = f"{member.name} has taken no step for {last_step + now - member.heard_at:.0f} s"
    else:
        message = f"{member.name} has not completed two steps since it joined {now - member.joined_at:.0f} s ago"
    rejected = rejections.of(member.who, "learner_heartbeat")
    return f"{message}, and its reports are rejected, {rejected.message}" if rejected else message


def _unanswered(rounds: Rounds, rejections: Rejections, call: OpenCall) -> str:
    """The state of the answers to this call."""
    counted = {who for who, answer in call.answers.items() if rounds.open.is_credible(answer)}
    count = (
        f"fragment {call.fragment} has {len(counted)} of the {rounds.settings.quorum} answers that --quorum requires, "
        f"at attempt {call.attempt}"
    )
    failed = [f"{call.failures} of its merges produced non-finite values"] if call.failures else []
    alike: dict[str, list[str]] = {}
    for member in rounds.members.awaited():
        if member.who not in counted:
            alike.setdefault(_wrong(member, rejections, call), []).append(member.name)
    silent = alike.pop("", [])
    wrong = [f"those of {first_names(names)} {message}" for message, names in alike.items()]
    return _listed(count, [*failed, *wrong, *([f"none of {first_names(silent)}"] if silent else [])])


def _wrong(member: Member, rejections: Rejections, call: OpenCall) -> str:
    """Why the answers of this learner do not count, or would not; '' if it simply has not answered."""
    if member.heartbeat is not None and member.heartbeat.local_steps and not member.tokens:
        return "do not count, because 0 tokens are reported: session.step(tokens=...) must count what is trained on"
    if member.who in call.answers:
        return "cover more tokens than were reported"
    rejected = rejections.of(member.who, "delta")
    return f"are rejected, {rejected.message}" if rejected else ""


def _listed(first: str, more: Iterable[str]) -> str:
    messages = list(more)
    left = len(messages) - NAMES
    return "; ".join([first, *messages[:NAMES], *([f"and {left} more"] if left > 0 else [])])


class StallMonitor:
    """Tracks whether the run makes progress, and when to report that. Updated once per heartbeat."""

    def __init__(self) -> None:
        self.text = ""
        """Why the run makes no progress; '' while it does."""
        self.seconds = 0.0
        """How long that reason has lasted without a merge."""
        self._reason: StallReason | None = None
        self._progress: object = None
        self._updated_at: float | None = None
        self._reports: Repeats | None = None
        """Report schedule, in terms of `seconds`; None while the run is not blocked."""

    @property
    def storage_problem(self) -> str:
        """`text`, if the storage is the cause; otherwise ''."""
        return self.text if self._reason is not None and self._reason.kind == "storage" else ""

    def update(self, reason: StallReason | None, progress: object, real: float) -> Event | None:
        """Record what the run is waiting for.

        Args:
            reason: The current stall reason, if any.
            progress: Any value that changes when the run makes progress.
            real: Time in seconds. A suspension of this process counts as at most two heartbeat intervals.

        Returns:
            A `blocked` event (repeated with backoff), an `unblocked` event, or None.
        """
        passed = 0.0 if self._updated_at is None else min(real - self._updated_at, 2 * HEARTBEAT_SECONDS)
        moved, known = progress != self._progress, self._reason
        self._updated_at, self._progress, self._reason = real, progress, reason
        blocked, seconds = self._reports is not None, self.seconds + passed
        if moved:
            self.text, self.seconds, self._reports = "", 0.0, None
            return Event("unblocked", {"seconds": round(seconds)}, is_warning=False) if blocked else None
        if not blocked and (reason is None or known is None or reason.kind != known.kind):
            self.seconds = 0.0
            return None
        self.seconds = seconds
        if reason is None or (not blocked and seconds < reason.patience_seconds):
            self.text = ""  # if the run was blocked, it is about to continue
            return None
        self.text = reason.text
        self._reports = self._reports or Repeats(REPEAT_SECONDS, LONGEST_REPEAT_SECONDS)
        if not self._reports.due(seconds):
            return None
        return Event("blocked", {"message": reason.text, "seconds": round(seconds)}, is_warning=True)
