"""The end of a run: decides how long the syncer serves the final model before it exits. No I/O.

After the last rounds, the syncer saves the final model and announces its hash. Each learner fetches what it lacks,
verifies the hash, and sends a Goodbye when its script closes the session. The syncer exits once each learner has left
or has been silent for too long, and no observer is fetching the model.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from ...common.config import OUT_OF_TIME, SLOWEST_BYTES_PER_SECOND, SLOWEST_LOCAL_BYTES_PER_SECOND, SyncerConfig
from ...common.log import Silence
from ...common.net.messages import Who
from ...common.printable import first_names
from ..rounds.rounds import Rounds

LINGER_SECONDS = 2.0
"""Once all learners have left a finished run that has observers, the syncer exits after this long without a message.
Observers send no Goodbye, and may still be fetching.
"""
RETURN_LINGER_SECONDS = 10.0
"""A syncer that was restarted on a finished run exits after this long without a message, instead of LINGER_SECONDS,
because its learners start seconds apart.
"""
NOTICE_SECONDS = 5.0
"""This long after the run's end, and then at growing intervals, the syncer logs which learners delay its exit."""
MAX_AWAITED = 1_000
"""A finished run waits for at most this many learners to leave, so that invented names cannot exhaust the memory."""
NOTABLE_SHARE = 0.01
"""The syncer warns if at least this share of the run's tokens missed the last rounds, and so the final model."""


class _Awaited(NamedTuple):
    incarnation: int
    heard_at: float


class EndOfRun:
    """Whether the run has finished or was asked to stop, and which learners have yet to leave.

    A learner's silence is measured on the clock `now`, which pauses during an outage of the hub. All other times are on
    the `real` clock, so that such an outage cannot delay the exit forever.
    """

    def __init__(self, config: SyncerConfig, model_bytes: int) -> None:
        self.model_hash = ""
        """Hash of the final model; '' until the run finishes."""
        self.missing_work = ""
        """A warning about work that is not in the final model; '' if there is none."""
        self.stop_requested_at: float | None = None
        self.dismissed_at: float | None = None
        """When the learners were first asked to leave. The stop follows once they have."""
        self.serves_until_stopped = False
        """Nothing waits for this syncer's exit, so it serves a finished run until it is stopped. Set by the caller."""
        self.has_observers = False
        """Whether an observer has asked this syncer to join. Set by the caller."""
        self.first_peer_seconds = config.drain_seconds
        """How long a syncer that starts on a finished run waits for its first peer, plus the time to load the model."""
        self._config = config
        self._awaited: dict[str, _Awaited] = {}
        """The learners that have not left the finished run, by name."""
        self._notices = Silence(NOTICE_SECONDS)
        self._is_resumed = False
        self._finished_at = 0.0
        self._heard_at: float | None = None
        """When a peer was last heard after the finish."""
        self._downloading_at = 0.0
        """When a peer last lacked the final model."""
        self._last_delta_at = 0.0
        """When the latest chunk of a leaving learner's unmerged work arrived."""
        self._load_seconds = model_bytes // SLOWEST_LOCAL_BYTES_PER_SECOND
        """The time that a restarted learner may need to load its model, before it sends anything."""
        self._transfer_seconds = model_bytes / SLOWEST_BYTES_PER_SECOND
        """Transfers postpone a deadline by at most this, so that a peer cannot keep the syncer alive forever."""

    def finish(self, model_hash: str, heard_at: Mapping[Who, float], real: float, *, is_resumed: bool) -> None:
        """Start serving the final model to the learners in `heard_at`. `is_resumed`: learners may be restarting too."""
        self.model_hash = model_hash
        self._finished_at = real
        self._is_resumed = is_resumed
        self._heard_at = None
        for who, at in heard_at.items():
            self.wait_for(who, at)

    def restart_wait(self, real: float) -> None:
        """Count the wait for the learners from now. Hashing a large model, or starting a script, takes minutes."""
        self._finished_at = real

    def wait_for(self, who: Who, heard_at: float) -> bool:
        """Delay the exit until this learner leaves, replacing any earlier process of its name. True if it was added."""
        name, incarnation = who
        is_full = name not in self._awaited and len(self._awaited) >= MAX_AWAITED
        if is_full or self._awaits(who):
            return False
        self._awaited[name] = _Awaited(incarnation, heard_at)
        return True

    @property
    def awaited(self) -> list[str]:
        """The learners that have not left the finished run."""
        return sorted(self._awaited)

    def due_notice(self, now: float, real: float) -> str:
        """Return a message that names the learners that delay the exit, if one is due; otherwise ''."""
        seconds = real - self._finished_at
        expected = sorted(self._expected(now))
        if self.serves_until_stopped or not expected or not self._notices.report_due(seconds):
            return ""
        return (
            f"the run has finished; the syncer waits up to {self._exit_deadline - real:.0f} s for "
            f"{first_names(expected)} to fetch the final model, log any last values and close the session, "
            f"or until they have been silent for {self._config.drain_seconds:.0f} s. Stopping it now keeps the global "
            "model, but a script may not have saved its own files yet"
        )

    def note_goodbye(self, who: Who) -> None:
        if self._awaits(who):
            del self._awaited[who[0]]

    def note_heard(self, who: Who, now: float) -> None:
        if self._awaits(who):
            self._awaited[who[0]] = _Awaited(who[1], now)

    def _awaits(self, who: Who) -> bool:
        name, incarnation = who
        return name in self._awaited and self._awaited[name].incarnation == incarnation

    def _expected(self, now: float) -> list[str]:
        """Return the learners that have neither left nor been silent for too long."""
        return [name for name, each in self._awaited.items() if now - each.heard_at < self._config.drain_seconds]

    def note_activity(self, real: float, *, is_downloading: bool = False) -> None:
        """Record that a learner or observer has sent a message, which postpones the exit from a finished run."""
        if self._awaits_first_peer:
            self.restart_wait(real)
        self._heard_at = real
        if is_downloading:
            self._downloading_at = real

    def note_last_delta(self, real: float) -> None:
        """Record that a leaving learner is still uploading, which postpones the stop that follows a dismissal."""
        self._last_delta_at = real

    def is_dismissal_overdue(self, real: float) -> bool:
        """Return whether to stop without the dismissed learners that have not left yet."""
        if self.dismissed_at is None:
            return False
        return real >= self._postponed(self.dismissed_at, self._last_delta_at) + self._config.dismiss_seconds

    @property
    def _exit_deadline(self) -> float:
        return self._postponed(self._finished_at, self._downloading_at) + self._config.drain_most_seconds

    def _postponed(self, start: float, transfer_at: float) -> float:
        """Return the time from which a timeout counts: `start`, or that of a later transfer."""
        return min(max(start, transfer_at), start + self._transfer_seconds)

    def may_exit(self, now: float, real: float) -> bool:
        """Return whether the syncer of the finished run should exit now.

        A learner sends heartbeats until it holds the final model, and one whose script logs metrics keeps sending
        until it leaves. For example, with the default settings and a run that finishes at 0 s:

        * All learners have the model and leave at 1 s. The syncer exits at 1 s, or with an observer, by 3 s.
        * One of them downloads until 90 s, and then leaves. The syncer exits at 90 s.
        * One has the model at 1 s, logs an evaluation at 20 s, and leaves. The syncer exits at 20 s.
        * One crashes at 1 s, or has never logged and keeps its session open. The syncer exits at 31 s.
        * One crashed 30 s before the end, and the others leave at 1 s. The syncer exits at 1 s.
        * One has the model at 1 s, and its script keeps logging or hangs. The syncer exits at 601 s.
        """
        if self.stop_requested_at is not None:
            return True
        if self.serves_until_stopped:
            return False
        if self._awaits_first_peer:
            return real - self._finished_at >= self.first_peer_seconds + self._load_seconds
        quiet_since = self._finished_at if self._heard_at is None else self._heard_at
        is_quiet = real - quiet_since >= self._quiet_seconds() and not self._expected(now)
        is_overdue = real >= self._exit_deadline
        return is_quiet or is_overdue

    @property
    def _awaits_first_peer(self) -> bool:
        return self._is_resumed and self._heard_at is None

    def _quiet_seconds(self) -> float:
        if not (self._is_resumed or self.has_observers):
            return 0.0
        linger = RETURN_LINGER_SECONDS if self._is_resumed else LINGER_SECONDS
        return min(linger, self._config.drain_seconds)


def describe_missing_work(rounds: Rounds) -> str:
    """After the last rounds, describe how much work is not in the final model; '' if that is no more than usual.

    The count is a lower bound, since a learner that was cut off has not reported its latest steps.
    """
    silent = rounds.ending.missing(rounds.members, rounds.ending.ended_at)
    P = rounds.clock.schedule.P
    tokens = {}
    for member in (*rounds.members.live(), *silent):
        if rounds.division.is_left_out(member):
            continue  # the model does not need its work, and the run has said why
        missed = [p for p in range(P) if _has_missed_last_round(rounds, member.who, p)]
        tokens[member.name] = rounds.accounts.ledger.unmerged(member.who, missed)
    total = sum(tokens.values())
    reported = rounds.accounts.ledger.total().reported
    parts = []
    if untrained := [p for p, version in enumerate(rounds.accounts.versions) if not version]:
        share = sum(rounds.sizes[p] for p in untrained) / sum(rounds.sizes)
        parts.append(f"{len(untrained)} of {P} fragments ({share:.0%} of the parameters) were never trained")
    elif rounds.ending.unmet and (silent or total):
        parts.append(f"the last round of {len(rounds.ending.unmet)} of {P} fragments did not reach the quorum")
    if total and (parts or total >= NOTABLE_SHARE * reported):
        names = first_names([name for name, count in tokens.items() if count])
        parts.append(f"at least {total:,} tokens of {names} ({total / reported:.1%} of the run's) were not merged")
    if not parts:
        return ""
    cause = f"{first_names([member.name for member in silent])} did not answer in time; " if silent else ""
    is_out_of_time = rounds.ending.ended_early == OUT_OF_TIME
    more = "a higher --max-time" if is_out_of_time else f"--steps above {rounds.settings.steps}"
    remedy = f"to train further, resume the run with {more}"
    return f"the final model lacks work: {', and '.join(parts)}; {cause}{remedy}"


def _has_missed_last_round(rounds: Rounds, who: Who, fragment: int) -> bool:
    """Whether a learner's last work on a fragment is missing because of the way in which the run ended.

    A learner that was late for the round before, and has not stepped since, had nothing to send. That work is counted
    as lost, like that of any other round.
    """
    if fragment in rounds.ending.unmet:
        return True
    return who not in rounds.accounts.contributors[fragment] and who not in rounds.ending.done.get(fragment, ())
