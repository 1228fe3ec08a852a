"""Only what is trained is sent: real learners, syncer and broker."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from decoupled_diloco import TensorOptions
from decoupled_diloco.cli.commands import run_command
from decoupled_diloco.common.errors import Refused, SettingError
from decoupled_diloco.common.run.folder import RunFolder, Setup
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.session import Session, join
from decoupled_diloco.syncer.storage.model_file import read_model
from facts import assert_mentions
from logged import Events, logged
from safetensors.torch import load_file, save_file
from syncer_run import SyncerRun, syncer_run
from torch import nn

WIDTH = 600
BASE_BYTES = 4 * WIDTH**2


class Adapted(nn.Module):
    """A frozen layer with a large weight and a small bias, and a LoRA adapter."""

    def __init__(self, base: int = 0, seed: int = 0, rank: int = 2, dtype: torch.dtype = torch.float32) -> None:
        super().__init__()
        torch.manual_seed(base)
        self.base = nn.Linear(WIDTH, WIDTH).requires_grad_(False).to(dtype)
        torch.manual_seed(seed)
        self.lora_A, self.lora_B = nn.Linear(WIDTH, rank, bias=False), nn.Linear(rank, WIDTH, bias=False)
        nn.init.zeros_(self.lora_B.weight)


def loaded(seed: int) -> Adapted:
    model = Adapted(seed=seed)
    model.load_state_dict({"lora_B.weight": torch.randn(WIDTH, 2)}, strict=False)
    return model


@pytest.fixture
def run(tmp_path: Path) -> Iterator[SyncerRun]:
    with syncer_run(tmp_path, fragments=2, overlap=1, steps=6) as run:
        yield run


@pytest.fixture
def events(tmp_path: Path) -> Iterator[Events]:
    with logged(tmp_path) as events:
        yield events


def joined(run: SyncerRun, model: nn.Module, **options: Any) -> Session:
    return join(model, None, address=run.address, run="run", **options)


def train(session: Session, model: Adapted) -> None:
    with session, torch.no_grad():
        while session.step(tokens=1):
            model.lora_B.weight.add_(1e-3)


def test_the_base_is_compared_but_neither_sent_nor_stored(
    run: SyncerRun, events: Events, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first = Adapted()
    vars(first)["name_or_path"] = "org/base"
    joined(run, first).close()
    assert sum(run.syncer.transport.traffic().values()) < BASE_BYTES / 4
    run.stop()
    run.start()

    with pytest.raises(
        Refused, match=r"frozen tensor base\.weight\. .* seed .* load org/base, .* TensorOptions\(send_frozen=True"
    ):
        joined(run, Adapted(base=1))
    with pytest.raises(Refused, match=r"LoRA rank\D+2\D+4\b"):
        joined(run, Adapted(rank=4, dtype=torch.float16))
    second = Adapted(seed=1, dtype=torch.bfloat16)
    session = joined(run, second)
    assert torch.equal(second.lora_A.weight, first.lora_A.weight)
    assert torch.equal(second.base.bias, first.base.bias.bfloat16())
    train(session, second)
    run.stop()
    assert not events("weights_replaced") + events("static_from_run") + events("frozen_changed")

    path = tmp_path / "model.safetensors"
    assert first.load_state_dict(load_file(path), strict=False).missing_keys == ["base.weight"]
    assert torch.equal(first.lora_B.weight, second.lora_B.weight)
    assert torch.equal(first.base.bias.bfloat16(), second.base.bias)
    RunFolder(tmp_path).write_setup(Setup(settings=run.settings, task=None))
    assert run_command(["export", str(tmp_path)]) == 0
    assert_mentions(capsys.readouterr().err, "base model", "org/base")
    assert sum(file.stat().st_size for file in tmp_path.rglob("*.safetensors")) < BASE_BYTES / 4

    save_file(first.state_dict(), tmp_path / "full.safetensors")
    for init in (path, tmp_path / "full.safetensors"):
        _, static = read_model(balanced_plan(layout_of(Adapted(dtype=torch.float16)), 2), init)
        assert static == first.base.bias.half().numpy().tobytes()
        with pytest.raises(SettingError, match=r"different base model .* base\.weight"):
            read_model(balanced_plan(layout_of(Adapted(base=1)), 2), init)


def test_send_frozen_sends_the_base_but_nothing_that_a_learner_has(run: SyncerRun, tmp_path: Path) -> None:
    first, other = Adapted(rank=WIDTH), Adapted(base=1, rank=WIDTH)
    joined(run, first, tensors=TensorOptions(send_frozen=True)).close()
    assert run.syncer.transport.traffic()["syncer_bytes_up"] < BASE_BYTES / 4
    joined(run, other, tensors=TensorOptions(send_frozen=True)).close()
    assert run.syncer.transport.traffic()["syncer_bytes_up"] > BASE_BYTES
    assert torch.equal(other.base.weight, first.base.weight)
    with pytest.raises(Refused, match=r"must pass TensorOptions\(send_frozen=True\)"):
        joined(run, first)
    run.stop()
    other.load_state_dict(load_file(tmp_path / "model.safetensors"))


def test_discarded_weights_and_a_changing_base_are_reported(run: SyncerRun, events: Events) -> None:
    first = loaded(seed=1)
    session = joined(run, first, name="first")
    first.base.weight.data.mul_(0.99)
    train(session, first)
    (warning,) = events("frozen_changed")
    assert "base.weight" in warning["message"]
    for name, model in (("same-start", loaded(seed=1)), ("other-start", loaded(seed=2))):
        run.stop()
        run.start()
        joined(run, model, name=name).close()
        assert torch.equal(model.lora_B.weight, first.lora_B.weight)
    assert [(row["learner"], row["first"]) for row in events("weights_replaced")] == [("other-start", "lora_B.weight")]


def test_an_adapter_with_a_different_scale_is_refused(run: SyncerRun) -> None:
    def scaled(alpha: int) -> Adapted:
        model = Adapted()
        vars(model)["peft_config"] = {"default": SimpleNamespace(to_dict=lambda: {"r": 2, "lora_alpha": alpha})}
        return model

    joined(run, scaled(16)).close()
    with pytest.raises(Refused, match="use lora_alpha=16, not 32"):
        joined(run, scaled(32))
