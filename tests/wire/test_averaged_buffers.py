"""Averaged buffers through a real run: learners on different data, a syncer that is started again, and the file."""

from __future__ import annotations

from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
import torch
from decoupled_diloco.learner.session import Session, join
from decoupled_diloco.syncer.protocol import end_of_run
from safetensors.torch import load_file
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for

CENTRE = {"a": -2.0, "b": 2.0}
"""Each learner sees its own half of the inputs, with a spread of 1."""


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.BatchNorm1d(4, momentum=0.5), nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def train(address: str, name: str, into: dict[str, Any]) -> None:
    model, random = network(), torch.Generator().manual_seed(len(into))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    with join(address, model, optimizer, name=name, buffers="mean") as session:
        into[name] = session, model
        while not session.finished:
            x = torch.randn(256, 4, generator=random) + CENTRE[name]
            optimizer.zero_grad()
            torch.autograd.backward((model(x) - x.sum(1, keepdim=True)).square().mean())
            optimizer.step()
            Event().wait(0.01)  # as if for a GPU; otherwise one thread may keep the other from running
            session.step(tokens=len(x))


def test_after_a_restart_of_the_syncer_all_learners_and_the_file_have_the_mean_of_their_statistics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.2)
    into: dict[str, tuple[Session, nn.Sequential]] = {}
    with syncer_run(tmp_path, steps=60, sync_every=6, quorum=2, grace_seconds=10, outer_momentum=0.5) as run:
        threads = [Thread(target=train, args=(run.address, name, into), daemon=True) for name in CENTRE]
        for thread in threads:
            thread.start()
        wait_for(lambda: run.failure or (run.core.coordinator and min(run.store.model.versions) > 1), "all were merged")
        run.stop()
        run.start()
        wait_for(lambda: run.failure or not any(thread.is_alive() for thread in threads), "both have ended", 120)
        wait_for(lambda: not run._thread.is_alive(), "the syncer goes")
    (_, first), (_, second) = into.values()
    stored = load_file(tmp_path / "model.safetensors")
    for name in ("0.running_mean", "0.running_var", "3.weight"):
        assert torch.equal(first.state_dict()[name], second.state_dict()[name])
        assert torch.equal(first.state_dict()[name], stored[name])
    # Between the learners' own, -2 and 2; how far from each depends on how many steps each made in the same time.
    assert stored["0.running_mean"].abs().max() < 1.9
    torch.testing.assert_close(stored["0.running_var"], torch.ones(4), atol=0.3, rtol=0)
