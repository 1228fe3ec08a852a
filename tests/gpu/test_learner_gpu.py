"""A learner on a CUDA device: copies that are only queued hold the right values, and a whole session works."""

from __future__ import annotations

from pathlib import Path

import mesh_training
import pytest
import torch
from decoupled_diloco.common.tensors.device import Events, is_asynchronous
from decoupled_diloco.common.tensors.flat_vectors import copy_all, holes
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.checks.training_checks import LossWatch
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.model.tensors import own_part
from decoupled_diloco.learner.session import join
from decoupled_diloco.monitor.doctor.device import check_device
from manual_syncer import ManualSyncer, settings
from ranks import results, run_ranks
from session_mailbox import wait_for_request, wait_for_update
from simulated_gpu.controls import MODE
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from transport import running_broker
from waiting import wait_for

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device"),
]
WIDTH = 512 if MODE else 4096
IS_ASYNCHRONOUS = torch.cuda.is_available() and is_asynchronous(torch.device("cuda"))


def local_model_of(dtype: torch.dtype) -> tuple[nn.Module, LocalModel]:
    model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 3)).to("cuda", dtype)
    return model, LocalModel(model, balanced_plan(layout_of(model), 1))


def capture(local_model: LocalModel) -> tuple[Tensor, Events]:
    fragment = local_model.plan.fragments[0]
    out = local_model.new_buffer(fragment.length)
    assert out.is_pinned() == IS_ASYNCHRONOUS
    return out, local_model.capture(fragment, out)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_queued_capture_holds_the_model_as_it_was_although_training_went_on(dtype: torch.dtype) -> None:
    model, local_model = local_model_of(dtype)
    fragment = local_model.plan.fragments[0]
    before = local_model.vector(fragment)
    busy = torch.randn(2 * WIDTH, 2 * WIDTH, device="cuda")
    for _ in range(20):
        busy = busy @ busy  # the copies queue behind this
    out, events = capture(local_model)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(1)
    for event in events:
        event.synchronize()
    for hole in holes(fragment, out):
        hole.zero_()
    assert torch.equal(out.cpu(), before)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_an_adoption_through_staging_buffers_rounds_like_a_cpu(
    dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    model, local_model = local_model_of(dtype)
    fragment = local_model.plan.fragments[0]
    allocate, allocated = local_model.new_buffer, list[Tensor]()

    def new_buffer(length: int) -> Tensor:
        allocated.append(allocate(length))
        return allocated[-1]

    monkeypatch.setattr(local_model, "new_buffer", new_buffer)
    for _ in range(5):
        local_model.overwrite(fragment, torch.randn(fragment.length))
    assert [buffer.is_pinned() for buffer in allocated] == ([True, True] if IS_ASYNCHRONOUS else [])
    public = torch.randn(fragment.length)
    local_model.overwrite(fragment, public)
    span = fragment.spans[0]
    expected = public[span.offset : span.stop].view(span.tensor.shape).to(dtype)
    assert torch.equal(model.get_parameter(span.tensor.name).detach().cpu(), expected)


@pytest.mark.smoke
def test_the_doctor_finds_that_the_device_matches_the_cpu() -> None:
    assert [check.line() for check in check_device("cuda") if check.status != "ok"] == []


def test_a_copy_into_mixed_dtypes_keeps_the_values() -> None:
    targets = [torch.zeros(WIDTH, dtype=dtype, device="cuda") for dtype in (torch.float32, torch.bfloat16)]
    sources = [torch.randn(WIDTH, device="cuda") for _ in targets]
    copy_all(targets, sources)
    for target, source in zip(targets, sources, strict=True):
        assert torch.equal(target, source.to(target.dtype))


def test_a_loss_on_the_device_is_noticed_without_waiting_for_it() -> None:
    watch = LossWatch()
    watch.take(torch.tensor(2.0, device="cuda"))
    at_once = watch.take(torch.tensor(float("nan"), device="cuda"))
    torch.cuda.synchronize()
    assert (at_once, watch.take(None)) == ((True, False) if IS_ASYNCHRONOUS else (False, True))
    assert watch.value == 2.0


def test_a_session_on_a_device_answers_adopts_and_ends() -> None:
    train_in_a_run(nn.Linear(64, 64).cuda())


def test_a_model_that_fsdp2_has_sharded_does_so_too(tmp_path: Path) -> None:
    torch.cuda.set_device(0)
    torch.distributed.init_process_group("nccl", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        model = nn.Linear(64, 64).cuda()
        fully_shard(model)
        train_in_a_run(model)
    finally:
        torch.distributed.destroy_process_group()


def test_two_processes_that_share_a_device_are_one_learner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESH_DEVICE", "cuda:0")
    run_ranks(mesh_training, tmp_path, "ddp")
    captures, adoptions = results(tmp_path, "ddp")[0]["exact"]
    assert captures == adoptions == [True] * (mesh_training.STEPS // 2)


def train_in_a_run(model: nn.Module) -> None:
    def weight() -> Tensor:
        return own_part(model.get_parameter("weight")).cpu().view(-1)

    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    quantized = settings(run="gpu", codec_up="int4", codec_down="int4")
    with running_broker() as address, ManualSyncer(address, quantized) as syncer:
        with join(model, optimizer, address=address, name="me", run="gpu") as session:

            def step() -> bool:
                loss = model(torch.randn(8, 64, device="cuda")).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                return session.step(tokens=8, loss=loss)

            step()
            wait_for_request(session, syncer.request())
            step()
            assert syncer.delta().norm > 0
            new = syncer.merge()
            wait_for_update(session, 0, 1)
            step()
            assert torch.equal(weight(), new[:4096])
            syncer.finish()
            wait_for(lambda: not step(), "the run is over")
        assert torch.equal(weight(), syncer.public[0][:4096])
