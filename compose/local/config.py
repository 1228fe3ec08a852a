"""Options of `diloco up` for this machine, beside the settings of the run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ...common.config import LocalOptions, PresetName, RunSettings, is_hub_dataset, setting
from ...common.errors import SettingError


@dataclass(frozen=True, kw_only=True)
class UpConfig(LocalOptions):
    """Configuration of one `diloco up`: learners, hardware, text, ports and output."""

    preset: PresetName = "decoupled"
    """Group of settings; explicit options take precedence. decoupled: the defaults. streaming: a merge waits for all
    learners. diloco: it waits for all learners, and merges the whole model at once."""
    learners: int = setting(2, at_least=0)
    """Number of learners on this machine. Further ones may join at any time. 0 = a hub that only others join."""
    host: str | None = None
    """Address on which the broker accepts learners from other machines, such as 0.0.0.0. They need the key file that
    is created for them. Without it: this machine only, without keys."""
    device: str = "cpu"
    """Device on which learners compute: cpu, cuda (the visible GPUs, round-robin), or cuda:N (all on that GPU).
    With a COMMAND the default is cuda, which divides the visible GPUs, if any, among its copies."""
    threads: int = setting(0, at_least=0)
    """CPU threads per learner. 0 = the number of cores, divided by the number of learners."""
    memory_gb: float = setting(0.0, at_least=0, at_most=10**6)
    """Memory budget of the syncer in GB. State beyond it is kept in temporary files in the run's folder. 0 = three
    quarters of the memory of the machine or container."""
    save_state: bool = True
    """Built-in learners save their optimizer state and data position, and restore them after a restart."""
    eval_every: float = setting(15.0, above=0)
    """Seconds between two evaluations of the global model on a small part of the validation text."""
    evaluator: bool = True
    """Run an evaluator, which computes the loss of the global model on validation text."""
    data: Path | None = None
    """Text file, or folder of text files. Without it: the source of Python's standard library. With --model:
    text, JSONL, CSV or Parquet files, or a dataset on the Hugging Face Hub as OWNER/NAME[:SUBSET[:SPLIT]]."""
    init: Path | None = None
    """Initial model: a safetensors file, or a Hugging Face folder with a model or a LoRA adapter. Without it: a
    new one."""
    directory: Path | None = None
    """Folder of the run. Without it: runs/NAME."""
    storage: str = ""
    """Shared folder or object store (s3://BUCKET/PREFIX, gs://, az://) for the run's checkpoints and log, from which
    any machine can continue it. Without it: the run's folder."""
    resume: Path | None = None
    """Name or folder of a stopped run to continue with its own settings; of these, only --steps can be raised."""
    redis: str | None = None
    """URL of a running Redis or Valkey, such as redis://HOST:6379/0. Without it: an embedded one is started."""
    redis_port: int = setting(0, at_least=0, at_most=65_535)
    """TCP port of the embedded Redis. 0 = a free one."""
    broker_port: int = setting(0, at_least=0, at_most=65_535)
    """TCP port of the broker. 0 = 5550, or the next free one."""
    tape: bool = False
    """Write an event tape (every decision and step boundary) to the run's folder, for `diloco replay`."""
    as_json: bool = False
    """Print only the run's figures, as one line of JSON, to standard output; progress goes to standard error."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.redis is not None and self.redis_port:
            raise SettingError("--redis uses a running server and --redis-port starts one: give only one of them")
        if self.resume is not None and self.directory is not None:
            raise SettingError("--resume already names the run's folder; omit --dir")

    @property
    def is_hub(self) -> bool:
        """Whether learners that are started elsewhere are expected."""
        return self.host is not None or not self.learners

    def check(self, settings: RunSettings) -> None:
        """SettingError if this configuration and the run's settings contradict each other."""
        if settings.quorum > self.learners and not self.is_hub:
            raise SettingError(
                f"--quorum {settings.quorum} is more than --learners {self.learners}: nothing would ever be merged; "
                "lower --quorum or raise --learners"
            )

    def remembered(self) -> dict[str, Any]:
        """Plain values for settings.json, with which --resume continues."""
        names = ("learners", "host", "device", "threads", "eval_every", "eval_device", "evaluator", "tape", "memory_gb")
        paths = {"data": self.data, "eval_data": self.eval_data, "init": self.init}
        absolute = {
            name: path and str(path if is_hub_dataset(path) else path.absolute()) for name, path in paths.items()
        }
        return {name: getattr(self, name) for name in (*names, "save_state")} | absolute
