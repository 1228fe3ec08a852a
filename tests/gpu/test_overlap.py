"""The host neither stalls its device nor runs far ahead of it. Only the simulator can count waits and transfers."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import ahead_script
import pytest
import torch
from decoupled_diloco.common.tensors.device import synchronize
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.data.row_hashes import RowHasher
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.model.weight_decay import DecayTracker
from decoupled_diloco.learner.session import join
from run import Process
from simulated_gpu.controls import MODE, default_stream_bytes, host_waits, keep_busy
from syncer_run import syncer_run
from torch import nn
from transport import free_port

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(MODE is None, reason="needs the simulator's counters")]


@pytest.mark.smoke
def test_a_step_waits_once_and_fragments_stay_off_the_training_stream(tmp_path: Path) -> None:
    model = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(3))).cuda()
    optimizer, inputs = torch.optim.SGD(model.parameters(), lr=1e-3), torch.randn(8, 256).cuda()
    waits: list[int] = []
    with syncer_run(tmp_path, sync_every=18) as run, join(model, optimizer, address=run.address) as session:

        def train_until(version: int) -> None:
            while min(session.adapter.versions) < version:
                optimizer.zero_grad()
                torch.autograd.backward(loss := model(inputs).square().mean())
                optimizer.step()
                keep_busy(0.02)
                before = host_waits()
                session.step(tokens=8, loss=loss)
                waits.append(host_waits() - before)

        train_until(3)  # past the checks of the first steps, which read the weights
        waits.clear()
        transferred = default_stream_bytes()
        train_until(6)
        transferred = default_stream_bytes() - transferred
    fragments = 3
    if MODE == "cuda":
        # One wait for the previous step. An adoption also waits for a staging buffer, which is normally long free.
        assert min(waits) == 1
        assert max(waits) <= 1 + fragments
        assert transferred <= 4 * len(waits), "only the loss, in 4 bytes"
    else:  # one wait for the step, one for its loss, and a blocking copy for each capture and adoption
        assert min(waits) == 2
        assert max(waits) <= 2 + 2 * fragments


@pytest.mark.smoke
def test_the_decay_of_a_rate_on_the_device_is_tracked_without_waiting_for_it() -> None:
    model = nn.Linear(8, 8, bias=False).cuda()
    model.weight.grad = torch.zeros_like(model.weight)
    optimizer = torch.optim.AdamW(model.parameters(), lr=torch.tensor(0.01).cuda(), weight_decay=0.1)
    tracker = DecayTracker(LocalModel(model, balanced_plan(layout_of(model), 1)))
    tracker.add_optimizer(optimizer)
    for _ in range(10):
        keep_busy(0.02)
        before = host_waits()
        tracker.saw_step(optimizer)
        tracker.end_step(ramp=1.0)
        assert host_waits() - before == (0 if MODE == "cuda" else 1)
        synchronize([model.weight.device])
    (share,) = tracker.capture(0)
    assert 0.0089 < share < 0.01, "at most the first step's rate arrives too late"


def test_rows_on_a_busy_device_are_hashed_later_and_as_on_the_host() -> None:
    batch = [torch.arange(32).view(4, 8), torch.rand(4, 3, 32, 32).bfloat16()]
    on_device = [tensor.cuda() for tensor in batch]
    hasher = RowHasher()
    hasher.add(batch)
    expected = hasher.take().tolist()
    keep_busy(0.5)
    before = host_waits()
    hasher.add(on_device)
    on_device[0].zero_()
    if MODE == "cuda":
        assert not hasher.take().size
    assert host_waits() == before
    synchronize([on_device[0].device])
    assert hasher.take().tolist() == expected
    assert len(expected) == 4


@pytest.mark.parametrize("lead", [1, 8])
def test_a_loop_that_runs_ahead_loses_no_more_work_and_reports_the_step_time(tmp_path: Path, lead: int) -> None:
    options = (
        "--run",
        "it",
        "--steps",
        "150",
        "--sync-every",
        "24",
        "--no-dashboard",
        "--broker-port",
        str(free_port()),
    )
    with Process(tmp_path, "up", *options, "--", sys.executable, ahead_script.__file__, str(lead), "0.2") as run:
        assert run.wait(240) == 0, run.output
    summary = json.loads((tmp_path / "runs/it/summary.json").read_text())
    assert summary["tokens_merged"] / summary["tokens_reported"] >= 0.88
    for learner in summary["learners"]:
        # On a busy machine, a step really takes longer than the device's 0.2 s.
        measured = float((tmp_path / f"{learner['name']}.step-seconds").read_text())
        assert 0.9 * 0.2 <= learner["inner_seconds"] / learner["local_steps"] <= 1.1 * measured
