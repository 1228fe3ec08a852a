"""Rounds between a scripted syncer and one learner in lockstep, so that equal training gives equal models."""

from __future__ import annotations

from decoupled_diloco.learner.session import Session
from link_trainer import Model, Trainer
from scripted_syncer import ScriptedSyncer
from session_mailbox import pending
from torch import Tensor
from torch.optim import SGD
from waiting import wait_for

STEPS = 6
"""Inner steps of the run: each even one answers a call, and each odd one adopts the merge of that answer."""


class Rounds:
    """Call before() before each inner step, with the number of steps that the learner has made."""

    def __init__(self, syncer: ScriptedSyncer, last: int = STEPS) -> None:
        self._syncer, self._last = syncer, last
        self.steps = 0
        self.delta = Tensor()
        """The newest answer, as the syncer decodes it."""

    def before(self, session: Session) -> None:
        syncer, slot, fragment = self._syncer, self.steps // 2, self.steps // 2 % 2
        model = Model()
        learner = Trainer(model, SGD(model.parameters()), session)  # only to wait for what the session hears
        if self.steps == self._last:
            syncer.finish()
            wait_for(lambda: pending(session).final, "the final model waits for the learner")
        elif self.steps % 2 == 0:
            syncer.call(fragment, slot)
            learner.hears_call(slot)
        else:
            _, self.delta = syncer.delta(slot=slot, name=session.name)
            syncer.close_call(slot)
            syncer.merge(fragment, (syncer.public[fragment] - self.delta / 2).float(), slot=slot)
            learner.gets(fragment, syncer.versions[fragment])
        self.steps += 1
