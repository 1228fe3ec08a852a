"""The weights and clipping of deltas, and the warnings about outliers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from decoupled_diloco.common.config import RunSettings, preset
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.common.tensors.fragments import Layout, TensorSpec
from decoupled_diloco.syncer.protocol.weighting import CLIP_RATIO, Weigher, Weighting
from decoupled_diloco.syncer.rounds.membership import PRIVATE_SITE, SHARED_SITE, Member
from decoupled_diloco.syncer.rounds.types import Contribution
from decoupled_diloco.syncer.status.outliers import OutlierMonitor
from records import reread
from rounds_driver import Worker

TRAINED, BUFFERS = 4, 4
"""The number of trained fragments, and the index of the averaged one."""
PLAN = balanced_plan(
    Layout(
        (
            *(TensorSpec(name=f"{p}", shape=(128,), dtype="float32") for p in range(TRAINED)),
            TensorSpec(name="variance", shape=(128,), dtype="float32", kind="averaged", merge="mean"),
        )
    ),
    TRAINED + 1,
)


class Run:
    """Learners a, b, ... whose deltas have the given norms. None stands for a learner that misses the round."""

    def __init__(self, learners: int, **settings: Any) -> None:
        self.members = {name: Member(name, 1, 0.0, 0.0) for name in "abcdefgh"[:learners]}
        self.weigher, self.monitor = Weigher(PLAN, RunSettings(**settings)), OutlierMonitor(PLAN.P, CLIP_RATIO)
        self.named: list[str] = []

    def round(
        self, *norms: float | None, fragment: int = 0, steps: Sequence[int] = (), tokens: Sequence[int] = ()
    ) -> Weighting:
        steps = steps or [24] * len(norms)
        common = {
            "fragment": fragment,
            "round_id": 0,
            "attempt": 1,
            "base_version": 0,
            "tokens_from": 0,
            "steps_from": 0,
        }
        answers = [
            Contribution(who=(name, 1), norm=norm, steps_to=count, tokens_to=size, decay_shares=(), **common)
            for name, norm, count, size in zip(self.members, norms, steps, tokens or steps, strict=True)
            if norm is not None
        ]
        weighting = self.weigher.weigh(answers, self.members)
        self.monitor.record_merge(answers, weighting.shares, weighting.clips)
        self._judge()
        return weighting

    def cycles(self, count: int, *norms: float | None, **options: Any) -> Weighting:
        return [self.round(*norms, fragment=p, **options) for _ in range(count) for p in range(TRAINED)][-1]

    def with_sizes(self, *sizes: int, shared: str = "") -> Run:
        for member, size in zip(self.members.values(), sizes, strict=True):
            member.site, member.dataset_size = (
                SHARED_SITE if member.name in shared else PRIVATE_SITE + member.name,
                size,
            )
        return self

    def _judge(self) -> None:
        before = set(self.monitor.warnings)
        self.monitor.update(list(self.members.values()), {})
        self.named += sorted(self.monitor.warnings.keys() - before)


# --- weights ----------------------------------------------------------------------------------------------------------
def test_four_times_the_batch_has_four_times_the_weight_and_sixteen_in_the_paper() -> None:
    assert Run(2).round(1, 1, tokens=(400, 100)).shares == pytest.approx((4 / 5, 1 / 5))
    assert Run(2, **preset("paper", 2)).round(1, 1, tokens=(400, 100)).shares == pytest.approx((16 / 17, 1 / 17))


@pytest.mark.parametrize(
    ("sizes", "shared", "shares"),
    [
        ((800, 40, 160), "", (0.8, 0.04, 0.16)),
        ((0, 0, 0), "", (1 / 3, 1 / 3, 1 / 3)),
        ((100, 300, 0), "", (1 / 6, 3 / 6, 2 / 6)),
        ((100, 100, 100), "ab", (1 / 8, 3 / 8, 1 / 2)),
        ((1, 2**53, 5), "abc", (0.1, 0.3, 0.6)),
        ((1, 2**53, 1), "", (0, 1, 0)),
    ],
)
def test_sites_are_weighted_by_their_data_and_their_learners_by_tokens(
    sizes: tuple[int, ...], shared: str, shares: tuple[float, ...]
) -> None:
    weighting = Run(3).with_sizes(*sizes, shared=shared).round(1, 1, 1, tokens=(100, 300, 600))
    assert weighting.shares == pytest.approx(shares)


def test_hashes_separate_sites_only_if_every_learner_on_shared_data_has_one() -> None:
    run = Run(3).with_sizes(3000, 1000, 1000)
    for member, site in zip(run.members.values(), ("hash/1", "hash/2", "hash/2"), strict=True):
        member.site = site
    assert run.round(1, 1, 1).shares == pytest.approx((3 / 4, 1 / 8, 1 / 8))
    run.members["c"].site, run.members["c"].dataset_size = SHARED_SITE, 10
    assert run.round(1, 1, 1).shares == pytest.approx([1 / 3] * 3)


def test_a_small_site_takes_a_small_step_if_a_large_live_one_misses_the_round() -> None:
    run = Run(2).with_sizes(900, 100)
    assert run.round(None, 1).scale == pytest.approx(0.1)
    run.members["a"].state = "lost"
    assert run.round(None, 1).scale == 1
    assert Run(3).with_sizes(900, 100, 7, shared="abc").round(None, 1, 1, tokens=(1, 3, 7)).scale == 1


# --- clipping ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("factor", [10, 100, 1e30])
@pytest.mark.parametrize("tokens", [(1, 1, 1), (1, 1, 10)])
def test_one_of_three_is_clipped_from_the_start_whatever_its_weight(factor: float, tokens: tuple[int, ...]) -> None:
    run = Run(3)
    for weighting in (run.round(1, 1, factor, tokens=tokens), run.cycles(20, 1, 1, factor, tokens=tokens)):
        assert weighting.clips == pytest.approx((1, 1, 2 / factor), rel=1e-9, abs=0)
        assert weighting.shares[2] / weighting.shares[0] == pytest.approx(tokens[2] * 2 / factor, rel=1e-9, abs=0)
    assert run.named == ["c"]


@pytest.mark.parametrize("first", [1, None])
def test_the_history_decides_between_two_learners(first: float | None) -> None:
    run = Run(2)
    run.cycles(2, 1, first)
    assert run.round(None, 100).clips == pytest.approx((0.02,))
    assert run.cycles(20, 1, 100).clips == pytest.approx((1, 0.02))
    assert run.named == ["b"]


def test_a_learner_that_grows_slowly_is_clipped_too() -> None:
    run = Run(2)
    assert [run.cycles(1, 1, 1.1**n) for n in range(50)][-1].clips == pytest.approx((1, 2 / 1.1**49))


@pytest.mark.parametrize("norms", [(1, 0), (1, 0, 0), (1, 1e-3), (1, 1, 1e-3, 1e-3), (1, 1e-9, 1e-9), (0, 0)])
def test_zero_and_tiny_deltas_do_not_shrink_the_others(norms: tuple[float, ...]) -> None:
    run = Run(len(norms))
    assert {run.cycles(1, *norms).clips for _ in range(10)} == {(1,) * len(norms)}


def test_a_majority_that_joins_with_tiny_deltas_does_not_shrink_the_first_learner() -> None:
    run = Run(3)
    run.cycles(1, 1, None, None)
    assert run.cycles(20, 1, 1e-3, 1e-3).clips == (1, 1, 1)


def test_a_majority_that_warms_up_does_not_shrink_the_first_learner() -> None:
    run = Run(3)
    run.cycles(1, 1, None, None)
    assert {run.cycles(1, 1, ramp, ramp).clips for ramp in (0.02, 0.3, 0.6, 1)} == {(1, 1, 1)}


@pytest.mark.parametrize("factor", [10, 100])
@pytest.mark.parametrize("first", [1, None])
def test_a_sound_majority_prevails_over_a_wrong_rate_that_joined_first(first: float | None, factor: float) -> None:
    run = Run(3)
    run.cycles(2, first, None, factor)
    assert run.cycles(15, 1, 1, factor).clips == pytest.approx((1, 1, 2 / factor))
    assert run.named == ["c"]


def test_one_of_two_learners_that_fades_does_not_shrink_the_other() -> None:
    run = Run(2)
    assert {run.cycles(1, 1, 0.8**n).clips for n in range(40)} == {(1, 1)}


def test_one_of_two_learners_stays_clipped_while_both_rates_decay() -> None:
    run = Run(2)
    run.cycles(1, 1, 1)
    assert [run.cycles(1, 0.8**n, 10 * 0.8**n) for n in range(40)][-1].clips[1] < 0.3


def test_sites_that_converge_do_not_shrink_the_others_but_a_wrong_rate_is_still_clipped() -> None:
    run = Run(4).with_sizes(20_000, 64, 64, 64)
    for n in range(40):
        assert run.cycles(1, 1, 0.8**n, 0.8**n, 100).clips == pytest.approx((1, 1, 1, 0.02))


def test_a_learner_whose_peer_was_lost_long_ago_is_alone() -> None:
    run = Run(2)
    run.cycles(1, 1, 1)
    run.members["b"].state, run.members["a"].heard_at = "lost", 1000.0
    assert run.round(100, None).clips == (1,)


def test_false_step_counts_cannot_drive_the_limit_to_zero() -> None:
    run = Run(2)
    for n in range(400):
        assert run.cycles(1, 1e9, None, steps=((2**53, 1)[n % 2], 1)).shares == (1,)


def test_one_site_may_be_the_only_one_that_moves_an_expert() -> None:
    run = Run(3)
    for _ in range(10):
        for fragment in range(TRAINED - 1):
            run.round(1, 1, 1, fragment=fragment)
        assert run.round(1, 1e-4, 1e-4, fragment=TRAINED - 1).clips == (1, 1, 1)


@pytest.mark.parametrize("exponent", [0.5, 0.75, 1])
@pytest.mark.parametrize("steps", [(24, 2, 2), (24, 24, 1), (2400, 2400, 2400)])
def test_unequal_speeds_and_outages_are_not_clipped(exponent: float, steps: tuple[int, ...]) -> None:
    run = Run(3)
    run.cycles(1, *[24**exponent] * 3)
    assert {run.cycles(1, *(n**exponent for n in steps), steps=steps).clips for _ in range(3)} == {(1, 1, 1)}


def test_claiming_many_steps_raises_the_limit_only_so_far() -> None:
    assert Run(3).round(1, 1, 1e9, steps=(24, 24, 2**50)).clips[2] * 1e9 <= 2 * 64 * 1.001


def test_all_learners_may_speed_up_together_and_a_lone_one_is_never_clipped() -> None:
    two, one = Run(2), Run(1)
    for norm in (1e-6, 1e-3, 1, 1e3, 1):
        assert two.cycles(1, norm, 1.5 * norm).clips == (1, 1)
        assert one.cycles(1, norm) == Weighting((1,), (1,), 1)


def test_a_lasting_change_is_accepted_even_if_every_delta_is_clipped_at_first() -> None:
    run = Run(2)
    run.cycles(1, 1, 1)
    weightings = [run.cycles(1, 100, None) for _ in range(7)]
    assert weightings[0].clips[0] < 0.1
    assert weightings[-1].clips == (1,)
    assert {each.shares for each in weightings} == {(1,)}


def test_buffers_may_differ_widely_but_those_of_a_clipped_learner_are_left_out() -> None:
    run = Run(3)
    assert run.round(1, 1, 50, fragment=BUFFERS, tokens=(1, 1, 2)) == Weighting((0.25, 0.25, 0.5), (1, 1, 1), 1)
    run.round(1, 1, 10)
    assert run.round(1, 1, 50, fragment=BUFFERS) == Weighting((0.5, 0.5, 0), (1, 1, 1), 1)
    assert run.round(None, None, 50, fragment=BUFFERS).shares == (1,)
    run.round(1, 1, 1)
    assert run.round(1, 1, 50, fragment=BUFFERS).shares == pytest.approx([1 / 3] * 3)


def test_the_plain_mean_ignores_tokens_and_sizes() -> None:
    assert Run(2, weighting="mean").round(1, 100, tokens=(400, 100)) == Weighting((0.5, 0.5), (1.0, 1.0), 1.0)


def test_the_paper_preset_clips_nothing() -> None:
    assert Run(3, **preset("paper", 3)).cycles(3, 1, 1, 100).clips == (1, 1, 1)


def test_a_restarted_syncer_keeps_the_history_the_shares_and_the_warnings() -> None:
    before, after = Run(2), Run(2)
    before.cycles(1, 1, 1)
    before.cycles(3, 1, 100)
    after.weigher.history = reread(before.weigher.history)
    after.monitor.restore(reread(before.monitor.to_record()))
    assert after.monitor.metrics("b") == before.monitor.metrics("b")
    assert after.round(1, 100).clips == pytest.approx((1, 0.02))
    assert list(after.monitor.warnings) == ["b"]


# --- reports ----------------------------------------------------------------------------------------------------------
def test_shares_follow_recent_merges_and_count_a_missed_round_as_zero() -> None:
    run = Run(2)
    run.cycles(1, 1, 1, tokens=(3, 1))
    assert run.monitor.shares == pytest.approx({"a": 0.75, "b": 0.25})
    run.cycles(20, None, 1)
    assert run.monitor.shares == pytest.approx({"a": 0, "b": 1}, abs=0.001)


def test_a_spike_names_nobody_and_a_warning_ends_with_its_cause() -> None:
    run = Run(3)
    run.cycles(3, 1, 1, 1)
    run.round(1, 1, 1000)
    run.cycles(3, 1, 1, 2.5)
    assert run.named == []
    run.cycles(3, 1, 1, 10)
    assert "10" in run.monitor.metrics("c")["outlier_reason"]
    run.cycles(3, 1, 1, 1)
    assert (run.named, run.monitor.warnings) == (["c"], {})


@pytest.mark.parametrize(
    ("sizes", "final_loss", "is_named"),
    [((900, 100), 1.5, True), ((900, 100), 0.5, False), ((500, 500), 1.5, False)],
    ids=["outweighed", "learns too", "has equal weight"],
)
def test_a_small_site_whose_loss_stays_high_is_named(sizes: tuple[int, int], final_loss: float, is_named: bool) -> None:
    run = Run(2).with_sizes(*sizes)
    for cycle in range(30):
        left = 0.8**cycle
        for name, loss in (("a", 2 * left), ("b", final_loss + (2 - final_loss) * left)):
            run.members[name].heartbeat = replace(Worker(name, 1).heartbeat(), loss=loss)
        run.round(1, 1)
    assert set(run.monitor.warnings) == ({"b"} if is_named else set())
    assert all("dataset_size=1" in warning for warning in run.monitor.warnings.values())
