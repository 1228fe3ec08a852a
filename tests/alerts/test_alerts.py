"""The shipped alert rules, evaluated by a real Prometheus that scrapes real runs with injected faults.

Only the rules' `for` delays are shortened. tests/alerts/rules.yaml tests the shipped delays.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
import torch
from deployment import join_deployed
from run import FOR_EVER, START_SECONDS, Process
from scraping import get, samples
from torch import nn
from transport import free_port
from waiting import wait_for

pytestmark = pytest.mark.alerts

DEPLOY = Path(__file__).parents[2] / "deploy" / "prometheus"
RULES = (DEPLOY / "alerts.yaml").read_text("utf-8")
FOR_SECONDS = 6


def promtool(*arguments: str | Path, stdin: str = "") -> None:
    done = subprocess.run(["promtool", *arguments], input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_promtool_accepts_the_configuration_and_the_rules_pass_their_unit_tests() -> None:
    promtool("check", "config", DEPLOY / "prometheus.yaml")
    promtool("test", "rules", Path(__file__).with_name("rules.yaml"))


class Prometheus:
    def __init__(self, port: int) -> None:
        self.port = port

    def query(self, expression: str) -> list[dict[str, Any]]:
        answer = json.loads(get(self.port, f"/api/v1/query?{urlencode({'query': expression})}"))
        return [row["metric"] for row in answer["data"]["result"]]

    def wait(self, expression: str) -> list[dict[str, Any]]:
        return wait_for(lambda: self.query(expression), expression, 90, pause_seconds=0.3)

    def wait_firing(self, alert: str) -> list[dict[str, Any]]:
        return self.wait(f'ALERTS{{alertname="{alert}", alertstate="firing", run="faulty"}}')

    def ever_fired(self, run: str) -> set[str]:
        return {
            row["alertname"] for row in self.query(f'max_over_time(ALERTS{{alertstate="firing", run="{run}"}}[1h])')
        }


@contextmanager
def prometheus(folder: Path, intervals: dict[int, str]) -> Iterator[Prometheus]:
    """Run a Prometheus that scrapes each port at its own interval."""
    (folder / "alerts.yaml").write_text(re.sub(r"for: \d+m", f"for: {FOR_SECONDS}s", RULES))
    jobs = [
        {"job_name": str(port), "scrape_interval": interval, "static_configs": [{"targets": [f"127.0.0.1:{port}"]}]}
        for port, interval in intervals.items()
    ]
    config = {"global": {"evaluation_interval": "1s"}, "rule_files": ["alerts.yaml"], "scrape_configs": jobs}
    (folder / "prometheus.yml").write_text(json.dumps(config))
    port, log = free_port(), folder / "prometheus.log"
    command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    with (
        log.open("wb") as output,
        subprocess.Popen([*command, f"--web.listen-address=127.0.0.1:{port}"], cwd=folder, stderr=output) as child,
    ):
        try:
            wait_for(lambda: "Server is ready" in log.read_text() or child.poll() is not None, "Prometheus starts")
            assert child.poll() is None, log.read_text()
            yield Prometheus(port)
        finally:
            child.kill()


def train(broker: str, run: str, name: str, step_seconds: float, stop: threading.Event, *, rate: float) -> bool:
    """Train until the run ends or `stop` is set, and return whether the run has finished."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    options: dict[str, Any] = {"join_timeout_seconds": START_SECONDS, "notice_seconds": 1}
    with join_deployed(model, optimizer, address=broker, run=run, name=name, **options) as session:
        while not (stop.wait(step_seconds) or session.finished):
            loss = (model(torch.randn(8, 4)) - torch.randn(8, 1)).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.step(tokens=8, loss=loss)
            session.log(eval_loss=loss)
        return session.finished


def test_each_alert_fires_on_its_fault_and_none_fires_in_a_healthy_or_finished_run(tmp_path: Path) -> None:
    ports = {name: free_port() for name in ("messages", "broker", "healthy", "faulty")}
    address = f"tcp://127.0.0.1:{ports['messages']}"
    with ExitStack() as stack:

        def start(name: str, *arguments: str) -> Process:
            command = (*arguments, "--metrics-address", str(ports[name]))
            return stack.enter_context(Process(tmp_path / name, *command))

        def learner(run: str, name: str, step_seconds: float = 0.05, rate: float = 0.01) -> threading.Event:
            stop = threading.Event()
            stack.callback(threads.submit(train, address, run, name, step_seconds, stop, rate=rate).result)
            stack.callback(stop.set)
            return stop

        start("broker", "broker", "--port", str(ports["messages"]))
        syncer = f"syncer --broker {address} --own-model --dir run --steps {FOR_EVER} --quorum 2".split()
        syncer += ["--sync-every", "10", "--fragments", "2", "--overlap", "1", "--codec-up=f32", "--codec-down=f32"]
        healthy = start("healthy", *syncer, "--run", "healthy")
        faulty = start("faulty", *syncer, "--run", "faulty", "--max-lead", "0", "--grace-seconds", "0")
        threads = stack.enter_context(ThreadPoolExecutor(6))
        stops = {(run, name): learner(run, name) for run in ("healthy", "faulty") for name in "ab"}
        for run, process in (("healthy", healthy), ("faulty", faulty)):
            process.wait_for_output("syncer merged")
            wait_for(lambda run=run: samples(ports[run])["diloco_run_quorum_met"], "the status is published")  # type: ignore[misc]
        # A finished syncer would exit after 2 s, between two scrapes, unless it waited for the next one.
        intervals = {ports["healthy"]: "5s", ports["faulty"]: "2s", ports["broker"]: "5s"}
        server = stack.enter_context(prometheus(tmp_path, intervals))

        # This learner misses almost every round, because one of its steps takes two cycles.
        stop_slow = learner("faulty", "slow", 1.0)
        assert [row["learner"] for row in server.wait_firing("DilocoLearnerWorkDiscarded")] == ["slow"]
        assert server.ever_fired("faulty") == {"DilocoLearnerWorkDiscarded"}
        assert server.query('diloco_broker_forwarded_bytes_total{plane="bulk"} > 0')
        for name in ("broker", "healthy"):
            promtool("check", "metrics", stdin=get(ports[name]))
        stop_slow.set()

        stop_wild = learner("faulty", "wild", rate=0.1)
        assert [row["learner"] for row in server.wait_firing("DilocoLearnerOutlier")] == ["wild"]
        stop_wild.set()

        ending = stack.enter_context(Process(tmp_path / "stop", "stop", "healthy", "--broker", address))
        storage = tmp_path / "faulty" / "run" / "global"
        storage.rename(tmp_path / "unmounted")
        assert "log" in {row["target"] for row in server.wait_firing("DilocoStorageFailing")}
        server.wait_firing("DilocoNoRecentMerge")
        assert not server.ever_fired("faulty") & {"DilocoBelowQuorum", "DilocoSyncerDown"}
        (tmp_path / "unmounted").rename(storage)
        server.wait('absent(ALERTS{run="faulty"})')
        assert (ending.wait(), healthy.wait()) == (0, 0)

        stops["faulty", "b"].set()
        server.wait_firing("DilocoBelowQuorum")
        assert "DilocoSyncerDown" not in server.ever_fired("faulty")

        faulty.signal(signal.SIGKILL)
        server.wait_firing("DilocoSyncerDown")

        assert server.ever_fired("faulty") == set(re.findall(r"alert: (\w+)", RULES))
        server.wait(f'max_over_time(up{{job="{ports["healthy"]}"}}[{2 * FOR_SECONDS}s]) == 0')
        assert server.query('max_over_time(diloco_run_state{run="healthy", state="running"}[1h]) == 1')
        assert server.ever_fired("healthy") == set()
        assert server.query('ALERTS{run="healthy"}') == []
