"""The event journal: every input to the round state machine is an event, recorded on the tape with its result.

A replay applies the same events to a new `Rounds` and compares the results.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, ClassVar

from ...common.config import RunSettings
from ...common.errors import Malformed, TapeError
from ...common.net.messages import LearnerHeartbeat
from ...common.run.journal import BROKEN, JournalFile, JournalWriter, Row
from .membership import Member
from .rounds import Rounds
from .types import COVERED, Action, Called, ClosedRound, Contribution, Drained, Lost, Unmet

REPORTED = (
    "epoch",
    "local_steps",
    "tokens",
    "step_seconds",
    "last_step_age_seconds",
    "inner_seconds",
    "session_seconds",
    "since_first_step_seconds",
    "bytes_up",
    "bytes_down",
    "gaps",
    "echo",
    "leaving",
    "t",
    "remaining",
)
"""Fields of a LearnerHeartbeat that the rounds read."""


@dataclass(frozen=True)
class RoundEvent:
    """One input to the rounds. Every direct subclass is registered in `EVENTS` under its `what`."""

    what: ClassVar[str]

    def apply(self, rounds: Rounds) -> Any:
        """Apply the event to `rounds` and return the result."""

    def row(self) -> Row:
        """Return the event's fields for the journal."""
        return {f.name: getattr(self, f.name) for f in fields(self)}

    @classmethod
    def from_row(cls, row: Row) -> RoundEvent:
        return cls(**{f.name: row[f.name] for f in fields(cls)})

    def decided(self, result: Any) -> Row:
        """Return the part of `apply`'s result that a replay compares."""
        del result
        return {}


@dataclass(frozen=True)
class Begin(RoundEvent):
    """The initial state of the rounds."""

    what = "begin"
    versions: Sequence[int]
    resumed: Row | None
    """`Rounds.to_json` of a resumed run."""
    at: float = 0.0

    def apply(self, rounds: Rounds) -> None:
        rounds.versions = list(self.versions)
        if self.resumed is not None:
            rounds.load_json(self.resumed, self.at)


@dataclass(frozen=True)
class Join(RoundEvent):
    what = "join"
    at: float
    learner: str
    incarnation: int
    site: str = ""
    dataset_size: int = 0

    def apply(self, rounds: Rounds) -> Member:
        member = rounds.join(self.learner, self.incarnation, self.at)
        member.site, member.dataset_size = self.site, self.dataset_size
        return member


@dataclass(frozen=True)
class Report(RoundEvent):
    what = "alive"
    at: float
    heartbeat: LearnerHeartbeat

    def apply(self, rounds: Rounds) -> Member | None:
        return rounds.heartbeat(self.heartbeat, self.at)

    def row(self) -> Row:
        reported = {name: getattr(self.heartbeat, name) for name in REPORTED}
        return {"at": self.at, "learner": self.heartbeat.name, "incarnation": self.heartbeat.incarnation, **reported}

    @classmethod
    def from_row(cls, row: Row) -> Report:
        reported = {name: row[name] for name in REPORTED}
        return cls(
            row["at"], LearnerHeartbeat(run="run", name=row["learner"], incarnation=row["incarnation"], **reported)
        )


@dataclass(frozen=True)
class Leave(RoundEvent):
    what = "leave"
    learner: str
    incarnation: int
    local_steps: int
    tokens: int

    def apply(self, rounds: Rounds) -> None:
        rounds.left((self.learner, self.incarnation), self.local_steps, self.tokens)


@dataclass(frozen=True)
class Forget(RoundEvent):
    """Remove members that exited long ago."""

    what = "forget"

    def apply(self, rounds: Rounds) -> list[Member]:
        return rounds.forget_oldest()

    def decided(self, result: Sequence[Member]) -> Row:
        return {"learners": [member.name for member in result]}


@dataclass(frozen=True)
class Upload(RoundEvent):
    """The first `share` of a delta has arrived, in time or not."""

    what = "upload"
    at: float
    learner: str
    incarnation: int
    slot: int
    share: float
    size: int
    """Bytes so far."""
    waited_seconds: float

    def apply(self, rounds: Rounds) -> None:
        if (member := rounds.members.get((self.learner, self.incarnation))) is not None:
            member.link.record_upload(self.slot, self.share, self.size, self.waited_seconds, self.at)


@dataclass(frozen=True)
class Answer(RoundEvent):
    what = "answer"
    contribution: Contribution

    def apply(self, rounds: Rounds) -> str:
        return rounds.answer(self.contribution)

    def decided(self, result: str) -> Row:
        return {"refused": result}

    def row(self) -> Row:
        name, incarnation = self.contribution.who
        return {"learner": name, "incarnation": incarnation} | {f: getattr(self.contribution, f) for f in COVERED}

    @classmethod
    def from_row(cls, row: Row) -> Answer:
        return cls(Contribution(who=(row["learner"], row["incarnation"]), **{name: row[name] for name in COVERED}))


@dataclass(frozen=True)
class Tick(RoundEvent):
    what = "tick"
    at: float

    def apply(self, rounds: Rounds) -> list[Action]:
        return rounds.tick(self.at)

    def decided(self, result: Sequence[Action]) -> Row:
        return {"actions": [_row_of(action) for action in result]}


@dataclass(frozen=True)
class Commit(RoundEvent):
    """The merge of this slot's call is durable."""

    what = "merged"
    slot: int
    seconds: float
    digest: str
    """Identifies the new version, see `version_digest`."""
    log_seconds: float = 0.0

    def apply(self, rounds: Rounds) -> None:
        rounds.merged(self.slot, self.seconds, self.log_seconds)


@dataclass(frozen=True)
class Failed(RoundEvent):
    """The merge of this slot's call produced non-finite values."""

    what = "failed"
    at: float
    slot: int

    def apply(self, rounds: Rounds) -> Called:
        return rounds.failed(self.slot, self.at)


@dataclass(frozen=True)
class SetLength(RoundEvent):
    """The first learner has declared a length, so the run counts steps."""

    what = "length"
    steps: int
    starters: int
    passes_per_step: float
    limits_pace: bool = False

    def apply(self, rounds: Rounds) -> None:
        rounds.set_length(self.steps, self.starters, self.passes_per_step, limits_pace=self.limits_pace)


@dataclass(frozen=True)
class SetInterval(RoundEvent):
    """The syncer has chosen a new H."""

    what = "interval"
    sync_every: int
    message: str

    def apply(self, rounds: Rounds) -> None:
        rounds.set_interval(self.sync_every, self.message)


@dataclass(frozen=True)
class EndEarly(RoundEvent):
    what = "stop"
    at: float
    reason: str

    def apply(self, rounds: Rounds) -> None:
        rounds.end(self.at, self.reason)


@dataclass(frozen=True)
class Pause(RoundEvent):
    """The syncer is stopping: no more slots are opened, and the last deltas that it holds are merged."""

    what = "pause"
    is_overdue: bool = False

    def apply(self, rounds: Rounds) -> None:
        rounds.paused, rounds.is_overdue = True, self.is_overdue


@dataclass(frozen=True)
class Reconnect(RoundEvent):
    """The broker is back after an outage."""

    what = "reconnect"

    def apply(self, rounds: Rounds) -> None:
        rounds.reconnected()


@dataclass(frozen=True)
class End(RoundEvent):
    """The run is over."""

    what = "end"
    model_hash: str

    def apply(self, rounds: Rounds) -> None:
        rounds.state = "drained"  # a syncer that restarts on a finished run must not open its last rounds again


@dataclass(frozen=True)
class CloseLedger(RoundEvent):
    """Nothing more will be merged, so all pending tokens are lost."""

    what = "close"

    def apply(self, rounds: Rounds) -> None:
        rounds.ledger.close_all()


EVENTS: dict[str, type[RoundEvent]] = {event.what: event for event in RoundEvent.__subclasses__()}


def _row_of(action: Action) -> list[Any]:
    """Serialize an action for the journal as a list of its kind and subject."""
    match action:
        case Called(call):
            return [
                "call",
                call.slot,
                call.fragment,
                call.version,
                call.attempt,
                call.t,
                sorted(name for name, _ in call.deferred),
            ]
        case ClosedRound(call, answers, unreported):
            return ["merge", call.slot, [list(a.who) for a in answers], [list(a.who) for a in unreported]]
        case Unmet(call):
            return ["unmet", call.slot]
        case Lost(member):
            return ["lost", *member.who]
        case Drained():
            return ["drained"]


def open_tape(
    folder: Path | None, settings: RunSettings, parameters: Sequence[int], *, epoch: int, **head: Any
) -> JournalWriter | None:
    """Open the syncer's file in the tape `folder`, or return None without a folder. Raises TapeError."""
    if folder is None:
        return None
    return JournalWriter(
        folder,
        f"syncer-{epoch}",
        of="syncer",
        run=settings.run,
        epoch=epoch,
        settings=settings.to_map(),
        parameters=list(parameters),
        **{"task": None, "data_hash": "", "plan_digest": "", **head},
    )


class ReplayedRounds:
    """Applies the events of a journal to new Rounds, one by one, and compares the decisions."""

    def __init__(self, file: JournalFile) -> None:
        self.file = file
        try:
            self.settings = RunSettings.from_map(file["settings"])
            self.rounds = Rounds(self.settings, file["parameters"], int(file["epoch"]))
        except (Malformed, *BROKEN) as wrong:
            raise TapeError(f"{file.path} is not a tape of this version: {wrong}") from wrong

    def take(self, number: int, row: Row, change: Callable[[RoundEvent], RoundEvent] = lambda event: event) -> Any:
        """Replay one event and return its result.

        Args:
            number: Line number, for error messages.
            row: The recorded event.
            change: Transforms the event first, for example to attach the decoded delta to an answer.

        Raises:
            TapeError: The event is invalid, or the decisions differ from the tape.
        """
        try:
            event = change(EVENTS[row["what"]].from_row(row))
            result = event.apply(self.rounds)
            ours = event.decided(result)
            taped = {name: row[name] for name in ours}
        except BROKEN as wrong:
            raise self.file.error(number, f"the event cannot be replayed ({wrong})") from wrong
        if taped != ours:
            raise self.file.error(number, f"decisions of {row['what']} differ: {taped!r} on the tape, {ours!r} here")
        return result
