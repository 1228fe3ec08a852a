"""/metrics of a real syncer and broker, and the server under hostile clients. tests/alerts has a real Prometheus."""

from __future__ import annotations

import math
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import http_client
import pytest
from decoupled_diloco.broker.prometheus import broker_metrics
from decoupled_diloco.common.config import parse_metrics_address
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.net.metrics_server import MAX_CONNECTIONS, MetricsServer
from facts import assert_mentions
from learner_thread import LOSS, shorten_intervals
from logged import logged
from prometheus_client import Metric
from run import Process
from scraping import get, samples
from syncer_run import syncer_run
from transport import free_port
from waiting import wait_for

PAGE = (Path(__file__).parents[2] / "docs" / "operate" / "monitoring.md").read_text("utf-8")


def test_syncer_and_broker_serve_the_documented_metrics_with_the_run_s_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shorten_intervals(monkeypatch)
    port, broker_port = free_port(), free_port()
    with (
        syncer_run(tmp_path) as run,
        closing(MetricsServer(str(broker_port), lambda: broker_metrics(run.broker))),
    ):
        run.stop()
        run.start(metrics_address=str(port))
        learner = run.learner("a", merges=0)
        learner.merge()
        learner.is_training, session = False, learner.wait_joined()
        session.log(acc=0.5, odd=math.nan)

        def is_current() -> bool:
            now = samples(port)
            return (
                "diloco_run_logged acc" in now
                and now["diloco_learner_trained_tokens_total a"] == session.adapter.tokens
            )

        wait_for(is_current, "the logged values and all tokens are published")
        found = samples(port)
        assert found["diloco_run_state running"] == found["diloco_syncer_leader"] == 1
        assert (found["diloco_run_logged acc"], found["diloco_learner_loss a"]) == (0.5, LOSS)
        assert math.isnan(found["diloco_run_logged odd"])
        assert found["diloco_run_merges_total"] == sum(run.store.model.versions) > 0
        assert found["diloco_run_storage_failing log"] == found["diloco_run_storage_failing checkpoint"] == 0
        assert samples(broker_port)["diloco_broker_forwarded_bytes_total bulk"] > 0
        served = set(re.findall(r"# TYPE (diloco_\w+)", get(port) + get(broker_port)))
        assert served == set(re.findall(r"`(diloco_\w+)`", PAGE))


@pytest.mark.parametrize("command", [["broker"], ["syncer", "--own-model"], ["up", "--learners", "0"]], ids=" ".join)
def test_a_busy_port_is_a_clear_error(command: list[str], tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = str(busy.getsockname()[1])
        with Process(tmp_path, *command, "--metrics-address", port) as process:
            assert process.wait() == 2
            assert_mentions(process.output, f"port {port}", "--metrics-address")
            assert "Traceback" not in process.output


@pytest.mark.parametrize("address", ["http://host:1", "host", "host:0", "65536", "::1:80"])
def test_an_invalid_address_is_rejected(address: str) -> None:
    with pytest.raises(SettingError, match="must be PORT or HOST:PORT"):
        parse_metrics_address(address)


def test_idle_clients_garbage_and_a_failing_collector_take_neither_the_server_nor_its_process_down(
    tmp_path: Path,
) -> None:
    port, errors = free_port(), [RuntimeError("broken")]

    def collect() -> Iterator[Metric]:
        if errors:
            raise errors.pop()
        yield from ()

    with logged(tmp_path) as events, closing(MetricsServer(str(port), collect)), ExitStack() as stack:
        assert http_client.get(port, "/metrics")[0] == 500
        assert "broken" in events("metrics_failed")[0]["message"]
        idle = [stack.enter_context(socket.create_connection(("127.0.0.1", port), 5)) for _ in range(MAX_CONNECTIONS)]
        with socket.create_connection(("127.0.0.1", port)) as garbage, suppress(ConnectionError):
            garbage.sendall(b"\xff" * 100_000)
        assert idle[0].recv(1) == b"", "the oldest connection has made room"
        assert "diloco_build_info" in get(port)


def test_only_a_prometheus_server_is_awaited_at_the_end(tmp_path: Path) -> None:
    port = free_port()
    with logged(tmp_path) as events, closing(MetricsServer(str(port), tuple)) as server:
        get(port)
        server.await_scrape(threading.Event())
        assert not events("waiting_for_scrape")

        get(port, as_prometheus=True)
        stop = threading.Event()
        waiting = threading.Thread(target=server.await_scrape, args=(stop,), daemon=True)
        waiting.start()
        wait_for(lambda: events("waiting_for_scrape"), "it waits")
        assert waiting.is_alive()
        wait_for(lambda: get(port, as_prometheus=True) and not waiting.is_alive(), "a scrape ends the wait")


@pytest.mark.parametrize(
    ("host", "status"),
    [("127.0.0.1:1", 200), ("[::1]:1", 200), ("syncer:9551", 200), ("hub.ns.svc", 200), ("rebound.example.com", 400)],
)
def test_a_name_that_a_web_page_could_control_is_refused(host: str, status: int) -> None:
    port = free_port()
    with closing(MetricsServer(str(port), list)):
        assert http_client.get(port, "/metrics", Host=host)[0] == status
