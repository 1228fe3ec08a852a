"""Machine-local options of `diloco up`, as opposed to the run's settings."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..common.config import KEEP_GB_BOUNDS, PresetName, RunSettings, setting
from ..common.errors import SettingError
from .script_options import ScriptOptions

ROUTE_OPTIONS = ("host", "advertise", "via")
"""The options that determine how other machines reach the broker."""
_HOST_AND_PORT = r"(?P<host>\w[\w.-]*|\[[0-9a-fA-F:.]+\])(?::(?P<port>[1-9]\d{0,4}))?"


@dataclass(frozen=True, kw_only=True)
class UpConfig(ScriptOptions):
    """Configuration of `diloco up`: learners, hardware, data, ports and output."""

    preset: PresetName = "decoupled"
    """Preset for several settings; explicit options override it. decoupled: the defaults. paper, streaming and
    diloco: the published Decoupled DiLoCo, Streaming DiLoCo and DiLoCo, with outer momentum and without flattening.
    """
    learners: int = setting(2, at_least=0)
    """Number of learners on this machine. More can join at any time. 0 = a hub for learners started elsewhere."""
    host: str | None = None
    """Address on which the broker accepts remote learners, such as 0.0.0.0. They join with an invitation. By default,
    only local connections are accepted, without keys.
    """
    advertise: str = ""
    """HOST[:PORT] at which other machines reach the broker, such as a container's mapped port. Implies --host 0.0.0.0.
    With --via, it is the relay's public address and the port to open there.
    """
    via: str = ""
    """[USER@]HOST[:SSH_PORT] to keep a reverse SSH tunnel to, if this machine cannot be reached. HOST is the machine
    that will join, or a relay. Set other ssh options in ~/.ssh/config or DILOCO_SSH_COMMAND.
    """
    wait_for: int = setting(0, at_least=0, at_most=10_000)
    """Start training once this many learners are connected, including those on this machine, however long that takes.
    It does not change the quorum, and a run that has already begun does not wait again.
    """
    device: str = "auto"
    """Training device: auto (a GPU if there is one), cpu, cuda, mps, xpu, or cuda:N for one GPU. With auto and cuda,
    `diloco up` divides the visible GPUs among its learners.
    """
    threads: int = setting(0, at_least=0)
    """CPU threads per learner. 0 = the number of cores divided by the number of learners."""
    memory_gb: float = setting(0.0, at_least=0, at_most=10**6)
    """Syncer memory budget in GB. State beyond the budget spills to temporary files in the run's folder. 0 = 75% of the
    machine's or container's memory.
    """
    eval_every: float = setting(15.0, above=0)
    """Seconds between evaluations of the global model on a sample of the validation data."""
    evaluator: bool = True
    """Run an evaluator, which computes the global model's validation loss."""
    eval_device: str = ""
    """Device on which the global model is evaluated. Defaults to --device with `diloco up`, and otherwise to auto."""
    data: Path | None = None
    """Training data of the built-in learner: a text file or a folder of text files. Defaults to the source code of
    Python's standard library.
    """
    init: Path | None = None
    """Initial model: a safetensors file, or a Hugging Face folder with a model or a LoRA adapter. RUN@STEP or RUN@best
    continues from a checkpoint of another run (its name, folder or storage), at that step and with that run's settings
    and command unless you override them. So does the file that an orphaned learner saves. Defaults to a newly
    initialized model.
    """
    keep_gb: float | None = field(default=None, metadata=KEEP_GB_BOUNDS)
    """Storage in GB for older checkpoints, but at most a quarter of a folder's file system. The last two checkpoints
    and the best one are always kept, and do not count. If set, no periodic checkpoint is deleted while there is room.
    By default, they get sparser with age, and take up to 10 GB.
    """
    directory: Path | None = None
    """Run folder. Defaults to runs/NAME."""
    storage: str = ""
    """Shared folder or object store (s3://BUCKET/PREFIX, gs://, az://) for the run's checkpoints and log, so that any
    machine can resume the run. Defaults to the run's folder.
    """
    resume: Path | None = None
    """Name or folder of a stopped run to resume. Unlike --run, it never starts a new run, and accepts a different
    COMMAND. The run keeps its settings, but its length and --max-time can change."""
    redis: str | None = field(default=None, repr=False)
    """URL of a running Redis or Valkey, such as redis://HOST:6379/0. By default, an embedded server is started."""
    redis_port: int = setting(0, at_least=0, at_most=65_535)
    """TCP port of the embedded Redis. 0 = any free port."""
    broker_port: int = setting(0, at_least=0, at_most=65_535)
    """TCP port of the broker. 0 = 5550, or the next free port."""
    dashboard: bool = True
    """Serve the live dashboard on this machine's loopback address."""
    dashboard_port: int = setting(0, at_least=0, at_most=65_535)
    """TCP port of the dashboard. 0 = 8550, or the next free port."""
    tape: bool = False
    """Record a tape of every decision and step boundary in the run's folder, for debugging (`diloco docs lab`)."""
    metrics_address: str = ""
    """Serve the run's metrics for Prometheus at http://ADDRESS/metrics, without authentication. ADDRESS is PORT (on
    127.0.0.1) or HOST:PORT, such as 0.0.0.0:9551."""
    tensorboard: bool = False
    """Write TensorBoard events to the folder `tensorboard` in the run's folder."""
    as_json: bool = False
    """Print only the run's results to standard output, as one line of JSON. Progress goes to standard error."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.redis is not None and self.redis_port:
            raise SettingError(
                "--redis (an existing server) and --redis-port (an embedded server) are mutually exclusive"
            )
        if self.resume is not None and self.directory is not None:
            raise SettingError("--resume already names the run's folder; omit --dir")
        if self.via:
            parse_via(self.via)
        if self.advertise:
            parse_advertise(self.advertise)
        if self.host is None and (self.via or self.advertise):  # any host turns the keys on
            object.__setattr__(self, "host", "127.0.0.1" if self.via else "0.0.0.0")  # noqa: S104 with keys

    @property
    def is_hub(self) -> bool:
        """Whether the run expects learners that are started elsewhere."""
        return self.host is not None or not self.learners

    def check(self, settings: RunSettings) -> None:
        """Raise SettingError if this configuration conflicts with the run's settings."""
        if settings.quorum > self.learners and not self.is_hub:
            raise SettingError(
                f"--quorum {settings.quorum} exceeds --learners {self.learners}, so nothing would ever be merged; "
                "lower --quorum or raise --learners"
            )

    def remembered(self) -> dict[str, Any]:
        """Return the values that settings.json stores for --resume."""
        names = ["learners", "device", "threads", "eval_every", "eval_device", "evaluator", "tape", "memory_gb"]
        paths = {"data": self.data, "init": self.init}
        names += ["metrics_address", "tensorboard", "keep_gb", "wait_for", *ScriptOptions.types()]
        values = {name: getattr(self, name) for name in (*names, *ROUTE_OPTIONS)}
        return values | {name: None if path is None else _absolute(path) for name, path in paths.items()}


def parse_via(via: str) -> tuple[str, int]:
    """Return the SSH destination and port (0 if omitted) of --via. Reject values that ssh would read as options."""
    match = re.fullmatch(rf"(?:ssh://)?(?P<user>\w[\w.@+-]*@)?{_HOST_AND_PORT}", via, re.ASCII)
    if match is None or int(match["port"] or 0) > 65_535:
        raise SettingError(
            "--via must be USER@HOST, USER@HOST:SSH_PORT or a host from ~/.ssh/config; for `ssh -p 2222 me@host`, "
            "use me@host:2222"
        )
    return (match["user"] or "") + match["host"].strip("[]"), int(match["port"] or 0)


def parse_advertise(advertise: str) -> tuple[str, int]:
    """Return the host and port (0 if omitted) of --advertise."""
    match = re.fullmatch(rf"(?:tcp://)?{_HOST_AND_PORT}", advertise, re.ASCII)
    if match is None or int(match["port"] or 0) > 65_535 or match["host"] in ("0.0.0.0", "[::]"):  # noqa: S104
        raise SettingError("--advertise must be the HOST or HOST:PORT that others connect to, such as example.org:5550")
    return match["host"].strip("[]"), int(match["port"] or 0)


def _absolute(path: Path) -> str:
    """Return a form of `path` that is valid in any working directory."""
    is_remote = ":/" in str(path)
    return str(path if is_remote else path.absolute())
