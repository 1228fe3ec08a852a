"""Tapes of the rounds: each call of a `@recorded` method becomes one row, with its arguments and its decisions.

A replay makes the same calls on new `Rounds`, and compares the decisions.
lab/simulator/tape_reader.py decodes the arguments, so a new type of argument needs a case there too.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import wraps
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

import msgspec

from ...common.config import RunSettings
from ...common.net.messages import LearnerHeartbeat
from ...common.run.tape import TapeWriter
from ...common.schema import Record
from .membership import Member
from .types import COVERED, Abandoned, ClosedRound, Contribution, Decision, Drained, Lost, Requested

RECORDED: set[str] = set()
"""The names of the methods of `Rounds` whose calls are written to the tape, for later replay."""
HEARTBEAT_FIELDS = (
    "name",
    "incarnation",
    "term",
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
    "awaits_rows",
    "data",
    "batch_share",
    "mean_batch_share",
    "finding",
)
"""The fields of a LearnerHeartbeat that the rounds read."""


class Recorder:
    """Writes the inputs and decisions of `Rounds` to a tape, for later replay."""

    def __init__(self, file: TapeWriter) -> None:
        self.file = file
        self._may_have_changed = False
        self._timed_state: object = None

    def record(self, method: str, arguments: dict[str, Any], result: Any, timed_state: object) -> None:
        """Write one method call to the tape. Polls that have no effect are left out, since they would fill the disk."""
        if timed_state == self._timed_state and not self._has_effect(method, result):
            return
        self._may_have_changed = method != "tick" or bool(result)
        self._timed_state = timed_state
        self.file.write(method, **{name: to_row(value) for name, value in arguments.items()}, result=to_row(result))

    def _has_effect(self, method: str, result: Any) -> bool:
        if method == "forget_oldest":
            return bool(result)
        if method == "tick":
            # The first tick after an input or a decision may start a timer without returning a decision.
            return bool(result) or self._may_have_changed
        return True


class _HasRecorder(Protocol):
    recorder: Recorder | None

    @property
    def timed_state(self) -> object: ...


Owner = TypeVar("Owner", bound=_HasRecorder)
Arguments = ParamSpec("Arguments")
Result = TypeVar("Result")


def recorded(
    method: Callable[Concatenate[Owner, Arguments], Result],
) -> Callable[Concatenate[Owner, Arguments], Result]:
    """Decorate a method so that its calls are written to the tape. It must not call another recorded method."""
    _, *names = inspect.signature(method).parameters
    RECORDED.add(method.__name__)

    @wraps(method)
    def recording(owner: Owner, /, *args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        result = method(owner, *args, **kwargs)
        if owner.recorder is not None:
            arguments = dict(zip(names, args, strict=False)) | kwargs
            owner.recorder.record(method.__name__, arguments, result, owner.timed_state)
        return result

    return recording


def to_row(value: Any) -> Any:
    """Convert an argument or a result to JSON."""
    match value:
        case LearnerHeartbeat():
            return {name: to_row(getattr(value, name)) for name in HEARTBEAT_FIELDS}
        case Contribution():
            return {name: getattr(value, name) for name in ("who", *COVERED)}
        case Member():
            return list(value.who)
        case Requested() | ClosedRound() | Abandoned() | Lost() | Drained():
            return _decision_row(value)
        case Record():
            return msgspec.to_builtins(value)
        case list():
            return [to_row(each) for each in value]
    return value


def _decision_row(decision: Decision) -> list[Any]:
    match decision:
        case Requested(round_):
            deferred = sorted(name for name, _ in round_.deferred)
            return ["call", round_.round_id, round_.fragment, round_.version, round_.attempt, round_.t, deferred]
        case ClosedRound(round_, answers, unreported):
            return ["merge", round_.round_id, [list(a.who) for a in answers], [list(a.who) for a in unreported]]
        case Abandoned(round_, is_unmet):
            return ["abandoned", round_.round_id, is_unmet]
        case Lost(member):
            return ["lost", *member.who]
        case Drained():
            return ["drained"]


def open_tape(
    folder: Path | None, settings: RunSettings, parameters: Sequence[int], *, term: int, **head: Any
) -> TapeWriter | None:
    """Open the syncer's file in the tape `folder`, or return None without a folder. Raises SettingError."""
    if folder is None:
        return None
    return TapeWriter(
        folder,
        f"syncer-{term}",
        of="syncer",
        run=settings.run,
        term=term,
        settings=settings.to_map(),
        parameters=list(parameters),
        **{"task": None, "data_hash": "", "plan_digest": "", **head},
    )
