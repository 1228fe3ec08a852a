"""Replay a tape: rerun its decisions with the production round state machine, and its training bit for bit.

The syncer's tape records the order of answers and the decisions. Each learner's tape records at which steps it adopted
each version and was captured for each request. No clock is therefore needed: each learner trains until the capture that
a merge requires (arXiv 2604.21428, appendix E.1).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import Malformed, MergeFailed, SettingError
from decoupled_diloco.common.net.messages import MAX_OPEN_REQUESTS, Delta, DeltaRequest, Who
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.fragments import Plan
from decoupled_diloco.learner.protocol.outbox import encode_answer
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Arrival, Boundary, Joined, Mailbox, PublicFragment
from decoupled_diloco.learner.state.timing import Progress
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.recipes.task import Task
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.protocol.weighting import Weighting
from decoupled_diloco.syncer.rounds.recording import RECORDED, to_row
from decoupled_diloco.syncer.rounds.rounds import Rounds
from decoupled_diloco.syncer.rounds.types import ClosedRound, Contribution, Requested

from .learners import DetachedLink, TaskTrainee
from .tape_reader import BROKEN, Row, RunTape, TapeError, TapeFile, arguments_of
from .virtual_run import version_zero

MAX_THREADS = 1024
AnswerKey = tuple[str, int, int, int]
"""(name, incarnation, round_id, attempt)"""


class ReplayedRounds:
    """Repeats the calls on a tape on new `Rounds`, one by one, and compares the decisions."""

    def __init__(self, file: TapeFile) -> None:
        self.file = file
        try:
            self.settings = RunSettings.from_map(file["settings"])
            self.rounds = Rounds(self.settings, file["parameters"], int(file["term"]))
        except (Malformed, *BROKEN) as error:
            raise TapeError(f"{file.path} is not a tape of this version: {error}") from error

    def take(self, number: int, row: Row, **replaced: Any) -> Any:
        """Replay one row and return the call's result.

        Args:
            number: Line number, for error messages.
            row: The recorded call.
            replaced: Arguments to use instead of the recorded ones, such as a delta with its values.

        Raises:
            TapeError: The row is invalid, or the decisions differ from the tape.
        """
        method = row["what"]
        if method in ("version", "final_model"):  # digests, which only a replay of the training can check
            return None
        if method not in RECORDED:
            raise self.file.error(number, f"{method!r} is not an input of the rounds")
        try:
            result, taped = getattr(self.rounds, method)(**arguments_of(row) | replaced), row["result"]
        except BROKEN as error:
            raise self.file.error(number, f"the event cannot be replayed ({error})") from error
        if taped != (ours := to_row(result)):
            raise self.file.error(number, f"decisions of {method} differ: {taped!r} on the tape, {ours!r} here")
        return result


@dataclass(frozen=True)
class ReplayResult:
    """Statistics of a replay that matched its tape. A mismatch raises instead."""

    decisions: int
    merges: int
    local_steps: int
    model_hash: str
    """Empty if nothing was trained to the end."""
    complete: bool
    """Whether the tape includes the run's end."""


def replay(tape: RunTape, data: Path | None, on_progress: Callable[[int], None] = lambda _: None) -> ReplayResult:
    """Replay every decision and all training. Raises TapeError, with the line number, at the first difference."""
    try:
        return _Replay(tape, data, on_progress).run()
    except BROKEN as error:
        raise TapeError(f"{tape.syncer.path}: the tape cannot be replayed ({error!r})") from error


def replay_decisions(tape: RunTape) -> ReplayResult:
    """Replay only the decisions. Raises TapeError, with the line number, at the first difference."""
    rounds, decisions, merges = ReplayedRounds(tape.syncer), 0, 0
    for number, row in enumerate(tape.syncer.rows, 2):
        actions = rounds.take(number, row)
        decisions += len(actions) if row["what"] == "tick" else 0
        merges += row["what"] == "merged"
    return ReplayResult(decisions, merges, 0, "", _complete(tape))


class _Replay:
    """Replay of the global model, merge by merge."""

    def __init__(self, tape: RunTape, data: Path | None, on_progress: Callable[[int], None]) -> None:
        self._tape, self._on_progress = tape, on_progress
        self._replayed = ReplayedRounds(tape.syncer)
        if self._replayed.settings.epochs:
            raise SettingError(f"{tape.syncer.path} does not record the rows of a run in epochs; use --decisions")
        settings, task = self._replayed.settings, make_task(_task(tape.syncer), data)
        if tape.syncer["data_hash"] not in ("", task.data.sha256):
            raise SettingError(
                f"{tape.syncer.path} was recorded with a different corpus than {task.data.source}; pass the "
                "original --data"
            )
        model = version_zero(settings, task)
        plan = model.plan
        if tape.syncer["plan_digest"] != plan.digest:
            raise TapeError(
                f"{tape.syncer.path} was recorded with a different model than this version builds; a different "
                "version wrote it, or it was modified"
            )
        term, wanted = int(tape.syncer["term"]), _merged_answers(tape.syncer)
        self._store = FragmentStore(model, term)
        self._context = _ReplayContext(settings, task, plan, model.static, term, wanted, _count_uses(tape))
        for p, vector in enumerate(model.public):
            self._context.add_version(p, PublicFragment(0, vector, digest(vector)))
        self._learners: dict[Who, _ReplayedLearner] = {}
        self._weightings: dict[int, Weighting] = {}
        """Of each merge in flight, by round."""

    def run(self) -> ReplayResult:
        rows, decisions, merges, model_hash = self._tape.syncer.rows, 0, 0, ""
        for number, row in enumerate(rows, 2):
            if row["what"] == "resume":
                raise SettingError(
                    f"{self._tape.syncer.path} begins mid-run, so it cannot be retrained; use --decisions"
                )
            if row["what"] == "version":
                self._replay_merge(number, row)
                merges += 1
                self._on_progress(merges)
            if row["what"] == "failed":
                self._replay_failure(number, row)
            replaced = {"delta": self._trained(number, row)} if row["what"] == "answer" else {}
            result = self._replayed.take(number, row, **replaced)
            actions = [result] if row["what"] == "failed" else result if row["what"] == "tick" else []
            decisions += len(actions) if row["what"] == "tick" else 0
            for action in actions:
                if isinstance(action, Requested):
                    request = self._replayed.rounds.wire_request(action.round)
                    self._context.requests[request.round_id, request.attempt] = request
                elif isinstance(action, ClosedRound):
                    members = self._replayed.rounds.members.by_name
                    self._weightings[action.round.round_id] = self._store.weigher.weigh(action.answers, members)
            if row["what"] == "final_model":
                model_hash = self._check_end(number, row)
        return ReplayResult(
            decisions,
            merges,
            sum(learner.local_steps for learner in self._learners.values()),
            model_hash,
            _complete(self._tape),
        )

    def _trained(self, number: int, row: Row) -> Contribution:
        """Add the values to a recorded delta, by training up to it. Unmerged deltas are returned without values."""
        taped: Contribution = arguments_of(row)["delta"]
        key = (*taped.who, taped.round_id, taped.attempt)
        is_needed = key in self._context.wanted or taped.is_last
        if row["result"] or not is_needed:
            return taped
        ours: Contribution | None = None
        try:
            learner = self._learner(*taped.who)
            chunks = (
                learner.last_delta(taped.fragment)
                if taped.is_last
                else learner.until(key, taped.steps_to, self._context)
            )
            for chunk in chunks:
                ours = self._store.assemble(chunk, live=())
        except Malformed as error:
            raise self._tape.syncer.error(number, f"rejected in the replay: {error}") from error
        if ours is None:
            return taped
        if taped != replace(ours, outer_gradient=None, norm=0.0, decay_shares=()):
            raise self._tape.syncer.error(number, f"the answer of {taped.who[0]} covers different work in the replay")
        return ours

    def _learner(self, name: str, incarnation: int) -> _ReplayedLearner:
        who = (name, incarnation)
        if who not in self._learners:
            if who not in self._tape.learners:
                raise SettingError(
                    f"the tape has no file {name}-{incarnation}.jsonl, but deltas of that learner were merged; it "
                    "was started without --tape, or on another machine, in which case copy its file into the tape's "
                    "folder"
                )
            self._learners[who] = _ReplayedLearner(self._tape.learners[who], self._context)
        return self._learners[who]

    def _replay_merge(self, number: int, row: Row) -> None:
        merge = self._replayed.rounds.open.merge_of(row["round_id"])
        fragment, result = merge.round.fragment, self._store.merge(merge, self._weightings.pop(row["round_id"]))
        if result.digest != row.get("digest"):
            message = f"version {result.version} of fragment {fragment} differs bitwise from the tape"
            raise self._tape.syncer.error(number, message + self._likely_cause())
        self._store.model.commit(result)
        public = PublicFragment(result.version, result.public, result.digest, merge.contributors)
        self._context.add_version(fragment, public)

    def _replay_failure(self, number: int, row: Row) -> None:
        with suppress(MergeFailed):
            self._store.merge(
                self._replayed.rounds.open.merge_of(row["round_id"]), self._weightings.pop(row["round_id"])
            )
            raise self._tape.syncer.error(number, "a merge that failed succeeds in the replay")

    def _likely_cause(self) -> str:
        """Return the likely cause of a bitwise mismatch."""
        theirs = {str(file.head.get("torch")) for file in self._tape.learners.values()} - {torch.__version__}
        if theirs:
            return f", which was recorded with torch {', '.join(sorted(theirs))}; this is {torch.__version__}"
        return "; it was recorded on a different machine, or it was modified"

    def _check_end(self, number: int, row: Row) -> str:
        found = self._store.model.model_hash()
        if found != row.get("model_hash"):
            raise self._tape.syncer.error(number, "the final model differs bitwise")
        return found


@dataclass
class _ReplayContext:
    """Versions and requests shared by all replayed learners."""

    settings: RunSettings
    task: Task
    plan: Plan
    static: bytes
    term: int
    wanted: set[AnswerKey]
    uses: Counter[tuple[int, int]]
    """(fragment, version) -> number of adoptions still to come."""
    requests: dict[tuple[int, int], DeltaRequest] = field(default_factory=dict)
    """By (round_id, attempt)."""
    _public: dict[tuple[int, int], PublicFragment] = field(default_factory=dict)

    def add_version(self, fragment: int, public: PublicFragment) -> None:
        if self.uses[fragment, public.version]:
            self._public[fragment, public.version] = public

    def public(self, fragment: int, version: int) -> PublicFragment:
        """Return a version for one adoption. Raises KeyError if it does not exist yet."""
        found = self._public[fragment, version]
        self.uses[fragment, version] -= 1
        if not self.uses[fragment, version]:
            del self._public[fragment, version]
        return found


class _ReplayedLearner:
    """One learner incarnation, replayed as far as its answers are needed."""

    def __init__(self, file: TapeFile, context: _ReplayContext) -> None:
        if file["term"] != context.term:
            raise TapeError(f"{file.path} belongs to term {file['term']}, the syncer's tape to {context.term}")
        if file["data_hash"] != context.task.data.sha256:
            raise SettingError(f"{file.path} is from a learner that trained on a different corpus; use --decisions")
        self.file, self._context = file, context
        self._rows = enumerate(file.rows, 2)
        self._answers: dict[AnswerKey, Any] = {}
        self._captures = {
            (round_id, attempt, row["steps"]) for row in file.rows for round_id, attempt, _ in row.get("captured", ())
        }
        whole = tuple(self._version(1, p, v) for p, v in enumerate(file["versions"]))
        joined = Joined(
            context.plan, context.settings, context.task.settings, context.term, file["t"], whole, context.static
        )
        me = Identity(
            run=context.settings.run,
            name=str(file["learner"]),
            incarnation=int(file["incarnation"]),
            layout=context.plan.layout,
        )
        self._mailbox = _TapedMailbox(max_queued=MAX_OPEN_REQUESTS)  # the tape decides which requests are answered
        first = file.rows[0].get("adopted", ()) if file.rows and file.rows[0].get("steps") == 0 else ()
        self._mailbox.deliver([Arrival(p, context.term, self._version(2, p, v)) for p, _, v, _ in first])
        self._me, self._trainee = me, TaskTrainee(DetachedLink(me, self._mailbox), joined, context.task)

    @property
    def local_steps(self) -> int:
        return self._trainee.session.local_steps

    def until(self, wanted: AnswerKey, steps: int, context: _ReplayContext) -> list[Any]:
        """Train until the `wanted` answer is captured at inner step `steps`, and return its chunks.

        The step matters because a learner may answer the same attempt again after a reset.
        """
        self._set_threads()
        is_there = (*wanted[2:], steps) in self._captures
        while wanted not in self._answers or (is_there and self._answers[wanted][0].steps_to != steps):
            number, row = next(self._rows, (0, {"what": "close"}))
            if row["what"] != "boundary":
                raise TapeError(
                    f"{self.file.path} ends before the merged answer to round {wanted[2]}, attempt {wanted[3]}"
                )
            try:
                self._boundary(number, row, context)
            except BROKEN as error:
                raise self.file.error(number, f"the step boundary cannot be replayed ({error!r})") from error
        return list(self._answers.pop(wanted))

    def last_delta(self, fragment: int) -> list[Delta]:
        """Train to the end of the tape, leave, and return the chunks of this fragment's last delta."""
        self._set_threads()
        context = self._context
        for number, row in self._rows:
            if row["what"] == "boundary":
                self._boundary(number, row, context)
        self._mailbox.preempt(0.0)
        self._trainee.session.close()
        work = self._mailbox.unmerged
        if work is None or not (requests := [request for request in work.requests if request.fragment == fragment]):
            raise TapeError(f"{self.file.path} ends without the work in its last delta of fragment {fragment}")
        return encode_answer(
            self._me, context.plan.fragments[fragment], context.settings.codec_up, work.read_model(requests[0])
        )

    def _set_threads(self) -> None:
        threads = int(self.file["threads"])
        if not 0 < threads <= MAX_THREADS:
            raise TapeError(f"{self.file.path} records an implausible number of threads, {threads}")
        torch.set_num_threads(threads)

    def _version(self, number: int, fragment: int, version: int) -> PublicFragment:
        try:
            return self._context.public(fragment, version)
        except KeyError as error:
            message = f"version {version!r} of fragment {fragment!r} did not exist yet"
            raise self.file.error(number, message) from error

    def _boundary(self, number: int, row: Row, context: _ReplayContext) -> None:
        mailbox, session = self._mailbox, self._trainee.session
        if not row["steps"]:
            return  # arrivals before the first step were adopted when the session began
        mailbox.taped_progress = Progress(row.get("progress", 0.0), context.settings.steps)
        adopted = [(p, e, self._version(number, p, v), own) for p, e, v, own in row.get("adopted", ())]
        arrivals = [
            Arrival(p, e, public, public.part_of(self._me.who) if own else None, p in row.get("delayed", ()))
            for p, e, public, own in adopted
        ]
        mailbox.deliver(arrivals, reset=bool(row.get("reset")))
        requests = [context.requests[round_id, attempt] for round_id, attempt, _ in row.get("captured", ())]
        steps, tokens = row["steps"], row["tokens"]
        mailbox.open_requests(requests)
        if steps > session.local_steps:
            self._trainee.repeat_step(tokens - session.adapter.tokens)
            self._trainee.end_step()
        else:  # it was waiting for the final model, or leaving
            session.idle(0.0)
        if (session.local_steps, session.adapter.tokens) != (steps, tokens):
            ours = f"{session.local_steps} and {session.adapter.tokens} in the replay"
            raise self.file.error(number, f"{steps} steps and {tokens} tokens on the tape, {ours}")
        answers = self._captured()
        if sorted(chunks[0].round_id for chunks in answers) != sorted(request.round_id for request in requests):
            raise self.file.error(number, "the captures differ from the tape")
        for chunks in answers:
            key = (*self._me.who, chunks[0].round_id, chunks[0].attempt)
            if key in context.wanted:
                self._answers[key] = chunks

    def _captured(self) -> list[list[Delta]]:
        """Answers of the last boundary, in chunks. Reports values that are not finite, as the network thread does."""
        answers = []
        for capture in self._mailbox.take_captures():
            fragment = self._context.plan.fragments[capture.request.fragment]
            try:
                answers.append(encode_answer(self._me, fragment, self._context.settings.codec_up, capture))
            except Malformed:
                self._mailbox.report_nonfinite()
        return answers


class _TapedMailbox(Mailbox):
    """Gives the session the progress values that were recorded on the tape."""

    taped_progress = Progress(0.0, 0)

    def progress(self, now: float) -> Progress:
        del now
        return self.taped_progress

    def boundary(self, tokens: int | None = None, *, finite: bool = True) -> Boundary:
        """A taped boundary without a step is that of an idle learner, which answers requests at once."""
        return super().boundary(tokens, finite=finite)._replace(is_over=tokens is None)


def _complete(tape: RunTape) -> bool:
    return any(row["what"] == "final_model" for row in tape.syncer.rows)


def _task(file: TapeFile) -> TaskSettings:
    if file["task"] is None:
        raise SettingError(f"{file.path} is from a run without a model, or with a custom model; use --decisions")
    try:
        return TaskSettings.from_map(file["task"])
    except Malformed as error:
        raise TapeError(f"{file.path} is not a tape of this version: {error}") from error


def _count_uses(tape: RunTape) -> Counter[tuple[int, int]]:
    """Number of adoptions of each (fragment, version)."""
    uses: Counter[tuple[int, int]] = Counter()
    for file in tape.learners.values():
        uses.update(enumerate(file["versions"]))
        uses.update((p, v) for row in file.rows for p, _, v, _ in row.get("adopted", ()))
    return uses


def _merged_answers(file: TapeFile) -> set[AnswerKey]:
    """Keys of all merged answers."""
    attempts: dict[int, int] = {}
    found: set[AnswerKey] = set()
    for row in file.rows:
        for action in row["result"] if row["what"] == "tick" else ():
            if action[0] == "call":
                attempts[action[1]] = action[4]
            elif action[0] == "merge":
                found |= {(name, incarnation, action[1], attempts[action[1]]) for name, incarnation in action[2]}
        if row["what"] == "failed":
            attempts[row["round_id"]] += 1
    return found
