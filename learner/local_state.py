"""The state that only this learner has, and that it can save and restore: optimizers, generators and the step count."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ..common.errors import SettingError
from ..common.log import get_logger
from .checks.optimizer_watch import OptimizerWatch
from .exchange import ModelExchange
from .model.training_state import OptimizerState, rng_state, set_rng_state, unwrapped
from .state.identity import Identity
from .state.timing import Progress

log = get_logger("learner")

RAMP_STEPS = 20
"""Inner steps over which a learner that joined without optimizer moments warms up its learning rate."""
STALE_STEPS = 1000
STALE_SHARE = 0.1
"""A saved optimizer state is not restored if its age in global steps, minus one checkpoint interval, exceeds both
STALE_STEPS and the fraction STALE_SHARE of the run's length.
"""
STATE_KEYS = {"run", "model", "step", "merges", "total_steps", "ramps", "optimizers", "rng", "local"}
"""The required keys of a saved state. Any new key must be optional, because earlier versions did not save it."""


class LocalState:
    """Saves and restores a learner's optimizer state, generators and step count, and computes its warm-up factor."""

    def __init__(
        self, me: Identity, exchange: ModelExchange, optimizers: OptimizerWatch, *, rank: int, ranks: int, ramps: bool
    ) -> None:
        """This process is `rank` of the learner's `ranks`. `ramps` enables the warm-up of a late joiner."""
        self._me = me
        self._exchange = exchange
        self._optimizers = optimizers
        self._rank_key = f"rank-{rank}"
        self._ranks = ranks
        self._ramps = ramps
        self._restored_steps = 0

    @property
    def total_steps(self) -> int:
        return self._restored_steps + self._exchange.counters.now.steps

    @property
    def ramp(self) -> float:
        return min(1.0, (self.total_steps + 1) / RAMP_STEPS) if self._ramps else 1.0

    def save(self, progress: Progress) -> dict[str, Any]:
        return {
            "run": self._me.run,
            "model": self._me.layout.fingerprint,
            "step": progress.step,
            "merges": self._merges,
            "total_steps": self.total_steps,
            "ramps": self._ramps,
            "optimizers": {str(index): each.state_dict() for index, each in enumerate(self._optimizer_states())},
            "rng": {self._rank_key: rng_state(self._device)},
            "local": self._exchange.local_model.local_tensors(),
        }

    def restore(self, state: Mapping[str, Any], progress: Progress) -> bool:
        if missing := STATE_KEYS - {*state}:
            raise SettingError(f"this state has no {min(missing)!r}; pass the result of session.state_dict()")
        # The run has no copy of the local tensors, so even old ones are better than untrained ones.
        has_local_tensors = state["run"] == self._me.run and self._fits_model(state) and bool(state["local"])
        if has_local_tensors:
            self._exchange.local_model.load_local(state["local"])
        if problem := self._problem_with(state, progress):
            rest = ", except for its local tensors" if has_local_tensors else ""
            message = f"starting without the saved state{rest}: {problem}"
            log.warning("state_ignored", learner=self._me.name, message=message)
            return False
        for index, optimizer in enumerate(self._optimizer_states()):
            optimizer.load_state_dict(state["optimizers"][str(index)])
        if self._rank_key in state["rng"]:
            set_rng_state(state["rng"][self._rank_key], self._device)
        self._restored_steps = state["total_steps"] - self._exchange.counters.now.steps
        if self.total_steps:  # a state from before the first step has no moments, so it cannot replace the warm-up
            self._ramps = state["ramps"]
        log.info("state_restored", learner=self._me.name, step=state["step"], total_steps=self.total_steps)
        return True

    def _problem_with(self, state: Mapping[str, Any], progress: Progress) -> str:
        """Return why a saved state must not be restored (it is too old, or from another run or model); '' if it may."""
        optimizers = self._optimizer_states()
        if state["run"] != self._me.run:
            return f"it belongs to run {state['run']}"
        if not self._fits_model(state):
            return "it belongs to a different model"
        if state["merges"] > self._merges:  # unlike steps, versions are not extrapolated
            return "it is ahead of the run, so it probably belongs to an earlier run with the same name"
        age = progress.step - state["step"]
        if age - self._exchange.settings.checkpoint_every > max(STALE_STEPS, STALE_SHARE * progress.steps):
            return f"it is stale (saved at step {state['step']}, and the run is at step {progress.step})"
        if len(state["optimizers"]) != len(optimizers):
            return "it has a different number of optimizers"
        problems = (each.problem_with(state["optimizers"][str(index)]) for index, each in enumerate(optimizers))
        return next(filter(None, problems), "")

    def _fits_model(self, state: Mapping[str, Any]) -> bool:
        own = {name: tensor.shape for name, tensor in self._exchange.local_model.local_tensors().items()}
        saved = {name: tensor.shape for name, tensor in state["local"].items()}
        return bool(state["model"] == self._me.layout.fingerprint) and own == saved

    @property
    def _merges(self) -> int:
        return sum(self._exchange.versions)

    @property
    def _device(self) -> torch.device:
        entries = self._exchange.local_model.all_entries
        return next(entry.tensor.device for entry in entries if entry.kind == "trainable")

    def _optimizer_states(self) -> list[OptimizerState]:
        optimizers = dict.fromkeys(map(unwrapped, self._optimizers.all))
        rank_key = f"{self._rank_key}-of-{self._ranks}"
        return [OptimizerState(each, self._exchange.local_model.all_entries, rank_key) for each in optimizers]
