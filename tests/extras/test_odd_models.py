"""Unusual tensors and wrong arguments, through each adapter, in a run of a real syncer."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import decoupled_diloco
import pytest
import torch
from adapted import LIBRARIES, Model
from decoupled_diloco.broker.broker import Broker
from decoupled_diloco.common.config import BrokerConfig
from decoupled_diloco.common.errors import DilocoError, Refused, SettingError
from decoupled_diloco.common.net.auth_keys import new_key
from decoupled_diloco.common.net.messages import Goodbye
from deployment import deployed
from facts import raises_with
from manual_syncer import ManualSyncer
from safetensors.torch import load_file
from syncer_run import SyncerRun, syncer_run
from torch import nn
from transport import free_port
from waiting import wait_for

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default"), pytest.mark.parametrize("library", LIBRARIES)]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncerRun]:
    monkeypatch.chdir(tmp_path)
    with syncer_run(tmp_path, steps=24, sync_every=6) as run:
        yield run
    assert not Path("_diloco").exists(), "in other tests, the working directory is the repository"


@pytest.mark.parametrize(("dtype", "compiles"), [("float32", False), ("float32", True), ("bfloat16", False)])
def test_each_tensor_keeps_what_it_is(run: SyncerRun, library: str, dtype: str, *, compiles: bool) -> None:
    model = Model().to(getattr(torch, dtype))
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    LIBRARIES[library](run.address, model, compiles=compiles)
    file = run.directory / "model.safetensors"
    wait_for(file.exists, "the final model is written")
    written = {name.removeprefix("model."): tensor for name, tensor in load_file(file).items()}
    assert written.keys() == before.keys(), "no name has a part of the compiler's"
    for name, tensor in model.state_dict().items():
        assert (written[name].dtype, written[name].shape) == (before[name].dtype, before[name].shape)
        assert torch.equal(written[name], tensor), name
        is_trained = tensor.numel() > 0 and not name.startswith("frozen")
        assert torch.equal(tensor, before[name]) is not is_trained, name
    assert model.head.weight is model.embed.weight
    assert not model.bias.weight[32:].any(), "rows without a gradient stay zero"


def left_nothing() -> bool:
    """No thread is left that could keep the process from ending."""
    return not any(thread.name.startswith("diloco") for thread in threading.enumerate())


def test_an_optimizer_of_another_model_is_refused(run: SyncerRun, library: str) -> None:
    optimizer = torch.optim.SGD(Model().parameters(), lr=0.1)
    with raises_with(SettingError, "scale", "trainable", "optimizer"):
        LIBRARIES[library](run.address, Model(), optimizer=optimizer)
    assert left_nothing()


def test_a_run_that_is_over_gives_its_model(broker: str, syncer: ManualSyncer, tmp_path: Path, library: str) -> None:
    model = Model()
    final = Model()
    final.scale.data.fill_(2)
    first: Any = nn.ModuleDict({"model": final}) if library == "lightning" else final
    decoupled_diloco.join(first, None, address=broker).close()
    syncer.finish()
    LIBRARIES[library](broker, model)
    assert model.scale.item() == 2
    assert syncer.wait_for(Goodbye, reason="finished")


def test_parameters_in_another_order_are_refused(run: SyncerRun, library: str) -> None:
    ordered, others = Model(), Model()
    scale = others.scale
    del others.scale
    others.scale = scale  # registered last this time
    first: Any = nn.ModuleDict({"model": ordered}) if library == "lightning" else ordered
    with (
        decoupled_diloco.join(first, torch.optim.SGD(first.parameters()), address=run.address, name="first"),
        raises_with(Refused, "scale"),
    ):
        LIBRARIES[library](run.address, others)
    assert left_nothing()


def test_a_wrong_key_is_one_message(tmp_path: Path, library: str) -> None:
    for place in ("theirs", "mine"):
        (tmp_path / place).mkdir()
        new_key(tmp_path / place, role="learner", run="run", name="me")
    broker = Broker(BrokerConfig(port=free_port(), keys=tmp_path / "theirs"))
    broker.start()
    try:
        with deployed(join_timeout_seconds=2), pytest.raises(DilocoError, match=r"^[^\n]* key [^\n]*$"):
            LIBRARIES[library](f"tcp://127.0.0.1:{broker.config.port}", Model(), key=tmp_path / "mine" / "me.key")
    finally:
        broker.stop()
    assert left_nothing()
