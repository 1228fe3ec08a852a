"""A device that is missing, unsupported or full gives one clear error, and the run is unharmed."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from decoupled_diloco.common.errors import LimitReached, Unavailable
from decoupled_diloco.common.tensors.device import select_device
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.session import join
from facts import raises_with
from simulated_gpu.controls import MODE, fault
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.smoke,
    pytest.mark.skipif(MODE is None, reason="needs the simulator's faults"),
]


def test_auto_takes_the_devices_in_turn() -> None:
    assert [str(select_device(name)) for name in ("auto", "auto:1", "auto:2")] == ["cuda:0", "cuda:1", "cuda:0"]


def test_a_missing_device_is_refused() -> None:
    with raises_with(Unavailable, "--device cuda:2", "invalid device ordinal"):
        select_device("cuda:2")


@pytest.mark.parametrize("name", ["cuda", "auto"])
def test_a_build_without_kernels_for_the_card_is_refused(name: str) -> None:
    with fault("lacks_kernels"), raises_with(Unavailable, "no kernel image", f"PyTorch {torch.__version__}"):
        select_device(name)


def test_a_learner_that_runs_out_of_memory_leaves_and_the_run_keeps_its_model(tmp_path: Path) -> None:
    model = nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(3))).cuda()
    with syncer_run(tmp_path) as run:
        session = join(model, None, address=run.address, name="me")

        def step() -> bool:
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(1)
            session.step(tokens=1)
            return any(run.store.model.versions)

        def step_without_memory() -> bool:
            with fault("is_out_of_memory"):
                step()
            return False

        wait_for(step, "a fragment is merged")
        with raises_with(LimitReached, "memory", "--fragments"):
            wait_for(step_without_memory, "a fragment is exchanged")
        wait_for(lambda: run.rounds.members.by_name["me"].state == "left", "it has left")
        assert set(run.rejected) <= {"stranger", "late", "attempt"}, "an earlier delta may arrive after the goodbye"
        with join(model, None, address=run.address, name="me") as again:
            assert any(again.adapter.versions)


def test_global_weights_keeps_its_copy_on_the_host(tmp_path: Path) -> None:
    model = nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(3))).cuda()
    with syncer_run(tmp_path) as run, join(model, None, address=run.address) as session:
        assert {kept.device.type for kept in LocalModel(model, session.adapter.plan).keep_parameters()} == {"cpu"}
        weight = model.get_parameter("0.weight").detach()
        initial = weight.cpu()
        weight.add_(1)
        with session.global_weights():
            assert torch.equal(weight.cpu(), initial)
        assert torch.equal(weight.cpu(), initial + 1)


def test_running_out_of_memory_in_the_last_rounds_gives_the_same_error(tmp_path: Path) -> None:
    model = nn.Sequential(*(nn.Linear(16, 16, bias=False) for _ in range(3))).cuda()
    with syncer_run(tmp_path) as run:
        session = join(model, None, address=run.address)
        session.step(tokens=1)
        with fault("is_out_of_memory"), raises_with(LimitReached, "memory", "--fragments"):
            session.finish()
