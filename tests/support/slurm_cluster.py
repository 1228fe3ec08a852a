"""A private Slurm cluster on this machine, and the jobs that tests submit to it."""

from __future__ import annotations

import getpass
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.launcher.ports import free_port
from waiting import wait_for

SCRIPTS = Path(__file__).parents[2] / "deploy" / "slurm"
PROGRAMS = ("munged", "slurmctld", "slurmd", "sbatch", "srun", "scontrol", "scancel", "squeue", "sinfo")
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])
NODES = ("node1", "node2", "node3")
# linuxproc signals every process of a job, which is harder on a learner than cgroup, which signals only the tasks.
# cred_expire is also the time for which a requeued job waits.
CONFIG = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={port}
SlurmUser={user}
SlurmdUser={user}
AuthInfo=socket={root}/munge.socket,cred_expire=10
StateSaveLocation={root}
SlurmctldPidFile={root}/slurmctld.pid
SlurmdPidFile={root}/%n.pid
SlurmdSpoolDir={root}/%n
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
MessageTimeout=60
MinJobAge=3600
PartitionName=all Nodes=ALL Default=YES
"""


def eventually(predicate: Callable[[], object], what: str) -> None:
    """Wait with long pauses, because most checks start a process."""
    wait_for(predicate, what, seconds=240, pause_seconds=0.25)


def missing_programs() -> list[str]:
    return [name for name in PROGRAMS if shutil.which(name, path=PATH) is None]


class Cluster:
    """Runs Slurm's commands against the cluster whose files are in `root`."""

    def __init__(self, root: Path) -> None:
        foreign = ("SLURM", "SBATCH_", "SRUN_", "SQUEUE_", "SCANCEL_", "DILOCO_")
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(foreign)} | {
            "SLURM_CONF": str(root / "slurm.conf"),
            "PATH": PATH,
            "PYTHONPATH": str(Path(__file__).with_name("paced")),
            "DILOCO_THREADS": "1",
        }

    def call(self, *command: str, cwd: Path | None = None, **variables: str) -> str:
        environment = self.environment | variables
        done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout.strip()

    def submit(self, cwd: Path, command: str, *arguments: str, **variables: str) -> Job:
        """`command`: the options of sbatch, the script's name, and arguments without spaces."""
        words = [str(SCRIPTS / word) if word.endswith(".sbatch") else word for word in command.split()]
        return Job(self, self.call("sbatch", "--parsable", *words, *arguments, cwd=cwd, **variables), cwd)

    def cancel_all(self) -> None:
        self.call("scancel", "--partition=all")
        eventually(lambda: not self.call("squeue", "--noheader"), "all jobs have ended")


@dataclass(frozen=True)
class Job:
    """A batch job, or one task of a job array."""

    cluster: Cluster
    id: str
    cwd: Path

    def task(self, index: int) -> Job:
        return Job(self.cluster, f"{self.id}_{index}", self.cwd)

    def field(self, name: str) -> str:
        return str(re.findall(rf"\s{name}=(\S*)", self.cluster.call("scontrol", "show", "job", self.id))[0])

    def update(self, *fields: str) -> None:
        self.cluster.call("scontrol", "update", f"JobId={self.id}", *fields)

    @property
    def output(self) -> str:
        return "".join(path.read_text("utf-8", "replace") for path in self.cwd.glob(f"*-{self.id}.out"))

    def wait_for_output(self, text: str, times: int = 1) -> None:
        eventually(lambda: self.output.count(text) >= times, f"job {self.id} prints {text!r} {times} times")

    def wait(self) -> tuple[str, int, int]:
        """Wait until the job has ended. Returns its state, its exit code, and how often it was requeued."""
        eventually(lambda: not self.cluster.call("squeue", "-h", "-j", self.id), f"job {self.id} ends")
        return self.field("JobState"), int(self.field("ExitCode").partition(":")[0]), int(self.field("Restarts"))


@contextmanager
def running_cluster() -> Iterator[Cluster]:
    """Start munged, slurmctld and a slurmd per node, with ports and files of their own."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="slurm-")))  # short: it holds Unix sockets
        cluster, host = Cluster(root), socket.gethostname().partition(".")[0]

        def start(name: str, *command: str) -> None:
            log = stack.enter_context((root / f"{name}.log").open("wb"))
            daemon = subprocess.Popen(command, cwd=root, env=cluster.environment, stdout=log, stderr=log)
            stack.enter_context(daemon)
            stack.callback(daemon.terminate)

        lines = [CONFIG.format(root=root, host=host, port=free_port(), user=getpass.getuser())]
        lines += [f"NodeName={node} NodeAddr=127.0.0.1 Port={free_port()} CPUs=32 RealMemory=256000" for node in NODES]
        (root / "slurm.conf").write_text("\n".join(lines) + "\n")
        (root / "munge.key").touch(0o600)
        (root / "munge.key").write_bytes(os.urandom(128))
        files = [f"--{kind}-file={root}/munge.{kind}" for kind in ("key", "pid", "seed")]
        start("munged", "munged", "--foreground", "--force", f"--socket={root}/munge.socket", *files)
        wait_for((root / "munge.socket").exists, "munged listens")
        start("slurmctld", "slurmctld", "-D")
        for node in NODES:
            (root / node).mkdir()
            start(node, "slurmd", "-D", "-N", node)
        try:
            eventually(lambda: cluster.call("sinfo", "-h", "-o", "%t") == "idle", "all nodes are idle")
        except AssertionError as error:
            raise AssertionError("\n".join(path.read_text() for path in root.glob("*.log"))) from error
        yield cluster
