"""Rounds between a manual syncer and one learner in lockstep, so that equal training gives equal models."""

from __future__ import annotations

from decoupled_diloco.learner.session import Session
from manual_syncer import ManualSyncer
from session_mailbox import wait_for_final_model, wait_for_request, wait_for_update

STEPS = 6
"""Inner steps of the run: each even one answers a call, and each odd one adopts the merge of that answer."""


class Lockstep:
    """Call before() before each inner step. The step after the `last` ones gets the final model."""

    def __init__(self, syncer: ManualSyncer, last: int = STEPS) -> None:
        self._syncer, self._last = syncer, last
        self.steps = 0

    def before(self, session: Session) -> None:
        syncer = self._syncer
        if self.steps == self._last:
            syncer.finish()
            wait_for_final_model(session)
        elif self.steps % 2 == 0:
            wait_for_request(session, syncer.request())
        else:
            fragment = syncer.delta().fragment
            syncer.merge()
            wait_for_update(session, fragment, syncer.versions[fragment])
        self.steps += 1
