"""Tracks which optimizers update the run's tensors, whether they have stepped, and what their groups contain.

A global torch hook runs after every optimizer step in the process, so the watch also sees optimizers that are created
mid-run or hidden inside a wrapper.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from ..model.optimizer_groups import Optimizers, TrainedTensors, as_list
from ..model.weight_decay import DecayTracker


class OptimizerWatch:
    """Detects when a session's optimizers step, and whether they update tensors that the run does not train.

    With optimizer=None, nothing is watched and every call of session.step() counts as a step.
    """

    def __init__(self, trained: TrainedTensors, optimizer: Optimizers, decay: DecayTracker) -> None:
        self.watches = optimizer is not None
        self._stepped = False
        self.peak_lr = 0.0
        """The highest learning rate of any group in any step so far."""
        self.peak_optimizer = ""
        """The class name of the optimizer that had that rate."""
        self.after_step: Callable[[torch.optim.Optimizer], None] | None = None
        """A callback to run right after each optimizer step, while the gradients still exist."""
        self._trained = trained
        self._decay = decay
        self._ours = {id(each): weakref.ref(each) for each in as_list(optimizer)}
        self._unrelated: dict[int, weakref.ref[torch.optim.Optimizer]] = {}
        """Optimizers of other models that were seen since the last check, by id."""
        self.problem: str | None = None
        """An error message, set once a group contains a tensor that the run does not train."""
        self._known = self._held()
        for given in as_list(optimizer):
            decay.add_optimizer(given)
        if self.watches:
            _watches.add(self)

    @property
    def all(self) -> list[torch.optim.Optimizer]:
        """The live optimizers: those passed to join(), and those created later for the same tensors."""
        return [optimizer for ref in self._ours.values() if (optimizer := ref()) is not None]

    @property
    def has_stepped(self) -> bool:
        return self._stepped

    def take_stepped(self) -> bool:
        """Return whether any of the optimizers has stepped since the previous call."""
        stepped, self._stepped = self._stepped, False
        return stepped or not self.watches

    def close(self) -> None:
        """Stop receiving optimizer steps from torch's global hook."""
        _watches.discard(self)

    def saw_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Handle an optimizer step. Called for every optimizer in the process, on the thread that stepped it."""
        key = id(optimizer)
        if (ours := self._ours.get(key)) is not None and ours() is optimizer:
            self._note(optimizer)
        elif (unrelated := self._unrelated.get(key)) is None or unrelated() is not optimizer:
            self._classify(optimizer)

    def check(self) -> None:
        """If the parameter groups have changed, set `problem` if they hold a tensor that the run does not train."""
        self._unrelated = {}
        if self._held() != self._known:
            self._examine(self.all)

    def _classify(self, optimizer: torch.optim.Optimizer) -> None:
        """Watch a new optimizer if it updates the run's tensors, and report it if it also updates other tensors."""
        if not self._trained.any_in(optimizer):
            self._unrelated[id(optimizer)] = weakref.ref(optimizer)
            return
        self._ours = {key: ref for key, ref in self._ours.items() if ref() is not None}
        self._ours[id(optimizer)] = weakref.ref(optimizer)
        self._decay.add_optimizer(optimizer)
        self._examine([optimizer])
        self._note(optimizer)

    def _note(self, optimizer: torch.optim.Optimizer) -> None:
        # A fused optimizer skips its step if a gradient scaler has set its attribute `found_inf`. Reading it waits for
        # the device, as the scaler itself does with any other optimizer.
        if getattr(optimizer, "found_inf", None):
            return
        # Without gradients the step was a no-op.
        # Only torch's own optimizers are known to leave the gradients in place.
        has_gradients = any(each.grad is not None for group in optimizer.param_groups for each in group["params"])
        if not has_gradients and type(optimizer).__module__.startswith("torch.optim."):
            return
        self._stepped = True
        self._decay.saw_step(optimizer)
        for group in optimizer.param_groups:
            rate = group.get("lr")
            if isinstance(rate, int | float) and rate > self.peak_lr:  # reading a tensor would wait for its device
                self.peak_lr = float(rate)
                self.peak_optimizer = type(optimizer).__name__
        if self.after_step is not None:
            self.after_step(optimizer)

    # --- what the groups hold ----------------------------------------------------------------------------------------
    def _examine(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        found = next(filter(None, map(self._trained.problem_in, optimizers)), None)
        self.problem = self.problem or (found and f"{found} (this was changed after join())")
        self._known = self._held()

    def _held(self) -> list[int]:
        """Return the ids of the tensors in all groups. They stay unique, because the groups may contain only the run's
        tensors, which live as long as the session.
        """
        return [id(tensor) for optimizer in self.all for group in optimizer.param_groups for tensor in group["params"]]


class _Watches:
    """Forwards torch's global optimizer step hook to every OptimizerWatch in this process.

    The hook is never removed, and a change replaces the tuple: torch iterates over its hooks while other threads train,
    so their number must not change. Sessions that are no longer referenced are removed automatically.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._refs: tuple[weakref.ref[OptimizerWatch], ...] = ()
        self._hooked = False

    def add(self, watch: OptimizerWatch) -> None:
        with self._lock:
            self._refs = (*self._refs, weakref.ref(watch, self.discard))
            if not self._hooked:
                register_optimizer_step_post_hook(self._hook)
                self._hooked = True

    def discard(self, gone: OptimizerWatch | weakref.ref[OptimizerWatch]) -> None:
        """Remove a watch, or a dead reference to one."""
        with self._lock:
            self._refs = tuple(ref for ref in self._refs if ref is not gone and ref() is not gone)

    def _hook(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        for ref in self._refs:
            watch = ref()
            if watch is not None:
                watch.saw_step(optimizer)


_watches = _Watches()
