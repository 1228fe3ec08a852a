"""When the run's clock opens a round."""

from __future__ import annotations

import math

import pytest
from decoupled_diloco.syncer.rounds.lead_times import RoundPlan
from rounds_driver import driven


@pytest.mark.parametrize(("step", "opens"), [(20, True), (399, False)])
def test_a_lead_time_from_slow_first_steps_holds_up_only_the_last_cycle(step: int, opens: bool) -> None:
    rounds = driven(1, steps=400).rounds
    rounds.clock.round_opened(RoundPlan(horizon=25.0), begins_at=25.0, now=0.0)
    rounds.clock.t, rounds.clock.step_seconds = step, 0.05
    assert math.isfinite(rounds.clock.opens_at(rounds.members, 26.0)) == opens
