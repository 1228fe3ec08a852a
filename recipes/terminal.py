"""Turns the built-in learner's log events into sentences on a terminal. Files and pipes get the raw events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..common.log import use_sentences
from ..common.units import bit_rate, rounded_time, size

_SENTENCES = {
    "settings": "connecting to the run",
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
    "rejoined": "rejoined the run",
    "last_deltas_delivered": "uploaded this machine's remaining work",
    "finished": "the run has finished",
    "left": "left the run after {local_steps:,} steps and {tokens:,} tokens on this machine",
    "left_before_joining": "stopped before joining",
}
_HIDDEN = frozenset({"text_ready", "gap", "term_changed", "learner_stopped"})


def show_sentences() -> None:
    use_sentences(describe)


def describe(event: Mapping[str, Any]) -> str | None:
    """Return the sentence for a log event, '' to hide it, or None to show it in the usual form."""
    name = event["event"]
    if name in _HIDDEN:
        return ""
    if "message" in event and "exception" not in event:
        return ("" if event["level"] == "info" else f"{event['level']}: ") + str(event["message"])
    try:
        return _transfer(event) if name in ("downloading", "uploading") else _SENTENCES[name].format_map(event)
    except (KeyError, ValueError, TypeError):  # for example, a loss of NaN is logged as text
        return None


def _transfer(event: Mapping[str, Any]) -> str:
    done, total = size(1e6 * event["megabytes"]), size(1e6 * event["megabytes_total"])
    rate = bit_rate(event["mbit_per_second"])
    left = rounded_time(event["seconds_left"])
    return f"{event['event']}: {done} of {total} at {rate}, {left} left"
