"""A model that fits on its device while it trains also fits in an evaluation, and at the end of the run."""

from __future__ import annotations

import gc
from pathlib import Path

import pytest
import torch
from decoupled_diloco.learner.model.local_model import LocalModel
from decoupled_diloco.learner.session import join
from simulated_gpu.controls import MODE, take_peak_bytes
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(MODE is None, reason="needs the simulator's counters")]

FRAGMENTS = 24
WIDTH = 128


def take_peaks() -> tuple[float, float]:
    """Return the peaks of device memory and of pinned memory, in fragments."""
    fragment_bytes = 4 * WIDTH**2
    return take_peak_bytes("device") / fragment_bytes, take_peak_bytes("pinned") / fragment_bytes


@pytest.mark.parametrize("adopt", ["rebase", "overwrite"])
def test_no_phase_needs_over_two_fragments_more_than_training(
    adopt: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DILOCO_MAY_STOP", "1")
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(FRAGMENTS))).cuda()
    with (
        syncer_run(tmp_path, fragments=FRAGMENTS, sync_every=FRAGMENTS, adopt=adopt, max_lead=0.0) as run,
        join(model, None, address=run.address) as session,
    ):

        def step() -> int:
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(0.01)
            session.step(tokens=1)
            return sum(session.adapter.versions)

        gc.collect()  # the models of earlier tests would count toward training
        torch.cuda.synchronize()
        take_peaks()
        wait_for(lambda: step() >= FRAGMENTS // 2, "some fragments are merged")
        training = take_peaks()
        with session.global_weights():
            pass
        evaluation = take_peaks()
        assert session.stop_run()
        ending = take_peaks()

        assert training[0] > FRAGMENTS, "the model and its copies are counted"
        for device, pinned in (evaluation, ending):
            assert device <= training[0] + 2
            assert pinned <= training[1] + 2
        assert all(session.adapter.versions), "every final request was answered"
        local_model = LocalModel(model, session.adapter.plan)
        for fragment, final in zip(session.adapter.plan.fragments, run.store.model.public, strict=True):
            assert torch.equal(local_model.vector(fragment), final)
