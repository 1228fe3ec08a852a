"""An HTTP client for /metrics on loopback."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection

from prometheus_client.parser import text_string_to_metric_families


def get(port: int, path: str = "/metrics", *, as_prometheus: bool = False) -> str:
    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
        connection.request("GET", path, headers={"X-Prometheus-Scrape-Timeout-Seconds": "10"} if as_prometheus else {})
        response = connection.getresponse()
        assert response.status == 200, response.status
        return response.read().decode()


def samples(port: int) -> dict[str, float]:
    """Values by metric name, followed by the values of the labels other than `run`, as in `diloco_learner_loss a`."""
    return {
        " ".join([sample.name, *(value for label, value in sample.labels.items() if label != "run")]): sample.value
        for family in text_string_to_metric_families(get(port))
        for sample in family.samples
    }
