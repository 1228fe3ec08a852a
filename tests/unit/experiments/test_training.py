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
from decoupled_diloco.experiments.ablation_variants import Ablation, RetainingTrainee
from decoupled_diloco.experiments.methods import METHODS, Cell, initial_model, streams, train
from decoupled_diloco.experiments.runner import run
from decoupled_diloco.experiments.suite_types import H
from decoupled_diloco.learner.state.identity import Identity
from decoupled_diloco.learner.state.mailbox import Arrival, Joined, PublicFragment
from decoupled_diloco.learner.task.catalogue import make_task
from decoupled_diloco.simulator.learners import DetachedLink, TaskTrainee
from decoupled_diloco.simulator.settings import ClusterPlan, FailureModel
from decoupled_diloco.simulator.virtual_run import in_cluster, training_run, version_zero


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
        replace(OURS, variant=Ablation(merge="mean", feedback=False, warm_steps=3, warm_lr=1e-3)),
        replace(
            OURS,
            settings={**OURS.settings, "outer_momentum": 0.9},
            variant=Ablation(outer_lr_end=0.5, momentum_warmup=0.5),
        ),
        replace(OURS, method="synchronous", variant=Ablation(sync_every_end=12)),
        replace(
            OURS,
            settings={**OURS.settings, "adopt": "rebase"},
            variant=Ablation(keeps=True),
            cluster={"slowest": 3.0, "stragglers": 1},
        ),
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
def test_equal_tokens_are_merged_whoever_is_away_or_slow(cluster: dict[str, Any]) -> None:
    there = replace(OURS, steps=96)
    away = replace(there, cluster=cluster)
    everything, less, equal = (train(c, 1) for c in (there, away, replace(away, equal_tokens=True)))
    assert less.tokens_merged < 0.97 * everything.tokens_merged
    assert math.isclose(equal.tokens_merged, everything.tokens_merged, rel_tol=0.02)


def test_a_virtual_run_trains_on_as_many_tokens_as_the_other_methods() -> None:
    cell = replace(OURS, steps=48, settings={"sync_every": H})
    counts = {method: train(replace(cell, method=method), 0).tokens for method in METHODS if method != "lone"}
    assert set(counts.values()) == {2 * 48 * TASK.tokens_per_step}, counts


def test_a_learner_that_lost_slices_works_on_its_share_on_average() -> None:
    trainee = detached(TaskTrainee, OURS.run_settings(0))
    for _ in range(10):
        trainee.begin_step(0.9)
        trainee.end_step()
    assert trainee.session.tokens == 0.9 * 10 * TASK.tokens_per_step
    trainee.close()


def test_learners_that_come_late_shorten_a_run_of_as_many_tokens_and_make_batches_larger() -> None:
    joined = replace(OURS, steps=18, cluster={"late": 2, "late_seconds": 12.0})
    ours, theirs, alone = (train(c, 0) for c in (joined, replace(joined, method="data-parallel"), OURS))
    assert theirs.tokens == (12 * 2 + 6 * 4) * TASK.tokens_per_step
    assert math.isclose(ours.tokens, alone.tokens, rel_tol=0.1)
    assert ours.figures["virtual_seconds"] < 0.85 * alone.figures["virtual_seconds"]


def test_a_warm_start_is_a_lone_learner_s_model_and_all_methods_have_the_same() -> None:
    warm = Ablation(warm_steps=5, warm_lr=1e-3)
    faster = replace(THEIRS, variant=warm, task=replace(TASK, inner_lr=0.1))
    cold, ours, theirs = (
        initial_model(c, 0, make_task(c.task)).state_dict() for c in (OURS, replace(OURS, variant=warm), faster)
    )
    assert all(torch.equal(ours[name], theirs[name]) for name in ours)
    assert not all(torch.equal(ours[name], cold[name]) for name in ours)


def test_the_outer_step_changes_over_the_run_as_its_variant_says() -> None:
    settings = RunSettings(outer_lr=1.0, outer_momentum=0.8)
    assert Ablation().outer(settings, 0.3) is settings
    falls = Ablation(outer_lr_end=0.5, momentum_warmup=0.5)
    seen = [(s.outer_lr, s.outer_momentum) for s in (falls.outer(settings, f) for f in (0.0, 0.25, 0.5, 1.0))]
    assert seen == [(1.0, 0.0), (0.875, 0.4), (0.75, 0.8), (0.5, 0.8)]
    assert [Ablation(sync_every_end=48).sync_every(settings, f) for f in (0.0, 0.5, 1.0)] == [24, 36, 48]


def test_each_variant_of_the_merge_gives_another_model() -> None:
    cell = replace(OURS, settings={**OURS.settings, "outer_momentum": 0.5})
    variants = (
        Ablation(),
        Ablation(merge="mean"),
        Ablation(feedback=False),
        Ablation(outer_lr_end=0.5),
        Ablation(momentum_warmup=0.5),
    )
    assert len({train(replace(cell, variant=variant), 0).val_b for variant in variants}) == len(variants)


def test_a_learner_that_had_no_part_in_a_merge_keeps_its_progress_where_that_is_tried() -> None:
    settings = replace(OURS, settings={**OURS.settings, "adopt": "rebase"}).run_settings(0)
    keeps = detached(RetainingTrainee, settings)
    exchange, fragment = keeps.session._exchange, keeps.session.plan.fragments[0]
    keeps.begin_step(1.0)
    keeps.end_step()
    before, trained = exchange.local_model.vector(fragment).clone(), exchange.counters.fragments[0].since
    new = PublicFragment(1, exchange.public[0].vector + 1.0, "")
    exchange.adopt([Arrival(0, 1, new)], reset=False)
    after = exchange.local_model.vector(fragment)
    inside = torch.cat([torch.arange(span.offset, span.stop) for span in fragment.spans])
    assert torch.allclose(after[inside], (before + 1.0)[inside])
    assert exchange.counters.fragments[0].since == trained, "what it did counts for the next merge"
    keeps.close()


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
    with pytest.raises(SettingError, match="too small for a held-out part"):
        run(PAIR, tmp_path, data=tmp_path / "small.txt", seeds=1, jobs=1, minutes=math.inf, report=lambda _: None)


@pytest.mark.parametrize(
    ("changes", "idle"),
    [
        ({"method": "lone", "cluster": {"late": 1}}, "late has no effect on lone"),
        ({"method": "synchronous", "variant": Ablation(feedback=False)}, "feedback has no effect on synchronous"),
        ({"method": "data-parallel", "equal_tokens": True}, "equal_tokens has no effect on data-parallel"),
        ({"variant": Ablation(sync_every_end=48)}, "sync_every_end has no effect on decoupled"),
        ({"variant": Ablation(keeps=True)}, "keeps has no effect on decoupled"),
    ],
)
def test_what_would_be_ignored_in_a_cell_is_an_error(changes: dict[str, Any], idle: str) -> None:
    with pytest.raises(SettingError, match=idle):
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
