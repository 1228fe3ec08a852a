"""Averaged buffers through a real run: learners on different data, a syncer that is started again, and the file."""

from __future__ import annotations

from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
import torch
from decoupled_diloco import DataOptions
from decoupled_diloco.learner.session import Session, join
from decoupled_diloco.syncer.protocol import end_of_run, weighting
from decoupled_diloco.syncer.storage.checkpoint import Checkpoints
from decoupled_diloco.syncer.storage.model_file import save_model
from logged import logged
from safetensors.torch import load_file
from syncer_run import syncer_run
from torch import Tensor, nn
from waiting import wait_for

CENTRE = {"a": -2.0, "b": 2.0}
"""Each learner sees its own half of the inputs, with a spread of 1."""


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.BatchNorm1d(4, momentum=0.5), nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))


def train(address: str, name: str, into: dict[str, Any], stop: Event) -> None:
    model, random = network(), torch.Generator().manual_seed(len(into))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-2)
    with join(
        model, optimizer, address=address, name=name, data=DataOptions(private=True)
    ) as session:  # equal weights at any speed
        into[name] = session, model
        while not (session.finished or stop.is_set()):
            x = torch.randn(256, 4, generator=random) + CENTRE[name]
            optimizer.zero_grad()
            torch.autograd.backward((model(x) - x.sum(1, keepdim=True)).square().mean())
            optimizer.step()
            Event().wait(0.01)  # as if for a GPU; otherwise one thread may keep the other from running
            session.step(tokens=len(x))
        session.stop_run()


def test_after_a_restart_of_the_syncer_merges_average_the_statistics_and_all_end_with_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.2)
    monkeypatch.setenv("DILOCO_MAY_STOP", "1")
    into: dict[str, tuple[Session, nn.Sequential]] = {}
    stop = Event()
    # If a delta of this tiny model were clipped, that learner's statistics would be left out.
    monkeypatch.setattr(weighting, "CLIP_RATIO", 1e9)
    settings: dict[str, Any] = {"grace_seconds": 10, "outer_momentum": 0.5}
    with syncer_run(tmp_path, steps=100_000, sync_every=6, quorum=2, **settings) as run:
        threads = [Thread(target=train, args=(run.address, name, into, stop), daemon=True) for name in CENTRE]
        for thread in threads:
            thread.start()
        wait_for(lambda: run.failure or (run.syncer.core and min(run.store.model.versions) > 1), "all were merged")
        run.stop()
        before = max(run.versions)
        run.start()
        wait_for(lambda: run.failure or (run.syncer.core and min(run.versions) > before + 1), "merges go on")
        # Not the final model: one learner may have no work left for the last round, which then has only the other's.
        save_model(run.store.model, tmp_path / "merged.safetensors")
        stop.set()
        wait_for(lambda: run.failure or not any(thread.is_alive() for thread in threads), "both have ended", 120)
        wait_for(lambda: run.has_exited, "the syncer goes")
    (_, first), (_, second) = into.values()
    stored = load_file(tmp_path / "model.safetensors")
    for name in ("0.running_mean", "0.running_var", "3.weight"):
        assert torch.equal(first.state_dict()[name], second.state_dict()[name])
        assert torch.equal(first.state_dict()[name], stored[name])
    # Halfway between the learners' own, which approach -2 and 2 with each step since their last adoption.
    merged = load_file(tmp_path / "merged.safetensors")
    assert merged["0.running_mean"].abs().max() < 1.5
    torch.testing.assert_close(merged["0.running_var"], torch.ones(4), atol=0.3, rtol=0)


class ResidualNet(nn.Module):
    """A frozen stem whose BatchNorm is in training mode, and one residual block."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU()).requires_grad_(False)
        self.block = nn.Sequential(nn.Conv2d(4, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU())
        self.head = nn.Linear(4, 2)

    def forward(self, images: Tensor) -> Tensor:
        hidden = self.stem(images)
        logits: Tensor = self.head((hidden + self.block(hidden)).mean((2, 3)))
        return logits


def images_and_labels() -> tuple[Tensor, Tensor]:
    """Two classes of different brightness, far from the initial statistics of 0 and 1."""
    labels = torch.arange(64) % 2
    return 5 * torch.randn(64, 1, 6, 6) + 20 + 20 * labels.view(-1, 1, 1, 1), labels


def train_residual_net(address: str, name: str, into: dict[str, nn.Module]) -> None:
    model = ResidualNet()
    optimizer = torch.optim.Adam([each for each in model.parameters() if each.requires_grad], lr=3e-2)
    with join(model, optimizer, address=address, name=name) as session:
        while not session.finished:
            images, labels = images_and_labels()
            optimizer.zero_grad()
            torch.autograd.backward(nn.functional.cross_entropy(model(images), labels))
            optimizer.step()
            Event().wait(0.01)
            session.step(tokens=len(labels))
    into[name] = model.eval()


def test_the_exported_model_evaluates_like_the_final_model_of_every_learner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.2)
    models: dict[str, nn.Module] = {}
    with logged(tmp_path) as events, syncer_run(tmp_path / "run", steps=120, sync_every=6, quorum=2) as run:
        for name in "ab":
            Thread(target=train_residual_net, args=(run.address, name, models), daemon=True).start()
        wait_for(lambda: run.failure or len(models) == 2, "both have ended", 120)
        wait_for(lambda: run.has_exited, "the syncer exits")
        run.start()
        train_residual_net(run.address, "late", models)
        assert not events("buffer_changed") + events("frozen_changed")
    exported = ResidualNet().eval()
    exported.load_state_dict(load_file(tmp_path / "run" / "model.safetensors"))
    images, labels = images_and_labels()
    assert all(torch.equal(model(images), exported(images)) for model in models.values())
    assert (exported(images).argmax(1) == labels).float().mean() > 0.9


def test_a_learner_cut_off_at_the_end_gets_the_final_model_from_a_restarted_syncer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saving, cut, models = Event(), Event(), dict[str, nn.Module]()
    save = Checkpoints.save

    def cut_off(checkpoints: Checkpoints, state: Any, bookkeeping: Any) -> Any:
        if bookkeeping.phase == "finished":
            saving.set()
            assert cut.wait(60)
        return save(checkpoints, state, bookkeeping)

    monkeypatch.setattr(Checkpoints, "save", cut_off)
    with syncer_run(tmp_path, steps=6) as run:
        run.stop()
        run.start(drain_most_seconds=0.3)  # without a broker, only this limit ends the wait
        Thread(target=train_residual_net, args=(run.address, "a", models), daemon=True).start()
        wait_for(lambda: saving.is_set() or run.failure, "the final model is being saved", 60)
        run.broker.stop()
        run.broker.join()
        cut.set()
        wait_for(lambda: run.has_exited, "the syncer exits, although it reached no learner")
        stored = load_file(tmp_path / "model.safetensors")
        assert not models, "it still trains"

        run.start_broker()
        run.start(drain_seconds=1000.0)
        wait_for(lambda: models or run.failure, "the learner has ended")
        # Only now: any earlier, it could run out between an old heartbeat of the learner and its Hello.
        monkeypatch.setattr(end_of_run, "RETURN_LINGER_SECONDS", 0.1)
        wait_for(lambda: run.has_exited, "the syncer exits once the learner has left")
    final = {name: values for name, values in models["a"].state_dict().items() if values.is_floating_point()}
    assert all(torch.equal(values, stored[name]) for name, values in final.items())
