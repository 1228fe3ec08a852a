"""Virtual runs: the same seed gives the same run; what is far, slow, absent or too few is as in a real one."""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from decoupled_diloco.common.config import RunSettings, TaskSettings
from decoupled_diloco.common.errors import Diverged, Malformed, SettingError
from decoupled_diloco.common.net.messages import Delta, Message, Plane
from decoupled_diloco.learner.state.mailbox import Arrival, Mailbox
from decoupled_diloco.recipes.catalogue import make_task
from decoupled_diloco.syncer.rounds.types import Contribution
from decoupled_diloco.syncer.status.advice import describe_harmful_loss
from diloco_lab.simulator.failures import Stretch
from diloco_lab.simulator.learner_lifetimes import VirtualMember, members_of, steady, step_seconds_of
from diloco_lab.simulator.network import NetworkPath, VirtualLink
from diloco_lab.simulator.replay import replay_decisions
from diloco_lab.simulator.settings import ClusterPlan, FailureModel, batch_tokens
from diloco_lab.simulator.tape_reader import read_tape
from diloco_lab.simulator.virtual_run import RunOutcome, VirtualRun, counting_run, in_cluster, run, training_run
from hypothesis import example, given, settings
from hypothesis import strategies as st
from searching import examples
from torch import Tensor

TASK = TaskSettings(layers=1, width=32, sequence_length=32, batch_sequences=2)


def counting(
    members: Sequence[VirtualMember], tape: Path | None = None, latency_seconds: float = 0.01, **changes: Any
) -> VirtualRun:
    chosen = RunSettings(**({"steps": 60, "sync_every": 6, "fragments": 3} | changes))
    made = counting_run(chosen, 10_000, 10, tape=tape)
    made.members, made.path = members, NetworkPath(latency_seconds=latency_seconds)
    return made


def counted(members: Sequence[VirtualMember], tape: Path | None = None, **changes: Any) -> RunOutcome:
    return counting(members, tape, **changes).run()


def alone(*step_seconds: float) -> list[VirtualMember]:
    return [VirtualMember(f"l{i}", [(steady(seconds), math.inf)]) for i, seconds in enumerate(step_seconds)]


def trained(plan: ClusterPlan, seed: int = 0, tape: Path | None = None, **changes: Any) -> dict[str, Any]:
    chosen = RunSettings(**({"steps": 16, "sync_every": 4, "fragments": 4, "seed": seed} | changes))
    return run(plan, chosen, TASK, FailureModel(), tape=tape)


def lines(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in sorted(folder.iterdir())}


# --- a function of its seed ------------------------------------------------------------------------------------------
@settings(max_examples=examples(10))
@given(
    st.integers(0, 1000),
    st.builds(
        lambda absent, **more: ClusterPlan(absent=absent, absence_seconds=9.0 if absent else 60.0, **more),
        learners=st.integers(1, 5),
        slowest=st.sampled_from([1.0, 1.7, 10.0]),
        absent=st.sampled_from([0.0, 0.3, 0.6]),
        latency_seconds=st.sampled_from([0.0, 0.3, 2.0]),
    ),
)
@example(975, ClusterPlan(learners=1, slowest=1.0, absent=0.6, absence_seconds=9.0, latency_seconds=2.0))
@pytest.mark.slow
def test_the_same_seed_gives_the_same_tape_and_the_tape_the_same_decisions(
    tmp_path_factory: pytest.TempPathFactory, seed: int, plan: ClusterPlan
) -> None:
    tapes = []
    for _ in range(2):
        tape = tmp_path_factory.mktemp("tape")
        members = members_of(plan, FailureModel(), seed, 50_000)
        outcome = counted(members, tape, latency_seconds=plan.latency_seconds, seed=seed)
        tapes.append(tape)
    assert lines(tapes[0]) == lines(tapes[1])
    replayed = replay_decisions(read_tape(tapes[0]))
    assert replayed.complete
    assert replayed.merges == outcome.metrics.merges
    if not replayed.merges:  # possible only if every learner is killed before a round trip and a cycle have passed
        assert plan.absent
        assert "100% of the training was lost" in describe_harmful_loss(outcome.metrics)
    # A run skips rounds if its learners are absent, or if a round trip takes most of the sync interval.
    if not plan.absent and plan.latency_seconds < 1:
        assert replayed.merges >= 20


def test_a_trained_run_has_the_bits_of_its_seed_and_another_seed_others(tmp_path: Path) -> None:
    plan = ClusterPlan(learners=2, slowest=1.5)
    told = [trained(plan, seed, tmp_path / str(n)) for n, seed in enumerate((3, 3, 4))]
    assert told[0]["model_hash"] == told[1]["model_hash"] != told[2]["model_hash"]
    assert lines(tmp_path / "0") == lines(tmp_path / "1") != lines(tmp_path / "2")
    assert told[0]["val_loss_last"] < told[0]["val_loss_first"]


# --- what happens in it ----------------------------------------------------------------------------------------------
def test_equal_learners_are_in_every_round_and_the_run_lasts_as_long_as_its_steps() -> None:
    outcome = counted(alone(1.0, 1.0, 1.0))
    assert outcome.metrics.merge_participation == 1.0
    assert outcome.metrics.uptime == 1.0
    assert 60 <= outcome.virtual_seconds < 66
    total = vars(outcome.metrics)
    assert total["tokens_reported"] == total["tokens_merged"] + total["tokens_lost"]


def test_equal_learners_that_answer_at_one_moment_are_all_merged_without_any_grace() -> None:
    outcome = counted(alone(1.0, 1.0, 1.0, 1.0), grace_seconds=0.0)
    assert outcome.metrics.merge_participation == 1.0
    pacer, *others = (row.tokens_merged or 0 for row in outcome.learners)
    assert len(set(others)) == 1
    assert 0 <= others[0] - pacer <= 10, "they end one step after the pacer"


def test_a_learner_that_joins_late_knows_at_once_how_far_the_run_is(tmp_path: Path) -> None:
    chosen = RunSettings(steps=30, sync_every=4, fragments=4)
    members = [*alone(1.0), VirtualMember("late", [(steady(1.0, begins=20.0), math.inf)])]
    made = training_run(chosen, make_task(TASK), tape=tmp_path)
    made.members, made.path = members, NetworkPath(latency_seconds=3.0)
    made.run()
    (life,) = [f for (name, _), f in read_tape(tmp_path).learners.items() if name == "late"]
    told = [row["progress"] for row in life.rows if "progress" in row]
    assert told[0] > 1, "with a network of 3 s the run itself is slow"


def test_deltas_of_many_steps_are_plausible_beside_those_of_the_first() -> None:
    """Eight learners fill what is usual with their first step or two, at the lowest learning rate."""
    chosen = RunSettings(steps=90, sync_every=72, fragments=12)
    tiny = replace(TASK, sequence_length=8, batch_sequences=1)
    assert run(ClusterPlan(learners=8), chosen, tiny, FailureModel())["uptime"] == 1.0


def test_a_model_that_is_not_finite_is_reset_and_then_given_up() -> None:
    task = replace(TASK, inner_lr=1e30)
    with pytest.raises(Diverged):
        run(ClusterPlan(), RunSettings(steps=16, sync_every=4, fragments=4), task, FailureModel())


def test_no_round_leaves_tensors_to_the_garbage_collector() -> None:
    """Python collects reference cycles only after hundreds of merges, each with the deltas of all learners."""

    def collected(steps: int) -> int:
        """Tensors in reference cycles after a run: those of learners that have ended, however long it was."""
        made = training_run(RunSettings(steps=steps, sync_every=4, fragments=4), make_task(TASK))
        made.members = alone(1.0, 1.0)
        gc.collect()
        gc.set_debug(gc.DEBUG_SAVEALL)
        try:
            made.run()
            gc.collect()
            return sum(isinstance(each, Tensor) for each in gc.garbage)
        finally:
            gc.set_debug(0)
            gc.garbage.clear()

    assert collected(8) == collected(32)


def test_a_learner_at_half_speed_takes_part_and_delays_no_other() -> None:
    outcome = counted(alone(1.0, 1.0, 2.0))
    assert outcome.virtual_seconds < 70
    slow = next(vars(row) for row in outcome.learners if row.name == "l2")
    assert slow["tokens_merged"] > 0.3 * max(row.tokens_merged or 0 for row in outcome.learners)


def test_answers_that_are_long_under_way_are_merged() -> None:
    outcome = counted(alone(1.0, 1.0), latency_seconds=10.0, quorum=2, steps=300)
    assert (outcome.metrics.merges or 0) >= 30


def test_a_far_learner_delays_the_final_model_by_one_round_trip() -> None:
    """The last round of one fragment has only the steps that the far learner took during the previous merge."""
    plan = ClusterPlan(learners=3, machines="3:rtt_ms=8000")
    outcome = in_cluster(counting((), sync_every=24, fragments=12), plan, FailureModel()).run()
    assert outcome.virtual_seconds == pytest.approx(60 + 8, abs=2)


def test_a_pause_between_two_steps_passes_for_a_long_step_as_in_a_real_loop(tmp_path: Path) -> None:
    def with_a_pause() -> Iterator[Stretch]:
        for number in count():
            start = number * 1.0 + (3.0 if number >= 20 else 0.0)
            yield Stretch(start, start + 1.0, 1.0, 1.0)

    outcome = counted([VirtualMember("l0", [(with_a_pause(), math.inf)])], tmp_path)
    assert outcome.goodput == pytest.approx(1 - 3.0 / outcome.virtual_seconds, abs=0.02)
    reports = [row["heartbeat"] for row in read_tape(tmp_path).syncer.rows if row["what"] == "heartbeat"]
    assert {row["session_seconds"] for row in reports} == {0.0}
    assert max(row["step_seconds"] for row in reports) == pytest.approx(1.0 + 0.2 * 3.0)


def test_a_learner_that_comes_late_is_allocated_from_then_on() -> None:
    late = ClusterPlan(learners=2, late=2, late_seconds=30.0)
    assert counted(members_of(late, FailureModel(), 0, 5000)).goodput == pytest.approx(1.0, abs=0.02)


def test_a_learner_that_is_refused_three_times_for_what_it_sends_starts_over(monkeypatch: pytest.MonkeyPatch) -> None:
    made = counting(alone(1.0, 1.0))
    refused: list[Delta] = []
    resets: list[list[int]] = []
    assemble, deliver = made.store.assemble, Mailbox.deliver

    def refuse(delta: Delta, live: list[str]) -> Contribution | None:
        if delta.name == "l1" and len(refused) < 6:
            refused.append(delta)
            raise Malformed("scale")
        return assemble(delta, live)

    def deliver_too(self: Mailbox, arrivals: Sequence[Arrival], *, reset: bool = False) -> None:
        if reset:
            resets.append([arrival.fragment for arrival in arrivals])
        deliver(self, arrivals, reset=reset)

    monkeypatch.setattr(made.store, "assemble", refuse)
    monkeypatch.setattr(Mailbox, "deliver", deliver_too)
    right, wrong = made.run().learners
    assert resets == 2 * [[0, 1, 2]]
    assert 0 < (wrong.tokens_merged or 0) < (right.tokens_merged or 0)


@pytest.mark.parametrize("adopt", ["overwrite", "rebase"])
@pytest.mark.parametrize(
    "apart",
    [{"slowest": 2.0}, {"absent": 0.3, "absence_seconds": 10.0}, {"latency_seconds": 0.2, "megabit": 0.5}],
    ids=str,
)
def test_a_run_that_only_counts_merges_what_a_trained_one_does(adopt: str, apart: dict[str, Any]) -> None:
    """What comparisons at equal merged tokens rest on."""
    chosen, plan = RunSettings(steps=72, sync_every=6, fragments=3, adopt=adopt), ClusterPlan(learners=3, **apart)
    real = training_run(chosen, make_task(TASK))
    both = real, counting_run(chosen, real.store.model.plan.parameters, batch_tokens(TASK))
    outcomes = [in_cluster(made, plan, FailureModel()).run() for made in both]
    names = ("merges", "tokens_reported", "tokens_merged", "merge_participation", "useful_share")
    first, second = ({name: getattr(outcome.metrics, name) for name in names} for outcome in outcomes)
    # fragments of unequal size weigh unequally in what is merged
    assert {**first, "tokens_merged": 0, "useful_share": 0} == {**second, "tokens_merged": 0, "useful_share": 0}
    assert first["useful_share"] == pytest.approx(second["useful_share"], abs=0.01)


def test_a_tape_of_a_run_that_only_counts_has_its_end(tmp_path: Path) -> None:
    counted(alone(1.0), tmp_path)
    assert replay_decisions(read_tape(tmp_path)).complete


def test_below_the_quorum_the_run_waits_for_who_comes_back() -> None:
    members = [*alone(1.0), VirtualMember("l9", [(steady(1.0), 10.0), (steady(1.0, begins=40.0), math.inf)])]
    outcome = counted(members, quorum=2)
    assert outcome.virtual_seconds > 80
    assert outcome.metrics.merge_participation == 1.0


def test_a_learner_that_is_absent_comes_back_as_another_and_less_is_merged() -> None:
    whole, holed = ClusterPlan(learners=3), ClusterPlan(learners=3, absent=0.4, absence_seconds=7)
    everything, rest = (vars(counted(members_of(p, FailureModel(), 1, 5000)).metrics) for p in (whole, holed))
    assert rest["tokens_merged"] < 0.9 * everything["tokens_merged"]


def test_chips_fail_and_their_learners_work_with_what_is_left() -> None:
    plan = ClusterPlan(learners=4, chips=2_400_000, cost_only=True)
    told = run(plan, RunSettings(steps=200), TASK, FailureModel())
    steady_tokens = told["virtual_seconds"] / FailureModel().step_seconds * batch_tokens(TASK) * 4
    assert 0.5 * steady_tokens < told["tokens_reported"] < 0.97 * steady_tokens


# --- what cannot be --------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("cost_only", [True, False])
def test_what_cannot_be_leaves_no_tape_behind(tmp_path: Path, *, cost_only: bool) -> None:
    with pytest.raises(SettingError, match="--quorum 5"):
        run(ClusterPlan(cost_only=cost_only), RunSettings(quorum=5), TASK, FailureModel(), tape=tmp_path / "tape")
    assert not (tmp_path / "tape").exists()


def test_a_quorum_above_the_learners_is_an_error_before_anything_runs() -> None:
    with pytest.raises(SettingError, match=r"--quorum 3\b.*\b2\b"):
        counted(alone(1.0, 1.0), quorum=3)


def test_a_cluster_whose_learners_are_all_gone_ends_with_a_message() -> None:
    with pytest.raises(SettingError, match=r"\b60\b"):
        counted([VirtualMember("l0", [(steady(1.0), 10.0)])])


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"learners": 0}, "--learners"),
        ({"absent": 1.0}, "--absent"),
        ({"slowest": 0.5}, "--slowest"),
        ({"learners": 4, "chips": 3}, "3 chips"),
        ({"step_seconds": -1.0}, "--step-seconds"),
        ({"learners": 10**9}, "--learners.*10000"),
        ({"params": math.inf}, "--params"),
    ],
)
def test_an_impossible_plan_is_one_message(changes: dict[str, Any], said: str) -> None:
    with pytest.raises(SettingError, match=said):
        ClusterPlan(**changes)


@pytest.mark.parametrize(
    ("plan", "failures", "said"),
    [
        (ClusterPlan(chips=600, absent=0.5), FailureModel(), "--absent.*--chips"),
        (ClusterPlan(chips=600, slowest=4.0), FailureModel(), "--slowest.*--chips"),
        (ClusterPlan(chips=300), FailureModel(), "--slice-chips 256.*300"),
        (ClusterPlan(), FailureModel(sites=4), "--sites.*--chips"),
    ],
)
def test_what_would_be_ignored_is_an_error(plan: ClusterPlan, failures: FailureModel, said: str) -> None:
    with pytest.raises(SettingError, match=said):
        members_of(plan, failures, 0, 10.0)


def test_merges_take_a_millisecond_for_a_small_model_and_their_rate_for_a_large_one() -> None:
    settings_ = RunSettings(steps=24, fragments=4)

    def seconds(parameters: float, merge_ns: float = ClusterPlan.merge_ns) -> float:
        made = counting_run(settings_, int(parameters), batch_tokens(TASK))
        in_cluster(made, ClusterPlan(cost_only=True, params=parameters, merge_ns=merge_ns), FailureModel())
        return made.merge_seconds

    assert seconds(1e5) == 0.001
    assert seconds(4e9) == pytest.approx(1e9 * ClusterPlan.merge_ns * 1e-9)
    assert seconds(4e9, merge_ns=3.0) == pytest.approx(3.0)


@pytest.mark.slow
def test_chips_whose_sites_fail_do_less() -> None:
    plan, settings_ = ClusterPlan(chips=1100, learners=4, cost_only=True), RunSettings(steps=100)
    told = [
        run(plan, settings_, TASK, FailureModel(sites=4, site_seconds=100, site_failures_a_year=n))
        for n in (0, 300_000)
    ]
    assert told[1]["goodput"] < 0.9 * told[0]["goodput"]


def test_paces_lie_evenly_between_the_fastest_and_the_slowest() -> None:
    plan = ClusterPlan(learners=3, slowest=2.0, step_seconds=0.5)
    assert [step_seconds_of(plan, n) for n in (1, 2, 3)] == [0.5, 0.75, 1.0]


def test_a_learner_on_a_slow_line_joins_a_run_that_merges_each_second(monkeypatch: pytest.MonkeyPatch) -> None:
    """1.3 MB at 100 kB/s take 13 s alone, and 16 s beside the updates."""
    task = make_task(TaskSettings(layers=2, width=96, sequence_length=8, batch_sequences=1))
    made = training_run(RunSettings(steps=60, sync_every=8, fragments=8), task)
    joined: dict[str, float] = {}
    receive = VirtualLink.receive

    def receive_too(link: VirtualLink, message: Message, plane: Plane) -> None:
        receive(link, message, plane)
        if link.has_joined:
            joined.setdefault(link.name, link.now())

    monkeypatch.setattr(VirtualLink, "receive", receive_too)
    made.members = [*alone(1.0), VirtualMember("late", [(steady(1.0, begins=30.0), math.inf)])]
    made.path = NetworkPath(latency_seconds=0.05, megabit=0.8)
    made.run()
    assert 13 < joined["late"] - 30 < 25
