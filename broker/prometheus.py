"""The broker's counters as Prometheus metrics. Label values are fixed words, never names that clients choose."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from .broker import Broker


def broker_metrics(broker: Broker) -> Iterator[Metric]:
    planes = broker.counters()
    connections = planes.pop("connections")
    yield GaugeMetricFamily("diloco_broker_connections", "Open connections.", connections.get("open", 0))
    closed = CounterMetricFamily(
        "diloco_broker_dropped_connections_total", "Connections that it closed.", labels=["reason"]
    )
    for reason, count in connections.get("dropped", {}).items():
        closed.add_metric([reason], count)
    messages = CounterMetricFamily("diloco_broker_forwarded_messages_total", "Messages forwarded.", labels=["plane"])
    size = CounterMetricFamily("diloco_broker_forwarded_bytes_total", "Bytes of those, counted once.", labels=["plane"])
    dropped = CounterMetricFamily(
        "diloco_broker_dropped_messages_total", "Invalid or unauthorized messages.", labels=["plane", "reason"]
    )
    for plane, counters in planes.items():
        messages.add_metric([plane], counters["messages"])
        size.add_metric([plane], counters["bytes"])
        for reason, count in counters["dropped"].items():
            dropped.add_metric([plane, reason], count)
    yield from (closed, messages, size, dropped)
