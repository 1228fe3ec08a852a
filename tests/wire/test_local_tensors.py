"""Sites that differ: tensors that stay local, and what a run says if they do not."""

from __future__ import annotations

import copy
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from decoupled_diloco import DataOptions, Observer, Refused, SettingError, TensorOptions, join
from decoupled_diloco.syncer.protocol import end_of_run
from decoupled_diloco.syncer.storage.model_file import read_base
from facts import assert_mentions, raises_with
from logged import logged
from safetensors.torch import load_file
from syncer_run import syncer_run
from torch import Tensor, nn
from waiting import wait_for

LOCAL = ["head", "*.running_*", "scale"]


class Net(nn.Module):
    scale: Tensor

    def __init__(self, classes: int = 3, scale: float = 2.0, labels: str = "") -> None:
        super().__init__()
        self.register_buffer("scale", torch.tensor(float(scale)))
        self.body = nn.Sequential(nn.BatchNorm1d(4, momentum=0.5), nn.Linear(4, 8))
        self.head = nn.Linear(8, classes)
        self.config = SimpleNamespace(id2label=dict(enumerate(labels.split())))  # as in a transformers model

    def forward(self, x: Tensor) -> Any:
        return self.head(self.body(x))


@pytest.fixture(autouse=True)
def _short_linger(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(end_of_run, "LINGER_SECONDS", 0.2)


def train_sites(
    folder: Path,
    models: dict[str, Net],
    centers: dict[str, float],
    after_join: Callable[[str], object] = str,
    **options: Any,
) -> None:
    """Train until every fragment has five merges of both sites, whose inputs lie around their `centers`."""
    stop, has_merged = Event(), Event()

    def train(address: str, name: str) -> None:
        model = models[name]
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
        with join(
            model, optimizer, address=address, name=name, **{"data": DataOptions(private=True)} | options
        ) as session:
            after_join(name)
            while not (stop.is_set() or session.finished):
                optimizer.zero_grad()
                model(torch.randn(1024, 4) + centers[name]).square().mean().backward()
                optimizer.step()
                stop.wait(0.01)
                session.step(tokens=1024)
            if has_merged.is_set():  # without the other site, it would wait forever
                session.finish()

    with syncer_run(folder, sync_every=6, quorum=2, grace_seconds=10) as run, ThreadPoolExecutor() as pool:
        learners = [pool.submit(train, run.address, name) for name in models]
        try:
            wait_for(lambda: run.syncer.core and min(run.versions) > 5, "the sites have merged")
            has_merged.set()
        finally:
            stop.set()
        for learner in learners:
            learner.result()
        wait_for(lambda: run.has_exited, "the syncer exits")


def test_local_tensors_are_trained_but_neither_sent_nor_overwritten(tmp_path: Path) -> None:
    a, b = Net(classes=3, scale=5), Net(classes=5, scale=500)
    initial_head = b.head.weight.detach().clone()
    with logged(tmp_path) as events:
        train_sites(tmp_path / "run", {"a": a, "b": b}, {"a": -2, "b": 2}, tensors=TensorOptions(local=LOCAL))
        assert not events("buffers_differ") + events("buffer_changed")
    assert torch.equal(a.state_dict()["body.1.weight"], b.state_dict()["body.1.weight"])
    assert not torch.equal(b.head.weight, initial_head)
    assert (a.scale.item(), b.scale.item()) == (5, 500)
    means = [model.state_dict()["body.0.running_mean"].mean().item() for model in (a, b)]
    assert means == pytest.approx([-2, 2], abs=0.1)
    file = tmp_path / "run" / "model.safetensors"
    lacking = {"scale", "head.weight", "head.bias", "body.0.running_mean", "body.0.running_var"}
    assert a.state_dict().keys() - load_file(file).keys() == lacking
    assert_mentions(read_base(file).provenance.describe_local(), *LOCAL)


@pytest.mark.parametrize(
    ("center", "scale", "late_scale", "remedies"),
    [(0, 2, 2, set()), (2, 2, 2, {"*.running_*"}), (0, 200, None, {"scale"}), (0, 2, 200, {"scale"})],
    ids=["alike", "batch norm", "at the join", "after the join"],
)
def test_buffers_that_differ_widely_are_named_with_the_remedy(
    tmp_path: Path, center: float, scale: float, late_scale: float | None, remedies: set[str]
) -> None:
    models = {"a": Net(), "b": Net(scale=scale)}

    def after_join(name: str) -> None:
        if name == "b" and late_scale is not None:
            models["b"].scale.fill_(late_scale)

    with logged(tmp_path) as events:
        train_sites(tmp_path / "run", models, {"a": 0, "b": center}, after_join)
        assert {each["message"].rpartition("--local ")[2].strip("'") for each in events("buffers_differ")} == remedies


def test_the_remedy_keeps_the_local_patterns_and_is_repeated_at_the_end(tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        train_sites(
            tmp_path / "run", {"a": Net(), "b": Net()}, {"a": 0, "b": 2}, tensors=TensorOptions(local=["head.*"])
        )
        for event in ("buffers_differ", "finished_with_warning"):
            assert {each["message"].rpartition("--local ")[2] for each in events(event)} == {"'head.*,*.running_*'"}


def test_a_restarted_learner_gets_its_local_tensors_from_its_state(tmp_path: Path) -> None:
    first, second = Net(scale=7), Net()
    with syncer_run(tmp_path) as run:
        with join(
            first, torch.optim.SGD(first.parameters()), address=run.address, tensors=TensorOptions(local=LOCAL)
        ) as session:
            state = copy.deepcopy(session.state_dict())
        with join(
            second, torch.optim.SGD(second.parameters()), address=run.address, tensors=TensorOptions(local=LOCAL)
        ) as session:
            assert not torch.equal(first.head.weight, second.head.weight)
            assert session.load_state_dict(state)
        with Observer(run.address, observed := Net(classes=9), tensors=TensorOptions(local=LOCAL)) as observer:
            observer.load()
    torch.testing.assert_close(second.state_dict(), first.state_dict(), rtol=0, atol=0)
    assert torch.equal(observed.state_dict()["body.1.weight"], first.state_dict()["body.1.weight"])


def test_sites_that_cannot_share_a_head_are_refused_with_the_remedy(tmp_path: Path) -> None:
    with syncer_run(tmp_path) as run, join(Net(labels="cat dog fox"), None, address=run.address):
        with raises_with(Refused, "head.weight", "local=['head.*']"):
            join(Net(classes=5), None, address=run.address)
        with raises_with(Refused, "dog, fox, owl", "cat, dog, fox", "local=['head.*']"):
            join(Net(labels="dog fox owl"), None, address=run.address)
        with raises_with(Refused, "keeps nothing local", "keeps head local"):
            join(Net(), None, address=run.address, tensors=TensorOptions(local="head"))
        join(Net(labels="cat dog fox"), None, address=run.address).abort()


def test_local_heads_may_have_different_labels(tmp_path: Path) -> None:
    with (
        syncer_run(tmp_path) as run,
        join(Net(labels="cat dog fox"), None, address=run.address, tensors=TensorOptions(local="head.*")),
    ):
        join(Net(labels="dog fox owl"), None, address=run.address, tensors=TensorOptions(local="head.*")).abort()


@pytest.mark.parametrize(
    ("local", "words"),
    [
        (["haed.*"], "such as head"),
        ("running_*", "'*.running_*'"),
        (["*"], "every trainable"),
        ([1], "list of name patterns"),
    ],
)
def test_useless_patterns_are_refused(local: Any, words: str) -> None:
    with raises_with(SettingError, words):
        join(Net(), None, address="tcp://127.0.0.1:9", tensors=TensorOptions(local=local))
