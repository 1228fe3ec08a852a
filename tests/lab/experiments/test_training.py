"""Each method trains; comparisons can be interrupted and killed."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from comparison_cells import OURS, PAIR, TASK, THEIRS
from decoupled_diloco.common.config import RunSettings
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.tensors.digests import digest
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Joined, PublicFragment
from decoupled_diloco.recipes.catalogue import make_task
from diloco_lab.experiments.ablations import Ablation
from diloco_lab.experiments.methods import METHODS, Cell, streams, train
from diloco_lab.experiments.runner import run
from diloco_lab.simulator.learners import DetachedLink, TaskTrainee
from diloco_lab.simulator.settings import ClusterPlan, FailureModel, batch_tokens
from diloco_lab.simulator.virtual_run import in_cluster, training_run, version_zero
from facts import raises_with


def detached(kind: type[TaskTrainee], settings: RunSettings) -> TaskTrainee:
    """A learner that has just joined at version 0, without a network."""
    task, model = make_task(TASK), version_zero(settings, make_task(TASK))
    public = tuple(PublicFragment(0, vector, digest(vector)) for vector in model.public)
    joined = Joined(model.plan, settings, None, 1, 0, public, model.static)
    return kind(DetachedLink(Identity(run="", name="a", incarnation=1, layout=model.plan.layout)), joined, task)


@pytest.mark.parametrize(
    "cell",
    [
        THEIRS,
        replace(THEIRS, method="lone"),
        replace(OURS, method="synchronous"),
        OURS,
        replace(OURS, variant=Ablation(merge="mean")),
        replace(OURS, method="synchronous", cluster={"chips": 2_400_000}, equal_time=True),
        replace(OURS, cluster={"late": 2, "late_seconds": 12.0}),
        replace(THEIRS, cluster={"late": 2, "late_seconds": 12.0}),
        replace(OURS, cluster={"absent": 0.3, "absence_seconds": 3}),
        replace(OURS, cluster={"chips": 2_400_000}),
    ],
    ids=lambda cell: f"{cell.method} {dict(cell.cluster)} {dict(cell.settings)} {cell.variant.merge}",
)
def test_every_method_trains_and_is_a_function_of_its_seed(cell: Cell) -> None:
    first, again = train(cell, 1), train(cell, 1)
    assert first == again
    assert first.val_b < 5.4, "better than what it began with, 5.55"
    assert first.tokens > 0


@pytest.mark.parametrize(
    "cluster", [{"absent": 0.5, "absence_seconds": 5.0}, {"slowest": 2.0, "stragglers": 1}, {"chips": 2_400_000}]
)
@pytest.mark.slow
def test_equal_tokens_are_merged_whoever_is_away_or_slow(cluster: dict[str, Any]) -> None:
    there = replace(OURS, steps=96)
    away = replace(there, cluster=cluster)
    everything, less, equal = (train(c, 1) for c in (there, away, replace(away, equal_tokens=True)))
    assert less.tokens_merged < 0.97 * everything.tokens_merged
    assert math.isclose(equal.tokens_merged, everything.tokens_merged, rel_tol=0.02)


@pytest.mark.slow
def test_a_virtual_run_trains_on_as_many_tokens_as_the_other_methods() -> None:
    cell = replace(OURS, steps=48, settings={"sync_every": 24})
    counts = {method: train(replace(cell, method=method), 0).tokens for method in METHODS if method != "lone"}
    counts["decoupled"] += batch_tokens(TASK)  # the pacer stops one step before the other learner
    assert set(counts.values()) == {2 * 48 * batch_tokens(TASK)}, counts


def test_a_learner_that_lost_slices_works_on_its_share_on_average() -> None:
    trainee = detached(TaskTrainee, OURS.run_settings(0))
    for _ in range(10):
        trainee.begin_step(0.9)
        trainee.end_step()
    assert trainee.session.adapter.tokens == 0.9 * 10 * batch_tokens(TASK)
    trainee.close()


def test_learners_that_come_late_shorten_a_run_of_as_many_tokens_and_make_batches_larger() -> None:
    joined = replace(OURS, steps=18, cluster={"late": 2, "late_seconds": 12.0})
    ours, theirs, alone = (train(c, 0) for c in (joined, replace(joined, method="data-parallel"), OURS))
    assert theirs.tokens == (12 * 2 + 6 * 4) * batch_tokens(TASK)
    assert math.isclose(ours.tokens, alone.tokens, rel_tol=0.1)
    assert ours.metrics["virtual_seconds"] < 0.85 * alone.metrics["virtual_seconds"]


def test_the_plain_mean_gives_a_different_model() -> None:
    cell = replace(OURS, settings={})  # with this many fragments, tensors that are merged by the mean are cut
    assert train(cell, 0).val_b != train(replace(cell, variant=Ablation(merge="mean")), 0).val_b


def test_a_virtual_run_sends_about_half_a_byte_per_parameter_cycle_and_direction() -> None:
    sent = [train(replace(OURS, steps=steps), 1).metrics["bytes_sent"] for steps in (24, 48)]
    assert sent[1] - sent[0] == pytest.approx(43_200 * 0.516 * 4 * 2 * OURS.learners, rel=0.05)


def test_one_synchronous_learner_is_a_lone_one() -> None:
    exact = {"codec_up": "f32", "codec_down": "f32", "sync_every": 6}
    synchronous = replace(OURS, method="synchronous", learners=1, settings=exact)
    lone = replace(OURS, method="lone")
    assert math.isclose(train(synchronous, 0).val_b, train(lone, 0).val_b, rel_tol=1e-4)


def test_all_methods_draw_the_same_data_for_a_seed() -> None:
    task, drawn = make_task(TASK), list[torch.Tensor]()

    class Drawing(TaskTrainee):
        def __init__(self, *given: Any) -> None:
            super().__init__(*given)
            drawn.append(next(self._batches)[0])

    virtual = training_run(OURS.run_settings(5), task)
    virtual.trainee_of = lambda link, joined: Drawing(link, joined, task)
    in_cluster(virtual, ClusterPlan(), FailureModel()).run()
    plain = [next(stream)[0] for stream in streams(task, 5, 2)]
    others = [next(stream)[0] for stream in streams(task, 6, 2)]
    assert all(torch.equal(one, other) for one, other in zip(drawn, plain, strict=True))
    assert not any(torch.equal(one, other) for one, other in zip(drawn, others, strict=True))


def test_a_text_that_is_too_small_to_hold_anything_out_judges_nobody(tmp_path: Path) -> None:
    (tmp_path / "small.txt").write_text("all that there is, " * 9)
    with raises_with(SettingError, "small.txt", "held-out", "--data"):
        run(PAIR, tmp_path, data=tmp_path / "small.txt", seeds=1, jobs=1, minutes=math.inf, report=lambda _: None)


@pytest.mark.parametrize(
    ("changes", "idle"),
    [
        ({"method": "lone", "cluster": {"late": 1}}, "late"),
        ({"method": "synchronous", "cluster": {"absent": 0.1}}, "absent"),
        ({"method": "data-parallel", "equal_tokens": True}, "equal_tokens"),
    ],
)
def test_what_would_be_ignored_in_a_cell_is_an_error(changes: dict[str, Any], idle: str) -> None:
    with raises_with(SettingError, idle, changes["method"]):
        replace(OURS, **changes)


def test_another_setting_is_another_cell_and_a_default_that_is_spelled_out_is_not() -> None:
    others = [
        replace(OURS, settings={"sync_every": 7}),
        replace(OURS, cluster={"absent": 0.1}),
        replace(OURS, task=replace(TASK, inner_lr=1.0)),
        replace(OURS, name="another"),
    ]
    assert len({cell.identity for cell in [OURS, *others]}) == 5
    assert OURS.identity == replace(OURS, settings={**OURS.settings, "outer_lr": 1.0}, learners=2).identity
