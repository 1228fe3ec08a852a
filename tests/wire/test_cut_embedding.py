"""A model whose embedding is cut into several fragments: real learners, syncer and broker."""

from __future__ import annotations

from pathlib import Path
from threading import Thread

import pytest
import torch
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.session import join
from decoupled_diloco.syncer.model.global_model import GlobalModel
from decoupled_diloco.syncer.protocol import end_of_run
from safetensors.torch import load_file
from states import leader
from syncer_run import settings, syncer_run
from torch import nn
from waiting import wait_for


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.hidden = nn.Embedding(301, 16), nn.Linear(16, 16)
        self.head = nn.Linear(16, 301, bias=False)
        self.head.weight = self.embedding.weight


def train(address: str, into: list[Tied]) -> None:
    model = Tied()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with join(model, optimizer, address=address, name=f"learner-{len(into)}", run="run") as session:
        while not session.finished:
            tokens = torch.randint(0, 301, (64,))
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model.head(model.hidden(model.embedding(tokens))), tokens)
            torch.autograd.backward(loss)
            optimizer.step()
            session.step(tokens=64, loss=loss)
    into.append(model)


LAYOUT = layout_of(Tied())


def test_a_run_continues_with_the_plan_of_its_version_zero_to_one_final_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = balanced_plan(LAYOUT, 3)
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.2)
    local_model, store = LocalModel(Tied(), plan), leader(tmp_path / "global")
    vectors = [local_model.vector(fragment) for fragment in plan.fragments]
    store.write_version_zero(GlobalModel.from_version_zero(plan, settings(), vectors, b""))
    learned: list[Tied] = []
    with syncer_run(tmp_path, steps=12) as run:
        thread = Thread(target=train, args=(run.address, learned), daemon=True)
        thread.start()
        wait_for(lambda: learned or run.failure, "the learner has ended", 120)
        assert run.store.model.plan.digest == plan.digest
        wait_for(lambda: run.has_exited, "the syncer goes")
    stored = load_file(tmp_path / "model.safetensors")
    assert all(torch.equal(tensor, stored[name]) for name, tensor in learned[0].state_dict().items())
    assert not torch.equal(stored["embedding.weight"], Tied().embedding.weight)
