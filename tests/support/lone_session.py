"""A session of a test's own model without a network: what it adopts and is asked for is laid on its mailbox."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.net.messages import DeltaRequest
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout
from decoupled_diloco.learner.model.layout import inventory
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.model.optimizer_groups import Optimizers
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Arrival, Capture, Joined, Mailbox, PublicFragment
from diloco_lab.simulator.learners import DetachedLink
from torch import Tensor, nn


class Lone:
    """A session that has joined with its own model as the run's. All trainable tensors are in fragment 0."""

    def __init__(
        self, model: nn.Module, optimizer: Optimizers, masters: Mapping[str, Tensor] | None = None, *, t: int = 0
    ) -> None:
        layout = Layout(tuple(entry.spec() for entry in inventory(model, optimizer, masters)))
        plan = balanced_plan(layout, 2 if layout.averaged else 1)
        local_model = LocalModel(model, plan, masters)
        self.mailbox = Mailbox()
        self.fragment, self.local_model = plan.fragments[0], local_model
        self.version = 1
        settings = RunSettings(run="r", fragments=1, overlap=1, codec_up="f32", codec_down="f32")
        joined = self._joined = Joined(plan, settings, None, 1, t, self._model(), local_model.static_bytes())
        me = Identity(run="r", name="me", incarnation=1, layout=layout)
        self.session = Session(DetachedLink(me, self.mailbox), joined, local_model, optimizer)

    def request(self, round_id: int) -> None:
        """Open a delta request, which the session sees from its next step on."""
        self.mailbox.open_requests(
            [DeltaRequest(run="r", term=1, round_id=round_id, t=0, fragment=0, version=self.version, attempt=1)]
        )

    def answers(self) -> Sequence[Capture]:
        """What it has captured since the last time."""
        return self.mailbox.take_captures()

    def merge(self, by: float = 0.0) -> None:
        """A next version waits for it: its own weights, moved."""
        self.version += 1
        self.mailbox.deliver([Arrival(0, 1, self._public(by))])

    def show_global_weights(self) -> None:
        """Look at the global model, here one moved far from its own, for a moment."""
        self.mailbox.post_joined(replace(self._joined, public=self._model(10.0)))
        with self.session.global_weights():
            pass

    def _model(self, by: float = 0.0) -> tuple[PublicFragment, ...]:
        buffers = (self.local_model.vector(fragment) for fragment in self.local_model.plan.fragments[1:])
        return self._public(by), *(PublicFragment(1, vector, digest(vector)) for vector in buffers)

    def _public(self, by: float = 0.0) -> PublicFragment:
        vector = self.local_model.vector(self.fragment) + by
        return PublicFragment(self.version, vector, digest(vector))


def train(model: nn.Module, *optimizers: torch.optim.Optimizer) -> None:
    """One training step, on a loss that moves every trainable parameter."""
    for optimizer in optimizers:
        optimizer.zero_grad()
    backward(model)
    for optimizer in optimizers:
        optimizer.step()


def backward(model: nn.Module, scale: float = 1.0) -> None:
    """Gradients of `scale` for every trainable parameter, added to what is there."""
    loss = sum((p.float().sum() * scale for p in model.parameters() if p.requires_grad), torch.zeros(()))
    torch.autograd.backward(loss)
