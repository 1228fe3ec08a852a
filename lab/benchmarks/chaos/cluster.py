"""A real run on this machine whose processes can be killed, frozen and restarted. Its learners only sleep."""

from __future__ import annotations

import json
import multiprocessing
import operator
import os
import random
import select
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import redis
import zmq
from decoupled_diloco.common.config import LearnerConfig, without_options
from decoupled_diloco.common.errors import DilocoError, SettingError
from decoupled_diloco.common.log import configure
from decoupled_diloco.common.net.channels import Channel, Endpoint
from decoupled_diloco.common.net.frames import decode
from decoupled_diloco.common.net.messages import Who, heartbeat_topic, prefix
from decoupled_diloco.common.net.sockets import Address, Context
from decoupled_diloco.common.process.signals import die_with
from decoupled_diloco.common.registry.client import connect
from decoupled_diloco.common.registry.keys import RedisKeys
from decoupled_diloco.launcher.child_processes import last_line
from decoupled_diloco.launcher.embedded_redis import EmbeddedRedis
from decoupled_diloco.launcher.ports import LOOPBACK, broker_port
from decoupled_diloco.monitor.stop_run import stop_run
from typing_extensions import Self

from ..processes import Processes
from ..settings import ChaosBench
from .history import KINDS, PublishedHistory

RUN, TOKENS = "chaos", 1000
KEYS = RedisKeys(RUN)
PATIENCE_SECONDS = 120.0
POLL_SECONDS = 0.04
Task = Callable[[], object]


class Cluster(Processes):
    """Redis, brokers, syncers and learners, inside a `with` block. While it waits, it records the brokers' traffic.

    Site N consists of broker-N, syncer-N and that syncer's local folder. All sites share the storage and Redis.
    """

    def __init__(self, plan: ChaosBench, *options: object, sites: int = 1) -> None:
        """`options` are passed to every syncer."""
        super().__init__()
        self.plan, self.history = plan, PublishedHistory(plan.fragments)
        self.learners = [f"learner-{number}" for number in range(1, plan.learners + 1)]
        self.brokers = {site: Address(LOOPBACK, broker_port(0)) for site in range(1, sites + 1)}
        self.may_exit: set[str] = set()
        """Processes whose exit is not an error, until their next start."""
        self._options = options
        self._forks: dict[str, BaseProcess] = {}

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            super().__enter__()
            stack.callback(super().__exit__)
            self.storage, self.logs = self.folder / "storage", self.plan.logs or self.folder
            try:
                self.logs.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise SettingError(f"cannot create --logs {self.logs}: {error.strerror}") from error
            self._server = stack.enter_context(EmbeddedRedis(self.logs))
            self.redis = stack.enter_context(connect(self._server.url))
            context = stack.enter_context(Context())
            self._observers = [stack.enter_context(context.socket(zmq.SUB)) for _ in range(2)]
            for observer, channel in zip(self._observers, (Channel.CONTROL_OUT, Channel.BULK_OUT), strict=True):
                # It drops nothing, and reconnects to a restarted broker before the run's processes do.
                for option, value in ((zmq.RCVHWM, 0), (zmq.RECONNECT_IVL, 10), (zmq.LINGER, 0)):
                    observer.setsockopt(option, value)
                for topic in (heartbeat_topic(RUN), *(prefix(RUN, kind) for kind in KINDS)):
                    observer.subscribe(topic)
                for address in self.brokers.values():
                    Endpoint(str(address), channel).connect(observer)
            stack.callback(self._kill_forks)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    # --- processes ---------------------------------------------------------------------------------------------------
    def start_all(self, prepare_syncer: Task | None = None) -> None:
        """Start the brokers, syncer-1 and the learners, and wait until all learners contribute."""
        for name in (*(f"broker-{site}" for site in self.brokers), *self.learners):
            self.launch(name)
        self.launch("syncer-1", prepare_syncer)
        self.wait_for_new_work()

    def launch(self, name: str, prepare: Task | None = None) -> None:
        """Start or restart redis, broker-N, syncer-N or learner-N. The new process calls `prepare` first."""
        role, _, number = name.partition("-")
        if role == "redis":
            self._server.start()
        elif role == "learner":
            addresses = ",".join(map(str, self.brokers.values()))
            self.fork(name, prepare, partial(_learn, self.plan, name, addresses, self.folder, self.log_file(name)))
        elif role == "broker":
            self.fork(name, prepare, self.command(name, "broker", "--port", self.brokers[int(number)].port))
        else:
            self.fork(name, prepare, self.command(name, *self.syncer_arguments(int(number))))

    def site_options(self, site: int) -> list[object]:
        return [
            *("--run", RUN, "--broker", self.brokers[site], "--redis", self._server.url),
            *("--dir", self.folder / f"syncer-{site}", "--storage", self.storage),
        ]

    def syncer_arguments(self, site: int) -> list[object]:
        schedule = ("--steps", 10**9, "--sync-every", self.plan.sync_every, "--fragments", self.plan.fragments)
        return ["syncer", "--own-model", *self.site_options(site), *schedule, *self._options]

    def command(self, name: str, *arguments: object) -> Task:
        """Return a task that runs `diloco ARGUMENTS` with the log file of process `name`."""
        return partial(_diloco, ["--log-file", str(self.log_file(name)), *map(str, arguments)])

    def fork(self, name: str, *tasks: Task | None) -> None:
        """Start a process that runs these tasks in order."""
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([f"{__package__}.fork_server"])
        process = context.Process(target=_child, args=(self._output(name), tasks))
        process.start()
        self._forks[name] = process
        self.may_exit.discard(name)

    def pid(self, name: str) -> int:
        pid = self._server.pid if name == "redis" else self._forks[name].pid
        assert pid is not None  # noqa: S101 it has been started
        return pid

    def send(self, name: str, number: signal.Signals) -> None:
        """Send a signal. After SIGKILL and SIGTERM, wait until the process has exited."""
        os.kill(self.pid(name), number)
        if number in (signal.SIGKILL, signal.SIGTERM):
            if name == "redis":
                self.until(lambda: not self._server.running, "Redis to exit")
            elif (code := self.exit_code(name)) not in (0, -number, 128 + number):
                raise self._failure(name, code)

    def exit_code(self, name: str) -> int | None:
        """Wait until a process has exited, and return its exit code."""
        self.may_exit.add(name)
        self.until(lambda: not self._forks[name].is_alive(), f"{name} to exit")
        return self._forks[name].exitcode

    def finish(self, site: int = 1) -> dict[str, Any]:
        """Finish the run, whose leader is at `site`, and return its summary.json."""
        names = [f"syncer-{site}", *self.learners]
        self.may_exit.update(name for name in self._forks if not name.startswith("broker"))
        stop_run(str(self.brokers[site]), RUN, timeout_seconds=PATIENCE_SECONDS)
        for name in names:
            if code := self.exit_code(name):
                raise self._failure(name, code)
        self.check()
        return dict(json.loads((self.folder / names[0] / "summary.json").read_text("utf-8")))

    def _kill_forks(self) -> None:
        for process in filter(BaseProcess.is_alive, self._forks.values()):
            process.kill()
            process.join()

    def _failure(self, name: str, code: int | None) -> DilocoError:
        return DilocoError(f"{name} exited with code {code}: {last_line(self._output(name))}")

    def _output(self, name: str) -> Path:
        return self.logs / f"{name}.log"

    def log_file(self, name: str) -> Path:
        return self.logs / f"{name}.jsonl"

    # --- observation -------------------------------------------------------------------------------------------------
    def check(self) -> None:
        """Record the messages that have arrived. Raises DilocoError if a process has exited unexpectedly."""
        while ready := [observer for observer in self._observers if observer.poll(0)]:
            for observer in ready:
                self.history.record(decode(observer.recv_multipart()), time.monotonic())
        # The fork server reports an exit through the sentinel, so one system call checks all processes.
        names = {process.sentinel: name for name, process in self._forks.items() if name not in self.may_exit}
        for sentinel in select.select(names, [], [], 0)[0]:
            raise self._failure(names[sentinel], self._forks[names[sentinel]].exitcode)

    def until(self, is_done: Callable[[], object], what: str) -> None:
        """Wait for a condition. Raises DilocoError on timeout."""
        seconds = PATIENCE_SECONDS + 4 * self.plan.sync_every * self.plan.step_seconds
        deadline = time.monotonic() + seconds
        while not is_done():
            if time.monotonic() > deadline:
                raise DilocoError(f"timed out after {seconds:.0f} s waiting for {what}")
            self.observe(POLL_SECONDS)

    def observe(self, seconds: float) -> None:
        """Let the run continue for some time."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            zmq.select(self._observers, [], [], max(left, 0.001))
            self.check()

    def trained(self) -> dict[Who, int]:
        """Return the tokens that each incarnation has trained on, by its own count."""
        files = ((path.stem.rpartition("-"), path) for path in self.folder.glob("*.steps"))
        return {(name, int(incarnation)): TOKENS * path.stat().st_size for (name, _, incarnation), path in files}

    def wait_for_new_work(self) -> None:
        """Wait until each learner has contributed work that it did after this call."""
        before, merged = self.trained(), self.history.merged_upto
        self.until(
            lambda: {who[0] for who in merged if merged[who] > before.get(who, 0)} >= set(self.learners),
            "a merge of new work from every learner",
        )

    def wait_for_cycle(self) -> None:
        """Wait until each fragment has been merged again."""
        before = list(self.history.versions)
        self.until(lambda: all(map(operator.gt, self.history.versions, before)), "a merge of every fragment")

    def status(self) -> dict[str, str]:
        """Return the run's metrics in Redis; empty while Redis is unavailable."""
        with suppress(redis.RedisError):
            return dict(self.redis.hgetall(KEYS.metrics))
        return {}


def _child(output: Path, tasks: tuple[Task | None, ...]) -> None:
    die_with(os.getppid())
    os.setsid()  # Ctrl-C must reach only the benchmark
    for name in os.environ.keys() - without_options(os.environ):
        del os.environ[name]
    with output.open("ab") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    for task in filter(None, tasks):
        task()


def _diloco(arguments: list[str]) -> None:
    import_module("decoupled_diloco.cli.commands").main(["--parent", str(os.getppid()), *arguments])


def _learn(plan: ChaosBench, name: str, addresses: str, folder: Path, log: Path) -> None:
    import torch  # noqa: PLC0415 the parent process does not need it
    from decoupled_diloco.learner.arguments import deployed_as  # noqa: PLC0415
    from decoupled_diloco.learner.session import join  # noqa: PLC0415

    configure(name, json_file=log, terminal=False)
    torch.manual_seed(random.getrandbits(32))  # so that a repeated merge would not give the same update
    width = max(8, round((plan.million * 1e6 / plan.fragments) ** 0.5))
    model = torch.nn.ModuleList(torch.nn.Linear(width, width, bias=False) for _ in range(plan.fragments))
    rows = [parameter.detach()[0] for parameter in model.parameters()]
    with (
        deployed_as(LearnerConfig(name=name, directory=folder)),
        join(model, None, address=addresses, name=name, leave_on_sigterm=True) as session,
        (folder / f"{name}-{session.adapter.incarnation}.steps").open("wb", buffering=0) as steps,
    ):
        while not (session.finished or session.preempted):
            time.sleep(plan.step_seconds * random.uniform(0.95, 1.05))
            change = torch.randn(width) * 1e-3
            for row in rows:
                row.add_(change)
            steps.write(b".")  # the file's size is a step counter that survives a kill
            session.step(tokens=TOKENS)
