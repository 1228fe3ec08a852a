"""The run's status as Prometheus metrics. docs/operate/monitoring.md lists them.

Every series has the label `run`. The others are bounded: `learner` by the number of members, `name` by the limit on
logged metrics. An unknown value has no sample.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from prometheus_client import Metric

from ...common.run.metrics import LearnerMetrics, RunMetrics, Status, newest_logged

RUN_STATES = ("waiting", "seeding", "running", "draining", "finished", "stopping", "stopped")
LEARNER_STATES = ("live", "stalled", "lost", "left")


class _Spec(NamedTuple):
    name: str
    """The Prometheus metric name. One that ends in _total is a counter, and any other is a gauge."""
    source: str | Callable[[Any], float | None]
    """The source of the value: a field name of the run's or learner's metrics, or a function of those metrics."""
    help: str


_RUN = (
    _Spec("diloco_run_step", "step", "Global step."),
    _Spec("diloco_run_target_steps", lambda run: run.steps_total or None, "Length of the run in global steps."),
    _Spec("diloco_run_passes", "passes", "Passes over the data by all learners, if they share the job."),
    _Spec("diloco_run_target_passes", "passes_total", "Passes that the whole run takes with its current learners."),
    _Spec("diloco_run_term", "term", "Increases with each start or takeover of a syncer."),
    _Spec("diloco_run_sync_every_steps", "sync_every", "Global steps between two merges of the same fragment."),
    _Spec("diloco_run_merges_total", "merges", "Merges of one fragment."),
    _Spec("diloco_run_merge_interval_seconds", "merge_interval_seconds", "Expected time between two merges."),
    _Spec("diloco_run_last_merge_timestamp_seconds", "merged_at", "Time of the last merge, or of loading the model."),
    _Spec("diloco_run_last_checkpoint_timestamp_seconds", "saved_at", "Time of the last checkpoint."),
    _Spec("diloco_run_quorum", "quorum", "Number of learners that a merge needs."),
    _Spec("diloco_run_quorum_met", lambda run: run.quorum_state == "met", "1 if enough learners can contribute."),
    _Spec("diloco_run_blocked", lambda run: bool(run.blocked), "1 if the run is making no progress."),
    _Spec("diloco_run_trained_tokens_total", "tokens_reported", "Tokens trained on."),
    _Spec("diloco_run_merged_tokens_total", "tokens_merged", "Tokens whose work is in the global model."),
    _Spec("diloco_run_lost_tokens_total", "tokens_lost", "Tokens whose work was discarded."),
    _Spec("diloco_run_uploaded_bytes_total", "bytes_up", "Bytes that learners sent."),
    _Spec("diloco_run_downloaded_bytes_total", "bytes_down", "Bytes that learners received."),
)
_LEARNER = (
    _Spec(
        "diloco_learner_live", lambda learner: learner.state == "live", "1 if the learner is connected and takes steps."
    ),
    _Spec("diloco_learner_loss", "loss", "Training loss."),
    _Spec("diloco_learner_steps_total", "local_steps", "Inner steps."),
    _Spec("diloco_learner_step_duration_seconds", "step_seconds", "Moving average of the duration of an inner step."),
    _Spec(
        "diloco_learner_round_trip_seconds",
        lambda row: row.rtt_ms and row.rtt_ms / 1000,
        "Round-trip time to the syncer.",
    ),
    _Spec(
        "diloco_learner_uplink_bytes_per_second",
        lambda row: row.uplink_mbit and row.uplink_mbit * 125_000,
        "Rate of its deltas.",
    ),
    _Spec("diloco_learner_work_wasted", lambda row: bool(row.lost_reason), "1 if its work is lost, repeated or empty."),
    _Spec("diloco_learner_weight_ratio", "weight_share", "Its share of the weight in recent merges."),
    _Spec(
        "diloco_learner_outlier",
        lambda row: row.state == "live" and bool(row.outlier_reason),
        "1 if its deltas or loss are far too high.",
    ),
    _Spec("diloco_learner_trained_tokens_total", "tokens_reported", "Tokens trained on."),
    _Spec("diloco_learner_merged_tokens_total", "tokens_merged", "Tokens whose work is in the global model."),
    _Spec("diloco_learner_lost_tokens_total", "tokens_lost", "Tokens whose work was discarded."),
    _Spec("diloco_learner_uploaded_bytes_total", "bytes_up", "Bytes sent to the broker."),
    _Spec("diloco_learner_downloaded_bytes_total", "bytes_down", "Bytes received from the broker."),
)


def syncer_metrics(name: str, status: Status | None) -> Iterator[Metric]:
    """Yield the metrics of the run `name`. A syncer without a status is starting, or is a spare."""
    common = {"run": name}

    def family(metric: str, text: str, samples: Iterable[tuple[Mapping[str, str], float | None]]) -> Metric:
        made = Metric(metric.removesuffix("_total"), text, "counter" if metric.endswith("_total") else "gauge")
        for labels, value in samples:
            if value is not None:
                made.add_sample(metric, common | dict(labels), float(value))
        return made

    yield family("diloco_syncer_leader", "1 if this syncer serves the run.", [({}, status is not None)])
    if status is None:
        return
    run = status.run
    learners = status.learners
    yield family(
        "diloco_syncer_status_timestamp_seconds", "Time at which these values were current.", [({}, status.at)]
    )
    yield family(
        "diloco_run_state", "1 for the run's state.", (({"state": each}, each == run.state) for each in RUN_STATES)
    )
    for spec in _RUN:
        yield family(spec.name, spec.help, [({}, _read(spec, run))])
    errors = (({"target": "log"}, bool(run.log_error)), ({"target": "checkpoint"}, bool(run.save_error)))
    yield family("diloco_run_storage_failing", "1 while the write-ahead log or a checkpoint cannot be written.", errors)
    counts = Counter(learner.state for learner in learners)
    yield family(
        "diloco_run_learners", "Learners by state.", (({"state": each}, counts[each]) for each in LEARNER_STATES)
    )
    logged = newest_logged(learners).items()
    values = (({"name": metric}, math.nan if newest.value is None else newest.value) for metric, newest in logged)
    yield family("diloco_run_logged", "Newest value of session.log() from any learner.", values)
    present = [learner for learner in learners if learner.state != "left"]
    for spec in _LEARNER:
        yield family(spec.name, spec.help, (({"learner": row.name}, _read(spec, row)) for row in present))


def _read(spec: _Spec, metrics: RunMetrics | LearnerMetrics) -> Any:
    return getattr(metrics, spec.source) if isinstance(spec.source, str) else spec.source(metrics)
