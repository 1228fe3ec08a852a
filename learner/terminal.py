"""Turns a learner's log events into sentences for the console. Log files and --verbose get the raw events."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from ..common.config import COPY_VARIABLE, JOIN_OPTIONS_VARIABLE, variable
from ..common.errors import SettingError
from ..common.log import configure, describe_fields, use_sentences
from ..common.units import bit_rate, rounded_time, size

_SENTENCES = {
    "run_found": "found run {run}",
    "reading_data": "reading {source}",
    "loading_model": "loading the model on {device}",
    "waiting": "waiting for {seconds} s: {reason}",
    "seeding": "sending the initial weights",
    "joined": "joined as {learner}; press Ctrl-C to leave at any time",
    "training": "step {step} of {steps}, loss {loss:.3f}, learning rate {lr:g}",
    "using_proxy": "connecting through the proxy in {variable}",
    "broker_changed": "using the address {broker}",
    "reconnecting": "the connection is silent; reconnecting",
    "syncer_heard_again": "the run is reachable again after {seconds:.0f} s",
    "broker_accepts_again": "the broker accepts this learner again",
    "state_restored": "restored the checkpoint of step {step}",
    "reset": "warning: this learner has been reset to the global weights, at its step {local_steps}",
    "rejoined": "rejoined the run",
    "last_deltas_delivered": "uploaded this machine's remaining work",
    "waiting_for_final_model": "waiting for the run's final model",
    "finished": "the run has finished",
    "left": "left the run after {local_steps:,} steps and {tokens:,} tokens on this machine",
    "left_before_joining": "stopped before joining",
}
_HIDDEN = frozenset(
    {"settings", "text_ready", "gap", "term_changed", "learner_stopped", "kernels_loaded", "tensor_parallel"}
)
_TOLD_AT_EXIT = frozenset({"run_stopped"})
_ROUTINE = frozenset({"joined", "seeding", "waiting_for_final_model", "finished", "left", "last_deltas_delivered"})
_TOLD_BY_UP = frozenset({"run_length", "whole_batches", "time_limit", "trainer_attached", "finished_with_warning"})
"""The copies of `diloco up` hide these events and the routine ones, because it reports the same for the whole run."""


@cache
def configure_script_log() -> None:
    """In a script that a launcher has started, apply the launcher's logging options. Only the first call counts."""
    if JOIN_OPTIONS_VARIABLE not in os.environ:
        return
    file = os.environ.get(variable("log_file"))
    with suppress(SettingError):  # the script must also train if the disk of its log file is full
        configure("", json_file=Path(file) if file else None, level=os.environ.get(variable("log_level")) or "info")
    if not os.environ.get(variable("verbose")):
        use_sentences(_describe_for_up if os.environ.get(COPY_VARIABLE) else describe)


def _describe_for_up(event: Mapping[str, Any]) -> str | None:
    return "" if event["event"] in _ROUTINE | _TOLD_BY_UP else describe(event)


def describe(event: Mapping[str, Any]) -> str | None:
    """Return the sentence for a log event, '' to hide it, or None to show it in the usual form."""
    name = event["event"]
    if name in _HIDDEN | _TOLD_AT_EXIT:
        return ""
    if "message" in event and "exception" not in event:
        if event["level"] == "info":
            return f"note: {event['message']}"
        # The documentation lists warnings by their names.
        return f"{event['level']}: {event['message']} ({describe_fields(event, without=('learner', 'message'))})"
    try:
        return _transfer(event) if name in ("downloading", "uploading") else _SENTENCES[name].format_map(event)
    except (KeyError, ValueError, TypeError):  # for example, a loss of NaN is logged as text
        return None


def _transfer(event: Mapping[str, Any]) -> str:
    done, total = size(1e6 * event["megabytes"]), size(1e6 * event["megabytes_total"])
    rate = bit_rate(event["mbit_per_second"])
    left = rounded_time(event["seconds_left"])
    return f"{event['event']}: {done} of {total} at {rate}, {left} left"
