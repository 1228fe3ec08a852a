"""Supervisor of one run's processes on this machine: Redis, broker, syncer, evaluator and learners."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from ..common.config import flag, variable
from ..common.errors import PERMANENT_EXIT_CODES, DilocoError, Diverged, SaveFailed, SettingError, Unavailable
from ..common.files import write_text
from ..common.log import get_logger
from ..common.net.sockets import Address
from ..common.process.limits import usable_cores
from ..common.process.signals import STOP_EXIT_CODES
from ..common.registry.client import redact_url
from ..common.run.journal import FOLDER
from .child_processes import Child, ChildProcesses, last_line, spawn
from .embedded_redis import EmbeddedRedis
from .hub import FIRST_LEARNER, REMOTE, key_file, local_host, public_address
from .preflight import Prepared
from .run_storage import may_have_begun

log = get_logger("up")

FALSE_STARTS = 5
"""Consecutive false starts of a process after which a run without any merge is aborted. The evaluator is exempt, since
no other process waits for it.
"""
FALSE_STARTS_LATER = 10
"""The limit after the first merge, for processes that the run needs: two to three minutes with backoff."""
_SYNCER_STOP_SECONDS, _LEARNERS_STOP_SECONDS, _REST_STOP_SECONDS = 600.0, 2.0, 1.0
"""Shutdown timeout of each group, in order. The syncer saves about 1 GB per 100 million parameters."""
_LEARNERS_SAVE_SECONDS = 30.0
"""Shutdown timeout for learners that may be uploading their work and saving their state."""
_LEARNERS_FINISH_SECONDS, _EVALUATOR_FINISH_SECONDS = 20.0, 120.0
"""How long the learners and the evaluator get to exit on their own after the syncer has finished."""


def learner_devices(device: str, learners: int) -> list[str]:
    """Return the device of each learner: "auto" and "cuda" assign the GPUs round-robin, any other is shared."""
    if device == "auto":  # the learners resolve it, which saves this process from importing torch
        return [f"auto:{index}" for index in range(learners)]
    if device in ("cuda", "xpu"):
        from ..common.tensors.device import device_count

        if gpus := device_count(device):  # without GPUs, the learners report why there are none
            return [f"{device}:{index % gpus}" for index in range(learners)]
    return [device] * learners


class Supervisor:
    """Starts, restarts and stops the processes of one run."""

    def __init__(self, prepared: Prepared) -> None:
        self.prepared, self.folder = prepared, prepared.folder
        self.processes = ChildProcesses()
        self.learners = [f"learner-{number}" for number in range(1, prepared.config.learners + 1)]
        self.broker = str(Address(local_host(prepared.config.host), prepared.config.broker_port))
        self.redis = prepared.config.redis or ""
        """URL of Redis; "" until the embedded one has started."""
        self.inputs = _options(model=prepared.local.model, data=prepared.config.data)
        """Learner and evaluator options that point to the run's local files."""
        self.notes: list[str] = []
        """Notes printed at startup."""
        self.failure = ""
        """Error that makes `diloco up` fail even if the run finishes."""
        self.faults: int = self.folder.run_map().get("faults", 0)
        self.finished = False
        self.killed_learners: tuple[str, ...] = ()
        """The learners that `stop` killed before they had uploaded their work."""
        """The syncer has exited and the run is finished."""
        self._published_pids: dict[str, int] | None = {}
        """Pids last written to run.json; None if the write failed."""
        self._has_merged = False
        self._given_up: set[str] = set()
        """Learners that have diverged."""
        self._joins_before: dict[str, int] = {}
        """Each process's `_joins` count at its last start."""

    @property
    def has_begun(self) -> bool:
        """Whether the run has had a version 0. Its storage may have been lost or unmounted since."""
        if self._has_merged:
            return True
        return may_have_begun(self._storage)

    @property
    def _storage(self) -> str:
        return self.prepared.setup.storage or str(self.folder.path / "global")

    @property
    def is_done(self) -> bool:
        """Whether only `finish` is left to do."""
        return self.finished

    # --- start -------------------------------------------------------------------------------------------------------
    def start(self) -> None:
        """Start all processes. Learners start before the evaluator, so that training begins sooner."""
        config = self.prepared.config
        if config.redis is None:
            store = EmbeddedRedis(self.folder.path / "logs", config.redis_port)
            self.processes.add("redis", store.start)
            self.redis = store.url
        public = []
        if config.host is not None:
            for name in (REMOTE, "syncer", "evaluator", *self.learners):  # before the broker reads their grants
                key_file(self.folder, name)
            write_text(self.folder.address_file, public_address(config.host, config.broker_port) + "\n")
            public = ["--host", config.host, "--keys", str(self.folder.keys)]
        self._add("broker", ["--port", str(config.broker_port), *public])
        init = [] if config.init is None else ["--init", str(config.init)]
        options = ["--learners", str(config.learners), "--memory-gb", str(config.memory_gb), *init, *self._tape_options]
        options += ["--keep-gb", str(config.keep_gb)]
        options += _options(metrics_address=config.metrics_address) + ["--tensorboard"] * config.tensorboard
        self._add("syncer", ["--dir", str(self.folder.path), "--broker", self.broker, *options])
        if self.learners:
            self._start_learners()
        if config.evaluator:
            run = ["--run", self.prepared.setup.settings.run]
            where = ["--dir", str(self.folder.path), "--eval-every", str(config.eval_every)]
            where += _options(eval_data=config.eval_data, eval_device=self.prepared.local.eval_device)
            self._add("evaluator", ["--broker", self.broker, *run, *where, *self.inputs])
        self.write_run_map()

    def _start_learners(self) -> None:
        config, run, tape = self.prepared.config, ["--run", self.prepared.setup.settings.run], self._tape_options
        threads = config.threads or max(1, usable_cores() // config.learners)
        for name, device in zip(self.learners, learner_devices(config.device, config.learners), strict=True):
            where = ["--device", device, "--threads", str(threads), "--dir", str(self.folder.path)]
            where += [] if config.save_state else ["--no-save-state"]
            self._add(name, ["--broker", self.broker, *run, "--name", name, *where, *self.inputs, *tape], threads)

    @property
    def _tape_options(self) -> list[str]:
        return ["--tape", str(self.folder.path / FOLDER)] if self.prepared.config.tape else []

    def _access_variables(self, name: str) -> dict[str, str]:
        right = {variable("may_stop"): str(int(name == FIRST_LEARNER))}
        has_key = self.prepared.config.host is not None and name != "broker"
        return {variable("key"): str(key_file(self.folder, name))} if has_key else right

    def _add(self, name: str, arguments: list[str], threads: int = 1) -> None:
        kind = "learner" if name in self.learners else name
        own = ["--parent", str(os.getpid()), "--log-file", str(self.folder.log(name))]
        command = [sys.executable, "-P", "-m", "decoupled_diloco.cli", *own, kind, *arguments]
        environment = {variable("redis"): self.redis} if kind == "syncer" else {}

        def launch() -> subprocess.Popen[bytes]:
            self._joins_before[name] = self._joins(name)
            return spawn(command, self.folder.stderr(name), threads, environment | self._access_variables(name))

        self.processes.add(name, launch, (lambda: self._has_joined(name)) if kind == "learner" else None)

    def write_run_map(self) -> None:
        """Write addresses and pids to run.json, for `diloco status` and for users.

        If the write fails, for example on a full disk, the run continues and the next check retries.
        """
        pids = self.processes.running()
        rows = {
            "run": self.prepared.setup.settings.run,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "broker": self.broker,
            "redis": redact_url(self.redis),
            "learners_asked": self.learners,
            "faults": self.faults,
            "processes": pids,
        }
        try:
            self.folder.write_run_map(rows)
            self._published_pids = pids
        except OSError as error:
            if self._published_pids is not None:
                log.warning("run_map_not_written", error=str(error))
            self._published_pids = None

    # --- running -----------------------------------------------------------------------------------------------------
    def check_processes(self, *, merged: bool) -> list[str]:
        """Detect exits and restart processes.

        Args:
            merged: Whether the run has merged anything yet.

        Returns:
            One message per event.

        Raises:
            DilocoError: The run cannot continue.
        """
        self._has_merged |= merged
        exited = self.processes.poll(time.monotonic())
        messages = [self._handle_exit(child, merged) for child in exited]
        if exited or self.processes.running() != self._published_pids:
            self.write_run_map()
        return [message for message in messages if message]

    def _handle_exit(self, child: Child, merged: bool) -> str:
        if _has_failed(child.code):
            if child.name in self.learners and self._would_fail_again(child):
                child.restart_at = None
                self._given_up.add(child.name)
            self._raise_if_pointless(child, merged)
            self._count_fault(child)
            if child.name in self._given_up:
                return f"{child.name} failed and will not be restarted: {self._last_error(child.name)}"
            return f"{child.name} died ({child.describe_exit()}); {child.describe_restart()}"
        if child.name == "syncer" and self.folder.summary().get("state") == "finished":
            self.finished = True
            return ""
        log.info("process_ended", name=child.name)
        if child.code == 0 and child.name in ("redis", "broker", "syncer"):  # Redis exits with 0 at SIGTERM
            child.schedule_restart(time.monotonic())
        return "" if child.restart_at is None else f"{child.name} was stopped; {child.describe_restart()}"

    def _would_fail_again(self, learner: Child) -> bool:
        # With --model, exit code 2 during training usually means an invalid row in streamed data.
        if learner.code == SettingError.exit_code:
            return bool(self.prepared.local.model) and self._has_joined(learner.name)
        return learner.code == Diverged.exit_code

    def _count_fault(self, child: Child) -> None:
        self.faults += 1
        log.warning("process_died", name=child.name, how=child.describe_exit(), ran_seconds=round(child.ran_seconds, 1))

    def _raise_if_pointless(self, child: Child, merged: bool) -> None:
        name, message = child.name, child.reason or self._last_error(child.name)
        is_first_start = child.starts == 1 and not self._has_joined(name)
        is_rejected = is_first_start and child.code in (SettingError.exit_code, Unavailable.exit_code)
        remaining = len(set(self.learners) - self._given_up)
        is_needed = name == "syncer" or (name in self.learners and remaining < self.prepared.setup.settings.quorum)
        if is_rejected or (is_needed and child.code in PERMANENT_EXIT_CODES):
            error = SettingError(message or f"{name} failed ({child.describe_exit()})")
            error.exit_code = child.code
            raise error
        if (
            name != "evaluator"
            and name not in self._given_up
            and (self._is_blocked_by(name) if merged else child.false_starts >= FALSE_STARTS)
        ):
            resume = f"; once fixed, continue with `diloco up --resume {self.folder.name}`" if merged else ""
            raise DilocoError(
                f"{name} failed {child.false_starts} times in a row at startup ({child.describe_exit()}); last "
                f"line of output: {message or 'none'} (full output: {self.folder.stderr(name)}){resume}"
            )

    def _is_blocked_by(self, name: str) -> bool:
        """Whether the run cannot continue without `name`. A learner is required only if no other learner can start."""
        needed = set(self.learners) - self._given_up if name in self.learners else {name}
        return all(self.processes.children[each].false_starts >= FALSE_STARTS_LATER for each in needed)

    def _last_error(self, name: str) -> str:
        return last_line(self.folder.stderr(name)).removeprefix("diloco: ")

    # --- end ---------------------------------------------------------------------------------------------------------
    def finish(self, is_interrupted: Callable[[], bool]) -> None:
        """After the syncer has finished, wait for learners and evaluator to exit, then stop the rest."""
        now = time.monotonic()
        for child in self.processes.children.values():
            child.restart_at = None
        late = [name for name in (*self.learners, "evaluator") if not self._has_joined(name)]
        self.processes.stop(late, now + _LEARNERS_STOP_SECONDS)  # the syncer no longer responds to them
        self.processes.wait(self.learners, now + _LEARNERS_FINISH_SECONDS, is_interrupted)
        self.processes.wait(["evaluator"], now + _EVALUATOR_FINISH_SECONDS, is_interrupted)
        for child in self.processes.poll(time.monotonic()):
            if _has_failed(child.code) and child.name not in late:
                self._count_fault(child)
        self.stop()

    def _has_joined(self, name: str) -> bool:
        """Whether a learner or evaluator has joined the run since its last start, according to its log."""
        return self._joins(name) > self._joins_before.get(name, 0)

    def _joins(self, name: str) -> int:
        with suppress(FileNotFoundError):
            return self.folder.log(name).read_bytes().count(b'"event":"joined"')
        return 0

    def stop(self) -> None:
        """Stop the learners, which upload their work; then the syncer, which merges it and saves; then the rest."""
        saving = [name for name in self.learners if self.prepared.command is not None or self._has_joined(name)]
        others = [name for name in (*self.learners, "evaluator") if name not in saving]
        killed = self.processes.stop(saving, time.monotonic() + _LEARNERS_SAVE_SECONDS)
        self.killed_learners = tuple(killed)
        killed += self.processes.stop(others, time.monotonic() + _LEARNERS_STOP_SECONDS)
        killed += self.processes.stop(["syncer"], time.monotonic() + _SYNCER_STOP_SECONDS)
        killed += self.processes.stop(["broker", "redis"], time.monotonic() + _REST_STOP_SECONDS)
        if killed:
            log.warning("processes_killed", names=killed)
        self.write_run_map()
        self.finished = self.folder.summary().get("state") == "finished"

    def check_saved(self) -> None:
        """Raise SaveFailed if the stopped syncer did not exit successfully."""
        process = self.processes.children["syncer"].process
        code = process.poll() if process is not None else -signal.SIGKILL if self.has_begun else None
        if code not in (None, 0, -signal.SIGTERM, *STOP_EXIT_CODES):
            is_told = code == SaveFailed.exit_code
            how = self._last_error("syncer") if is_told else f"the syncer failed (exit code {code})"
            raise SaveFailed(f"{how}; continue from the last checkpoint with `diloco up --resume {self.folder.name}`")


def _options(**values: object) -> list[str]:
    """Convert the non-empty values to command-line options."""
    return [word for name, value in values.items() if value for word in (flag(name), str(value))]


def _has_failed(code: int) -> bool:
    return code != 0 and code not in STOP_EXIT_CODES
