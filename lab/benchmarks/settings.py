"""Settings of `diloco-lab bench`. This module avoids heavy imports, so that `--help` is fast."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.common.config import SHORTEST, RunSettings, Settings, check_schedule, setting
from decoupled_diloco.common.errors import SettingError

WIDTH = 1000
"""Width of the live benchmarks' square linear layers, which have a million parameters each."""


@dataclass(frozen=True, kw_only=True)
class CodecBench(Settings):
    """Settings of the codec benchmark."""

    million: float = setting(8.0, above=0, at_most=100_000)
    """Number of parameters, in millions."""


@dataclass(frozen=True, kw_only=True)
class MergeBench(Settings):
    """Settings of the merge benchmark."""

    million: float = setting(8.0, above=0, at_most=100_000)
    """Number of parameters of the merged fragment, in millions."""


@dataclass(frozen=True, kw_only=True)
class BrokerBench(Settings):
    """Settings of the broker benchmark."""

    seconds: float = setting(0.5, above=0, at_most=1000)
    """Duration of each of the 36 measurements, in seconds."""


@dataclass(frozen=True, kw_only=True)
class LiveBench(Settings):
    """A run of live processes on this machine."""

    million: int = setting(10, at_least=1, at_most=100_000)
    """Number of parameters, in millions."""
    learners: int = setting(2, at_least=1, at_most=1000)
    """M: number of learners."""
    fragments: int = setting(5, at_least=1, at_most=1000)
    """P: number of fragments of the model."""
    seconds: float = setting(20.0, above=0, at_most=86_400)
    """Measurement time in seconds."""
    slow_ms: float = setting(0.0, at_least=0, at_most=10**6)
    """Extra milliseconds per step for the last learner. The results then cover only the other learners."""
    flatten_gain: float = setting(RunSettings.flatten_gain, at_least=0, at_most=10)
    """The syncer's --flatten-gain. 0 = merge without flattening."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.fragments > self.million:
            raise SettingError(
                f"--fragments {self.fragments} exceeds the model's number of tensors, which equals --million "
                f"{self.million}; lower --fragments"
            )
        if self.slow_ms and self.learners == 1:
            raise SettingError("--slow-ms slows the last of several learners; set --learners to 2 or more")


@dataclass(frozen=True, kw_only=True)
class WanBench(Settings):
    """A run with simulated distant and slow learners on this machine."""

    learners: int = setting(3, at_least=1, at_most=64)
    """M: number of learners."""
    machines: str = "3:rtt_ms=200,up_mbit=10,down_mbit=50"
    """Speeds and links of learners by number, such as "2:slowdown=3 3:rtt_ms=150". Unlisted learners are local. The
    keys are slowdown, rtt_ms, up_mbit, down_mbit and life_steps (steps between preemptions).
    """
    million: float = setting(10.0, at_least=0.01, at_most=100_000)
    """Number of parameters, in millions."""
    step_seconds: float = setting(0.2, at_least=0.001, at_most=3600)
    """Step time of a learner without a slowdown, in seconds."""
    steps: int = setting(432, at_least=1)
    """T: length of the run in global steps."""
    sync_every: int = setting(24, at_least=SHORTEST, at_most=1_000_000)
    """H: global steps between two merges of the same fragment, or shortest."""


@dataclass(frozen=True, kw_only=True)
class ChaosBench(Settings):
    """A run on this machine, and the faults to inject."""

    seed: int = setting(0, at_least=0)
    """Random seed of the faults' order, targets and timing."""
    faults: int = setting(12, at_least=1, at_most=100_000)
    """Number of faults. Twelve cover a kill, a freeze and a preemption of a learner, the syncer, broker and Redis."""
    outage_seconds: float = setting(5.0, at_least=0, at_most=300)
    """Seconds until a process is restarted or unfrozen."""
    learners: int = setting(3, at_least=1, at_most=64)
    """M: number of learners."""
    million: float = setting(0.5, at_least=0.001, at_most=100_000)
    """Number of parameters, in millions."""
    step_seconds: float = setting(0.1, at_least=0.001, at_most=3600)
    """Step time of the learners, in seconds."""
    sync_every: int = setting(24, at_least=3, at_most=1_000_000)
    """H: global steps between two merges of the same fragment."""
    fragments: int = setting(8, at_least=3, at_most=1000)
    """P: number of fragments of the model."""
    logs: Path | None = None
    """Folder in which to keep the logs of all processes."""

    def __post_init__(self) -> None:
        super().__post_init__()
        check_schedule(self.sync_every, self.fragments, RunSettings.overlap)


@dataclass(frozen=True, kw_only=True)
class ScaleBench(Settings):
    """Sizes of the scaling benchmark."""

    sizes: str = "1,10,100,500,1000"
    """Comma-separated model sizes, in millions of parameters."""
    learners: str = "2,4,8,16"
    """Comma-separated learner counts. Sizes of 1000 million parameters or more use only the first."""
    memory_gb: float = setting(0.0, at_least=0, at_most=10**6)
    """Syncer memory budget in GB. 0 = 75% of the free memory."""
    recover_from: float = setting(1000.0, at_least=0)
    """Smallest size, in millions of parameters, at which the syncer is also checkpointed, killed and recovered."""
    plot: Path | None = None
    """PNG file for a plot of the results."""


@dataclass(frozen=True, kw_only=True)
class SoakBench(Settings):
    """Settings of the soak benchmark."""

    samples: int = setting(60, at_least=4)
    """Number of samples."""
    sample_seconds: float = setting(60.0, at_least=1)
    """Time between two samples, in seconds."""
    visit_steps: int = setting(40, at_least=1)
    """Steps that each visiting learner takes before it departs. A step lasts about 0.1 s."""
    out: Path | None = None
    """File to which each sample is written at once, as a line of JSON."""
