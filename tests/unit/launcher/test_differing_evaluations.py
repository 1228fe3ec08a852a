"""The summary of a run whose sites evaluate on different data."""

from __future__ import annotations

from decoupled_diloco.launcher.final_report import describe_differing_evaluations
from facts import assert_mentions


def describe(*rows: tuple[str, int, float | None]) -> str:
    logged = [{"learner": learner, "name": "val_loss", "step": step, "value": value} for learner, step, value in rows]
    return describe_differing_evaluations(logged)


def test_each_site_s_last_loss_is_listed() -> None:
    assert_mentions(describe(("a", 5, 9.0), ("a", 10, 2.5), ("b", 10, 0.125)), "step 10", "a has 2.5", "b has 0.125")


def test_equal_losses_and_those_of_different_models_are_not_compared() -> None:
    assert describe() == describe(("a", 10, 2.5), ("b", 10, 2.51)) == ""
    assert describe(("a", 5, 9.0), ("b", 10, 2.5)) == describe(("a", 10, None), ("b", 10, 2.5)) == ""
