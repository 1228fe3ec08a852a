"""Which weights a script evaluates. Each step adds 1 to every weight, so their values count the steps in them."""

from __future__ import annotations

from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import pytest
from decoupled_diloco import Job
from decoupled_diloco.adapters.evaluation import EvaluationWeights
from decoupled_diloco.learner.state.identity import Script
from diloco_lab.simulator.network import VirtualStorage
from logged import logged
from scripted_run import Learner, Run

INTERVAL = 100
STEPS = 800


class Evaluation(NamedTuple):
    steps_in_weights: float
    is_global: bool


def steps_in(me: Learner) -> float:
    return fmean(float(parameter.data[0]) for parameter in me.model.parameters())


def evaluate_regularly(me: Learner) -> list[Evaluation]:
    weights = EvaluationWeights(me.session)
    evaluations = []
    while not me.train(0.1, range(INTERVAL)).finished:
        local = steps_in(me)
        with weights.for_evaluation():
            evaluated = steps_in(me)
        with weights.for_checkpoint():
            assert steps_in(me) == evaluated
        assert steps_in(me) == local
        with me.session.global_weights():
            assert steps_in(me) < local
        evaluations.append(Evaluation(evaluated, is_global=evaluated != local))
        me.session.log(eval_loss=1 / evaluated)
    return evaluations


def evaluations_of(*, outage_seconds: float = 0, shared_data: bool = True, **settings: Any) -> list[Evaluation]:
    run = Run(2, storage=VirtualStorage(0.01), steps=STEPS, flatten_gain=0.0, **settings)
    learners = [run.add(name, Script(Job(steps=STEPS), shared_data), evaluate_regularly) for name in "ab"]
    if outage_seconds:
        run.network.at(21, partial(run.network.kill_syncer, outage_seconds))
    run.finish(*learners)
    evaluations: Any = learners[0].outcome.result()
    assert len(evaluations) >= 7
    return list(evaluations)


@pytest.mark.parametrize("shared_data", [True, False])
def test_fresh_global_weights_are_evaluated(shared_data: bool) -> None:
    assert all(evaluation.is_global for evaluation in evaluations_of(sync_every=24, shared_data=shared_data))


@pytest.mark.parametrize(
    "options", [{"sync_every": 400}, {"sync_every": 100}, {"sync_every": 24, "outage_seconds": 25}]
)
def test_each_evaluation_has_at_least_half_of_the_new_steps(options: dict[str, Any]) -> None:
    steps = [0, *(evaluation.steps_in_weights for evaluation in evaluations_of(**options))]
    assert min(later - earlier for earlier, later in pairwise(steps)) >= 0.45 * INTERVAL


def test_the_global_weights_return_after_an_outage() -> None:
    evaluations = evaluations_of(sync_every=24, outage_seconds=25)
    assert [evaluation.is_global for evaluation in evaluations[:6]] == [True, True, False, False, True, True]


def test_a_private_site_stays_with_its_local_weights_and_warns(tmp_path: Path) -> None:
    with logged(tmp_path) as events:
        evaluations = evaluations_of(sync_every=24, outage_seconds=25, shared_data=False)
    assert [evaluation.is_global for evaluation in evaluations[:6]] == [True, True, False, False, False, False]
    assert len(events("evaluations_are_local")) == 2


def test_the_loss_of_local_weights_does_not_choose_the_best_checkpoint() -> None:
    def script(me: Learner) -> None:
        me.train(0.1, range(10))
        with EvaluationWeights(me.session).for_evaluation():
            me.session.log(eval_loss=0.1)
        with me.session.global_weights():
            me.session.log(eval_loss=0.5)
        assert {row[2] for row in me.link.mailbox.metrics.unconfirmed()["evaluations"]} == {0.5}
        me.train()

    run = Run(1, steps=50, sync_every=400)
    run.finish(run.add("a", Job(steps=50), script))
