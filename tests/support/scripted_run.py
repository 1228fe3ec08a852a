"""Real sessions and cores, driven by ordinary training loops in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from decoupled_diloco.common.config import RunSettings, SyncerConfig
from decoupled_diloco.common.data.job import Job
from decoupled_diloco.common.hardware import Hardware
from decoupled_diloco.common.net.messages import Message
from decoupled_diloco.learner.data.row_division import row_limit_of
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.session import Session
from decoupled_diloco.learner.state.identity import Identity, Script
from decoupled_diloco.syncer.guard import Guard
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol.admission import plan_for
from decoupled_diloco.syncer.protocol.fragment_store import FragmentStore
from decoupled_diloco.syncer.rounds.recording import open_tape
from decoupled_diloco.syncer.rounds.rounds import Rounds
from diloco_lab.simulator.network import TERM, NetworkPath, VirtualNetwork, VirtualStorage
from diloco_lab.simulator.scripts import ScriptedLearner
from torch import nn


def new_model() -> nn.Module:
    return nn.ParameterList(torch.zeros(128) for _ in range(4))


class Learner(ScriptedLearner):
    def __init__(
        self,
        network: VirtualNetwork,
        me: Identity,
        script: Callable[[Learner], object],
        model: nn.Module,
        optimizer: Any = None,
    ) -> None:
        super().__init__(network, me, script, model, optimizer)
        self.optimizer = optimizer
        self.progress: list[int] = []

    def train(
        self, seconds: float = 0.1, data: Iterable[int] | None = None, pause: float = 0.0, swaps: bool = False
    ) -> Session:
        """Each step adds 1 to every weight, so the final model shows how many steps it contains."""
        jitter = Random(self.link.name)
        for sample in count() if data is None else data:
            self.progress.append(self.session.progress.step)
            self.spend(seconds * jitter.uniform(0.9, 1.1))
            for parameter in self.model.parameters():
                parameter.data += 1
            if not self.session.step(1, batch=torch.tensor(sample)):
                break
            if pause and self.session.local_steps % 10 == 0:
                with self.session.global_weights() if swaps else nullcontext():
                    self.spend(pause)
        return self.session


class Run:
    def __init__(
        self,
        learners: int = 0,
        path: NetworkPath | None = None,
        tape: Path | None = None,
        storage: VirtualStorage | None = None,
        *,
        limit_seconds: float = 200,
        wait_for: int = 0,
        max_time: float = 0.0,
        guard: Guard | None = None,
        key: Path | None = None,
        **given: Any,
    ) -> None:
        settings = RunSettings(codec_up="f32", codec_down="f32", **given)
        plan = plan_for(layout_of(new_model()), settings)
        self.model = GlobalModel.from_version_zero(plan, settings, [torch.zeros(128) for _ in range(4)], b"")
        config = SyncerConfig(
            settings=settings,
            task=None,
            directory=Path(),
            learners=learners,
            open_length="steps" not in given,
            wait_for=wait_for,
            max_time=max_time,
            key=key,
        )
        rounds = Rounds(settings, [128] * 4, TERM, open_tape(tape, settings, [128] * 4, term=TERM))
        self.network = VirtualNetwork(
            config, rounds, FragmentStore(self.model, TERM), path or NetworkPath(), storage=storage, guard=guard
        )
        self.network.at(limit_seconds, partial(pytest.fail, "the run does not end"))
        self.rounds = rounds
        self.learners: list[Learner] = []

    def add(
        self,
        name: str,
        declared: Job | Script,
        script: Callable[[Learner], object],
        at: float = 0.0,
        data_hash: str = "",
        *,
        hardware: Hardware | None = None,
        model: nn.Module | None = None,
        optimizer: Callable[..., torch.optim.Optimizer] | None = None,
    ) -> Learner:
        layout = self.model.plan.layout
        model = model or new_model()
        declared = declared if isinstance(declared, Script) else Script(declared)
        me = Identity(
            run="run",
            name=name,
            incarnation=len(self.learners) + 1,
            layout=layout,
            script=declared._replace(row_limit=row_limit_of(declared.job, model, ranks=1)),
            data_hash=data_hash,
            hardware=hardware or Hardware(name[:16]),
        )
        self.learners.append(Learner(self.network, me, script, model, optimizer and optimizer(model.parameters())))
        self.network.at(at, self.learners[-1].link.start)
        return self.learners[-1]

    def finish(self, *present: Learner) -> list[float]:
        """Run to the end, check that these learners hold the final model, and return the steps in each fragment."""
        self.network.run()
        final = sorted(float(vector[0]) for vector in self.network.store.model.public)
        for learner in present:
            assert learner.session.finished
            assert sorted(float(parameter.data[0]) for parameter in learner.model.parameters()) == final
        return final


class LossyPath(NetworkPath):
    def delays(self, message: Message, learner: str, now: float) -> Iterable[float]:
        chance = Random(f"{message.KIND}{learner}{now}")
        return [chance.uniform(0, 0.1) for _ in range(chance.choice([0, 1, 1, 1, 1, 2]))]
