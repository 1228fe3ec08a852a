"""A small model whose steps are easy to follow, and a learner that trains it in the rounds of a manual syncer."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.net.messages import DeltaRequest, Message
from decoupled_diloco.learner.session import Session
from decoupled_diloco.syncer.rounds.types import Contribution
from deployment import join_deployed
from manual_syncer import ManualSyncer
from session_mailbox import wait_for_request, wait_for_update
from torch import nn

WIDTH = 1100
"""`wide` is in fragment 0, which has two chunks of up to 1 MiB. `narrow` is in fragment 1, which has one."""

one_fragment = pytest.mark.parametrize("changes", [{"fragments": 1}], ids=["one fragment"])
"""Sets the fixture that holds a test's changes to the run's settings."""


class Model(nn.Module):
    def __init__(self, value: float = 0.0) -> None:
        super().__init__()
        self.wide = nn.Parameter(torch.full((WIDTH, 300), value))
        self.narrow = nn.Parameter(torch.full((40,), value))
        self.fixed = nn.Parameter(torch.full((3,), value), requires_grad=False)


@dataclass
class Trainer:
    """A model that each step moves by 1, and its session."""

    model: Model
    optimizer: torch.optim.Optimizer
    session: Session

    def step(self, tokens: int = 10, loss: float | None = None, by: float = 1.0) -> bool:
        with torch.no_grad():
            for parameter in self.model.parameters():
                if parameter.requires_grad:
                    parameter.add_(by)
        return self.session.step(tokens=tokens, loss=loss)

    def hears(self, request: DeltaRequest) -> None:
        wait_for_request(self.session, request)

    def gets(self, fragment: int, version: int) -> None:
        wait_for_update(self.session, fragment, version)

    def answer(self, syncer: ManualSyncer, by: float = 1.0) -> Contribution:
        """Open the next round and answer it with one step. The round is not merged yet."""
        self.hears(syncer.request())
        self.step(by=by)
        return syncer.delta()

    def contribute(self, syncer: ManualSyncer, by: float = 1.0) -> None:
        """Answer the next round with one step, and adopt its merge with another that moves nothing."""
        fragment = self.answer(syncer, by).fragment
        syncer.merge()
        self.gets(fragment, syncer.versions[fragment])
        self.step(by=0.0)


def trainer(address: str, **more: Any) -> Trainer:
    """Join with a model whose values are all -1."""
    model = Model(-1.0)
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=1.0)
    rows: dict[str, Any] = {"name": "me", "run": "r"}
    return Trainer(model, optimizer, join_deployed(model, optimizer, address=address, **(rows | more)))


def summary(delta: Contribution) -> tuple[int, int, float]:
    """Return the interval of steps that a delta covers, and how far they have moved the first parameter."""
    return delta.steps_from, delta.steps_to, -float(delta.outer_gradient[0])


def once(matches: Callable[[Any], bool]) -> Callable[[Message], bool]:
    """Return a predicate that is true only for the first message that matches."""
    matched: list[Message] = []

    def is_first(message: Message) -> bool:
        if matched or not matches(message):
            return False
        matched.append(message)
        return True

    return is_first


def in_thread(work: Callable[[], Any]) -> tuple[threading.Thread, list[Any]]:
    """`work` in a thread; what it returns or raises is in the list once it has ended."""
    result: list[Any] = []

    def run() -> None:
        try:
            result.append(work())
        except DilocoError as error:
            result.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread, result


@contextmanager
def held_up(module: object, name: str) -> Iterator[threading.Event]:
    """Make a function last until the end of the block. The event is set once it has been called."""
    function, called, released = getattr(module, name), threading.Event(), threading.Event()

    def slow(*arguments: Any) -> Any:
        called.set()
        released.wait()
        return function(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, name, slow)
        try:
            yield called
        finally:
            released.set()
