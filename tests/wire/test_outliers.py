"""Unlike learners on real sockets: what is merged, and who is told."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import decoupled_diloco
import pytest
import torch
from decoupled_diloco import DataOptions
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.monitor.read_status import RunSource
from deployment import join_deployed
from logged import logged
from registry_and_redis import learners_of, published
from syncer_run import syncer_run
from torch import nn
from waiting import wait_for


class Learners:
    """Learners that step in turn. Each step adds the learner's rate to every weight."""

    def __init__(self, stack: ExitStack, address: str, rates: dict[str, float], **options: dict[str, Any]) -> None:
        self.rates, self.models = rates, {name: nn.ParameterList(torch.zeros(128) for _ in "abc") for name in rates}
        self.sessions = {
            name: stack.enter_context(
                join_deployed(model, None, address=address, name=name, notice_seconds=0, **options.get(name, {}))
            )
            for name, model in self.models.items()
        }

    def step(self, tokens: dict[str, int] | None = None) -> None:
        for name, session in self.sessions.items():
            for parameter in self.models[name].parameters():
                parameter.data += self.rates[name]
            session.step(tokens=(tokens or {}).get(name, 1))


def test_a_mistyped_rate_is_clipped_and_named_in_redis_the_status_and_the_learners_log(tmp_path: Path) -> None:
    with (
        logged(tmp_path) as events,
        EmbeddedRedis(tmp_path) as redis,
        syncer_run(tmp_path, redis.url, steps=10**6, sync_every=4, quorum=3) as run,
        ExitStack() as stack,
    ):
        learners = Learners(stack, run.address, {"a": 1, "b": 1, "wild": 1e4})
        source = RunSource(run.settings.run, redis.url)

        def is_reported() -> bool:
            learners.step()
            return len(events("outlier")) == 2 and any(alert.kind == "outlier" for alert in source.read().alerts)

        wait_for(is_reported, "the syncer and the learner log it", pause_seconds=0.02)
        assert [event["learner"] for event in events("outlier")] == ["wild", "wild"]
        rows = learners_of(published(redis.url))
        assert [name for name, row in rows.items() if row.outlier_reason] == ["wild"]
        shares = {name: row.weight_share for name, row in rows.items() if row.weight_share is not None}
        assert shares["wild"] < 0.01
        assert shares["a"] + shares["b"] > 0.99
        sound = learners.sessions["a"]
        with sound.global_weights():
            assert 0 < float(learners.models["a"][0].detach().max()) < 1.5 * sound.local_steps


@pytest.mark.parametrize("is_declared", [True, False], ids=["private data", "different hashes"])
def test_sites_are_weighted_by_their_datasets_and_not_by_their_batches(tmp_path: Path, is_declared: bool) -> None:
    with (
        EmbeddedRedis(tmp_path) as redis,
        syncer_run(tmp_path, redis.url, steps=10**6, sync_every=4, quorum=2, max_lead=0.0) as run,
        ExitStack() as stack,
    ):
        sizes = {
            name: {"job": decoupled_diloco.Job(dataset_size=size)}
            | {"data": DataOptions(private=True) if is_declared else DataOptions(hash=name)}
            for name, size in (("large", 900), ("small", 100))
        }
        learners = Learners(stack, run.address, {"large": 1, "small": 1}, **sizes)

        def shares() -> dict[str, float | None] | None:
            learners.step(tokens={"small": 64})
            status = published(redis.url)
            has_merged = (status.run.merges or 0) >= 20
            return {row.name: row.weight_share for row in status.learners} if has_merged else None

        found = wait_for(shares, "merges", pause_seconds=0.02)
        assert found == pytest.approx({"large": 0.9, "small": 0.1}, abs=0.05)


def test_a_learner_that_diverges_stays_named_after_it_has_left(tmp_path: Path) -> None:
    with syncer_run(tmp_path, steps=10**6) as run:
        model = nn.ParameterList(torch.zeros(128) for _ in "abc")

        def train() -> None:
            with decoupled_diloco.join(model, None, address=run.address, name="me") as session:
                wait_for(lambda: not session.step(tokens=1, loss=float("nan")), "it diverges")

        with pytest.raises(decoupled_diloco.Diverged):
            train()
        wait_for(lambda: run.rounds.members.by_name["me"].state == "left", "it leaves")
    (row,) = json.loads(next(tmp_path.rglob("summary.json")).read_text())["learners"]
    assert "diverged" in row["outlier_reason"]
    assert row["diverged"] is True


@pytest.mark.parametrize("should_fall", [True, False])
def test_the_first_learner_declares_whether_the_loss_should_fall(tmp_path: Path, should_fall: bool) -> None:
    with syncer_run(tmp_path, steps=10**6) as run, ExitStack() as stack:
        options = {"a" if should_fall else "b": {"loss_should_fall": True}}
        learners = Learners(stack, run.address, {"a": 1, "b": 1}, **options)

        def has_merged() -> bool:
            learners.step()
            return all(run.versions)

        wait_for(has_merged, "every fragment is merged")
        run.crash()
        run.start()
        status = wait_for(lambda: run.core.status.latest, "it has recovered")
        assert status is not None
        assert status.run.loss_should_fall is should_fall
    assert json.loads((tmp_path / "summary.json").read_text())["loss_should_fall"] is should_fall
