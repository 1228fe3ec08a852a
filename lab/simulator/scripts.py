"""Runs ordinary training loops on the virtual network, including the session calls that block."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from threading import Semaphore, Thread
from typing import Any

from decoupled_diloco.common.config import LearnerConfig
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.model.optimizer_groups import Optimizers
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Joined
from torch import nn

from .network import VirtualLink, VirtualNetwork

IDLE_SECONDS = 0.1
"""Polling interval of a session that waits for the final model. The real one would slow the simulation down."""


class ScriptedLearner:
    """Runs `script(learner)` in a thread that takes turns with the event loop. Call `link.start()` to join.

    Attributes:
        session: Available from the start of the script.
        outcome: What the script has returned.
    """

    session: Session

    def __init__(
        self,
        network: VirtualNetwork,
        me: Identity,
        script: Callable[[Any], object],
        model: nn.Module,
        optimizer: Optimizers = None,
    ) -> None:
        self.network, self.model, self._optimizer, self._script = network, model, optimizer, script
        self.link = VirtualLink(network, LearnerConfig(name=me.name), me)
        self.link.on_joined = self._start
        self.link.mailbox.idle = lambda seconds: self.spend(max(seconds, IDLE_SECONDS))  # type: ignore[method-assign]
        self.outcome: Future[object] = Future()
        self._own_turn, self._loop_turn = Semaphore(0), Semaphore(0)

    def spend(self, seconds: float) -> None:
        """Let virtual time pass. The script calls this where a real one would compute."""
        self.network.at(self.network.now + seconds, self._resume)
        self._loop_turn.release()
        self._own_turn.acquire()

    def _start(self, link: VirtualLink, joined: Joined) -> None:
        def main() -> None:
            self._own_turn.acquire()
            try:
                with Session(link, joined, LocalModel(self.model, joined.plan), self._optimizer) as self.session:
                    self.outcome.set_result(self._script(self))
            except Exception as error:  # noqa: BLE001 `_resume` raises it in the event loop
                self.outcome.set_exception(error)
            self._loop_turn.release()

        Thread(target=main, daemon=True).start()
        self.network.at(link.now(), self._resume)

    def _resume(self) -> None:
        self._own_turn.release()
        self._loop_turn.acquire()
        if self.outcome.done():
            self.outcome.result()
