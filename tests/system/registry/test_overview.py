"""The overviews that people read with redis-cli: their values, order and limits on a real server."""

from __future__ import annotations

import re
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from decoupled_diloco.common.registry.registry import Registry
from decoupled_diloco.common.run.metrics import LearnerMetrics, LoggedValue, RunMetrics, Status
from decoupled_diloco.monitor.read_status import RunSource
from decoupled_diloco.syncer.status.advice import describe_duplicates
from decoupled_diloco.syncer.status.prometheus import RUN_STATES
from decoupled_diloco.syncer.status.telemetry import Telemetry
from registry_and_redis import KEYS, RegistryAndRedis, logger_into
from waiting import wait_for

ROOT = Path(__file__).parents[3]
RUN = RunMetrics(run="run", state="running")
LEARNER = LearnerMetrics(name="a", state="live")


def documented_fields(key: str) -> list[str]:
    page = (ROOT / "docs" / "reference" / "redis.md").read_text("utf-8")
    section = page.partition(f"### `{key}`")[2].partition("\n### ")[0]
    first_column = [row.split("|")[1] for row in section.splitlines() if row.startswith("| `")]
    return re.findall(r"`(\w+)`", " ".join(first_column))


def publish(pair: RegistryAndRedis, run: RunMetrics, *learners: LearnerMetrics) -> None:
    """Write one status as a new syncer, and wait until Redis has it."""
    log = logger_into([])
    with closing(Registry(pair.store.url, "run", log)) as registry:
        Telemetry(registry, log).publish_status(
            Status(0.0, run, learners), pair.store.directory, LoggedValue(step=90, value=2.34567)
        )
        registry.write_term(registry.stored_term() + 1)


def check_order_and_limits(pair: RegistryAndRedis) -> None:
    for key, heading in {KEYS.run: "dd:RUN:run", KEYS.learner("a"): "dd:RUN:learner:NAME"}.items():
        overview = pair.client.hgetall(key)
        assert list(overview) == documented_fields(heading)
        assert 0 < len(overview) <= 20
        assert all(0 < len(value.encode()) <= 64 and value.isprintable() for value in overview.values())


def test_every_field_is_written_in_every_state_even_if_nothing_is_known(pair: RegistryAndRedis) -> None:
    for state in RUN_STATES:
        publish(pair, replace(RUN, state=state), LEARNER)
        assert pair.client.hget(KEYS.run, "state") == state
        check_order_and_limits(pair)


def test_values_are_rounded_for_people_and_exact_for_programs(pair: RegistryAndRedis) -> None:
    run = replace(RUN, step=100, steps_total=400, typical_step_seconds=2.0, distinct_rows=0.9812)
    run = replace(run, tokens_reported=1_000_001, tokens_merged=900_000, tokens_lost=20_000)
    run = replace(run, waiting_for="deltas", waiting_seconds=2.2, saved_at=1_700_000_000.5)
    publish(pair, run, replace(LEARNER, loss=1.23456), LearnerMetrics(name="b", state="lost", loss=9.0))
    expected = {
        "waiting_for": "deltas (2 s)",
        "training_loss": "1.235",
        "validation_loss": "2.346 (step 90)",
        "learners": "1 live, 1 lost",
        "tokens": "1,000,001 (90% merged, 2% lost)",
        "distinct_rows": "98% (upper estimate)",
        "time_left": "10 min",
        "saved_at": "2023-11-14 22:13:20 UTC",
    }
    assert pair.client.hmget(KEYS.run, list(expected)) == list(expected.values())
    assert pair.client.hget(KEYS.metrics, "distinct_rows") == "0.9812"
    assert pair.client.hget(KEYS.learner_metrics("a"), "loss") == "1.23456"


@pytest.mark.parametrize("text", ["x" * 65, "€" * 30, "\x1b" * 30, "\ud800" * 30], ids=ascii)
def test_long_texts_and_huge_numbers_keep_the_order(pair: RegistryAndRedis, text: str) -> None:
    learner = replace(LEARNER, host=text, device=text, local_steps=1, tokens_reported=2**63, step_seconds=1e-200)
    publish(pair, replace(RUN, seconds=1e300, save_error=text), learner)
    check_order_and_limits(pair)


def test_the_order_is_restored_after_foreign_writes_and_a_restart_of_redis(pair: RegistryAndRedis) -> None:
    keys = (KEYS.run, KEYS.learner("a"))
    telemetry = Telemetry(pair.registry, logger_into([]))
    for _ in range(2):  # before the syncer's first write, and after it
        for key in keys:
            pair.client.hset(key, "foreign", "x" * 100)
        telemetry.publish_status(Status(0.0, RUN, [LEARNER]), pair.store.directory)
        wait_for(lambda: not any(pair.client.hexists(key, "foreign") for key in keys), "the overviews are replaced")
        check_order_and_limits(pair)
    assert not pair.logged("registry_lost")
    pair.store.stop()
    pair.store.start()
    wait_for(lambda: pair.client.exists(*keys) == len(keys), "the overviews are back")
    check_order_and_limits(pair)
    pair.registry.forget_learner("a")
    wait_for(lambda: not pair.client.keys("*:a"), "no key of the learner remains")


def test_each_warning_counts_once_and_a_successor_removes_what_is_outdated(pair: RegistryAndRedis) -> None:
    stored = {"duplicate_batches": describe_duplicates("a", "b")}
    learner = replace(LEARNER, duplicate_of="b", outlier_reason="a is clipped")
    publish(pair, replace(RUN, warnings=stored, save_error="disk full"), learner)
    assert pair.client.hgetall(KEYS.warnings) == {
        **stored,
        "checkpoint_failed": "disk full",
        "outlier:a": "a is clipped",
    }
    assert pair.client.hget(KEYS.run, "warnings") == "3"
    assert RunSource("run", pair.store.url).read().metrics.warnings == stored
    publish(pair, RUN)
    assert pair.client.hget(KEYS.run, "warnings") == "0"
    assert not pair.client.exists(KEYS.warnings, KEYS.learner("a"), KEYS.learner_metrics("a"))


def test_the_readme_shows_the_current_fields() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    output = readme.partition("$ redis-cli")[2].partition("```")[0].splitlines()[1:]
    assert [line.split()[0] for line in output] == documented_fields("dd:RUN:run")
