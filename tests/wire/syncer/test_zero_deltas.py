"""The syncer warns about a learner whose steps do not change the model."""

from __future__ import annotations

from pathlib import Path

import decoupled_diloco
import pytest
import torch
from decoupled_diloco.common.run.metrics import LearnerMetrics
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from logged import logged
from registry_and_redis import learners_of, published
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for


@pytest.mark.parametrize(("last_layer_rate", "warned"), [(0.0, ["me"]), (1e-3, [])])
def test_a_learner_is_reported_once_if_no_fragment_changes(
    tmp_path: Path, last_layer_rate: float, warned: list[str]
) -> None:
    """The averaged statistics of BatchNorm change at any learning rate."""
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1, bias=False))
    optimizer = torch.optim.SGD([{"params": layer.parameters()} for layer in model], lr=0.0)
    optimizer.param_groups[-1]["lr"] = last_layer_rate
    with (
        logged(tmp_path) as events,
        EmbeddedRedis(tmp_path) as redis,
        syncer_run(tmp_path, redis.url, steps=10**6, sync_every=4) as run,
    ):
        with decoupled_diloco.join(model, optimizer, address=run.address, name="me") as session:
            while min(session.adapter.versions) < 4:
                optimizer.zero_grad()
                (model(torch.randn(4, 8)) - torch.randn(4, 1)).square().mean().backward()
                optimizer.step()
                session.step(tokens=4)

            def status() -> LearnerMetrics:
                return learners_of(published(redis.url)).get("me", LearnerMetrics(name="me"))

            steps = session.local_steps
            wait_for(lambda: (status().local_steps or 0) >= steps, "the status is current")
            assert bool(status().zero_deltas) == bool(warned)
        assert [event["learner"] for event in events("zero_deltas")] == warned
