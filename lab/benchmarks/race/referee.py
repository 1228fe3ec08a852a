"""Runs one trial: starts the two machines, kills and restarts the far one, and cuts a run that takes too long.

This program runs in its own network and PID namespaces, so the kernel ends all of a trial's processes when it exits.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import msgspec
from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.process.run_module import module_command
from decoupled_diloco.common.run.folder import RunFolder
from decoupled_diloco.launcher.child_processes import spawn
from decoupled_diloco.launcher.hub import invitation_for

from ..link import Link, limited_link
from .events import MACHINES, Event, EventLog, first_times
from .trials import DOWNTIME_SECONDS, FULL_STEPS, KILL_FRACTION, SITUATIONS, Trial

OWN_PID_NAMESPACE = ("--pid", "--fork", "--kill-child", "--mount-proc")
"""With these options, killing `unshare` kills all of its descendants at once."""
POLL_SECONDS = 0.1
SILENCE_SECONDS = 300
RUN_NAME = "race"


class Referee:
    """Supervises the trial in `folder`, and records what it does in the event log."""

    def __init__(self, trial: Trial, folder: Path, link: Link) -> None:
        self._trial = trial
        self._folder = folder
        self._link = link
        self._log = EventLog(folder)
        self._hosts = {"near": link.near_host, "far": link.far_host}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def run(self, job_rows: int, limit_seconds: float) -> None:
        """Return when the near machine has exited, or has trained for `limit_seconds` without finishing.

        Raises:
            DilocoError: A machine failed or hung.
        """
        self._log.append(Event(kind="launched"))
        near = self._start("near")
        is_kill_pending = SITUATIONS[self._trial.situation].has_kill
        far_start_time = 0.0
        while near.poll() != 0:  # a failure enters the loop too, and is reported in it
            now = time.monotonic()
            events = self._log.read()
            times = first_times(events)
            is_finished = "finished" in times
            is_overdue = now - times.get("started", now) > limit_seconds
            if is_overdue and not is_finished:
                return
            if now - events[-1].seconds > SILENCE_SECONDS:
                raise DilocoError(f"the machines made no progress for {SILENCE_SECONDS} s")
            self._check("near")
            if not is_finished:  # a machine that returns after the end finds nobody to join
                self._check("far")
            if is_kill_pending and sum(len(event.rows) for event in events) >= KILL_FRACTION * job_rows:
                self._kill("far")
                is_kill_pending = False
                far_start_time = now + DOWNTIME_SECONDS * self._trial.steps / FULL_STEPS
            is_far_due = "far" not in self._processes and now >= far_start_time
            if is_far_due and self._can_far_join():
                self._start("far")
            time.sleep(POLL_SECONDS)
        self._log.append(Event(kind="exited"))

    def _can_far_join(self) -> bool:
        if self._trial.method == "decoupled":
            return b"diloco invite" in (self._folder / "near.log").read_bytes()  # the hub announces its invitation
        return self._trial.method != "alone"

    def _check(self, machine: str) -> None:
        if machine in self._processes and (code := self._processes[machine].poll()):
            raise DilocoError(f"the {machine} machine exited with code {code}")

    def _kill(self, machine: str) -> None:
        process = self._processes.pop(machine)
        process.kill()
        process.wait()
        self._log.append(Event(kind="killed", machine=machine))

    def _start(self, machine: str) -> subprocess.Popen[bytes]:
        network = self._link.far_prefix if machine == "far" else ()
        # torchrun and torchft advertise the host name, and there is no DNS, so each machine is named by its address.
        # The final `exit` keeps the shell as process 1, which has special rules for signals.
        shell = ["sh", "-c", 'hostname "$0" && "$@"; exit', self._hosts[machine]]
        script = [*module_command(f"{__package__}.methods"), str(self._folder), machine]
        command = [*network, "unshare", "--uts", *OWN_PID_NAMESPACE, *shell, *self._launcher(machine), *script]
        variables = {
            "GLOO_SOCKET_IFNAME": self._link.interface,
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # restarted ranks must not find their predecessors' addresses
        }
        log = self._folder / f"{machine}.log"
        self._processes[machine] = spawn(command, log, threads=1, more=variables, cwd=self._folder)
        return self._processes[machine]

    def _launcher(self, machine: str) -> list[str]:
        """Return the words that the method's users put before their training command."""
        hub = self._link.near_host
        if self._trial.method == "ddp":
            return [
                *module_command("torch.distributed.run"),
                "--nnodes=2",
                "--max-restarts=3",
                "--rdzv-backend=c10d",
                f"--rdzv-endpoint={hub}:29400",
                # With the default interval, torchrun would need 15 s to give up on the killed machine.
                f"--rdzv-conf=is_host={machine == 'near'},keep_alive_interval=2",
                f"--local-addr={self._hosts[machine]}",
                "--no-python",
            ]
        if self._trial.method == "decoupled":
            diloco = module_command("decoupled_diloco.cli")
            if machine == "near":
                return [*diloco, "up", f"--run={RUN_NAME}", "--learners=1", "--wait-for=2", f"--host={hub}", "--"]
            invitation = invitation_for(RunFolder(self._folder / "runs" / RUN_NAME))
            return [*diloco, "join", invitation.text(), f"--name={invitation.name}-{machine}", "--"]
        return []


def main(folder: Path, job_rows: int, limit_seconds: float) -> None:
    # Spare cores would make the work of our hub free.
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: len(MACHINES)])
    trial = msgspec.json.decode((folder / "trial.json").read_bytes(), type=Trial)
    situation = SITUATIONS[trial.situation]
    with limited_link(situation.megabit, situation.round_trip_ms) as link:
        try:
            Referee(trial, folder, link).run(job_rows, limit_seconds)
        except DilocoError as error:
            sys.exit(str(error))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
