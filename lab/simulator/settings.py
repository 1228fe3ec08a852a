"""Simulator settings. This module avoids heavy imports, so that `--help` is fast."""

from __future__ import annotations

import math
from dataclasses import dataclass

from decoupled_diloco.common.config import CodecName, Settings, TaskSettings, setting
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.schema import MAX_COUNT
from decoupled_diloco.monitor.plan.request import FLATTEN_NS, MERGE_NS, Machine, PlanRequest, parse_machines

MOST_LEARNERS, MOST_CHIPS, MOST_STEPS = 10_000, 10**9, 10**7
MOST_SECONDS = 10**6
RARE_SECONDS = 10 * 86_400.0
YEAR_SECONDS = 365.25 * 86_400.0
PUBLISHED_PARAMETERS = 5.03e9
"""Size of the paper's 5B model, as implied by its data-parallel results."""


@dataclass(frozen=True, kw_only=True)
class GoodputPlan(Settings):
    """Cluster for the goodput simulation."""

    chips: int = setting(1_200_000, at_least=1, at_most=MOST_CHIPS)
    """Number of chips in the whole cluster."""
    learners: int = setting(8, at_least=1, at_most=MOST_LEARNERS)
    """M: number of learners that share the chips in the decoupled run."""
    simulated_steps: int = setting(0, at_least=0, at_most=MOST_STEPS)
    """Simulated time, in inner steps. 0 = 5000, or ten days if sites fail or chips are scavenged."""
    seed: int = setting(0, at_least=0)
    """Random seed of the failures."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.learners > self.chips:
            raise SettingError(
                f"{self.learners} learners cannot share {self.chips} chips; each learner needs at least one"
            )

    def steps(self, model: FailureModel) -> int:
        """Inner steps to simulate, enough to include rare and daily events."""
        rare = model.site_failures_a_year or model.scavenged_share
        return self.simulated_steps or (max(100, int(RARE_SECONDS / model.step_seconds)) if rare else 5000)


@dataclass(frozen=True, kw_only=True)
class ClusterPlan(Settings):
    """Virtual cluster around the production round machine."""

    learners: int = setting(2, at_least=1, at_most=MOST_LEARNERS)
    """M: number of learners."""
    chips: int = setting(0, at_least=0, at_most=MOST_CHIPS)
    """Number of chips shared by the learners, subject to the failure model. 0 = do not model chips; use --slowest and
    --absent instead.
    """
    step_seconds: float = setting(0.0, at_least=0, at_most=MOST_SECONDS)
    """Step time of the fastest learner, in virtual seconds. 0 = 1, or 5.5 with --chips, as in simulate goodput."""
    slowest: float = setting(1.0, at_least=1, at_most=MOST_SECONDS)
    """Step time of the slowest learner, as a multiple of the fastest one's; the others are spread evenly between."""
    stragglers: int = setting(0, at_least=0)
    """Number of slow learners, all equally slow; the others are fast. 0 = spread evenly."""
    late: int = setting(0, at_least=0, at_most=MOST_LEARNERS)
    """Number of additional learners, which join at --late-seconds, as extra compute becomes available."""
    late_seconds: float = setting(0.0, at_least=0, at_most=MOST_SECONDS)
    """Time at which the learners of --late join, in virtual seconds."""
    absent: float = setting(0.0, at_least=0, below=1)
    """Share of the time in which a learner is absent; it returns as a new incarnation."""
    absence_seconds: float = setting(60.0, above=0, at_most=MOST_SECONDS)
    """Mean length of an absence, in virtual seconds."""
    latency_seconds: float = setting(0.01, at_least=0, at_most=MOST_SECONDS)
    """One-way latency between a learner and the syncer, in virtual seconds."""
    megabit: float = setting(0.0, at_least=0, below=math.inf)
    """Bandwidth of a learner's link in each direction, in Mbit/s. 0 = no limit."""
    machines: str = ""
    """Speeds and links of learners by number, such as "3:rtt_ms=200,up_mbit=10,down_mbit=50 4:slowdown=3".
    With life_steps=100, a learner is preempted every 100 steps and rejoins at once."""
    merge_ns: float = setting((MERGE_NS + FLATTEN_NS) / PlanRequest.hub_cores, at_least=0, at_most=10**6)
    """Syncer merge time in nanoseconds per parameter (at least 1 ms per merge), as measured by `diloco-lab bench
    merge`. The default is for 4 learners, with flattening, on two cores.
    """
    storage_seconds: float = setting(0.0, at_least=0, at_most=MOST_SECONDS)
    """Latency of a write to the syncer's log, in virtual seconds."""
    kill_seconds: float = setting(0.0, at_least=0, at_most=MOST_SECONDS)
    """Time at which the syncer is killed, in virtual seconds. 0 = never. A tape ends there."""
    outage_seconds: float = setting(0.0, at_least=0, at_most=MOST_SECONDS)
    """Time from --kill-seconds until the syncer restarts, in virtual seconds."""
    cost_only: bool = False
    """Simulate only counters and message sizes, without a model or data."""
    params: float = setting(1e9, above=0, below=MAX_COUNT)
    """Number of model parameters with --cost-only."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.chips and self.learners > self.chips:
            raise SettingError(
                f"{self.learners} learners cannot share {self.chips} chips; each learner needs at least one"
            )
        parse_machines(self.machines, self.learners + self.late)
        if self.outage_seconds and not self.kill_seconds:
            raise SettingError("--outage-seconds has no effect without --kill-seconds, the time at which it begins")
        if self.stragglers > self.learners:
            raise SettingError(f"--stragglers {self.stragglers} exceeds the number of learners, {self.learners}")
        if self.params != ClusterPlan.params and not self.cost_only:
            raise SettingError(
                "--params has no effect without --cost-only; --layers and --width set the size of a trained model"
            )

    def machine(self, number: int) -> Machine:
        """What --machines says about learner `number`, counted from 1."""
        return parse_machines(self.machines, self.learners + self.late).get(number, Machine())

    def step(self, chips_step_seconds: float) -> float:
        """Virtual seconds of the fastest learner's inner step; the argument is the failure model's step time."""
        return self.step_seconds or (chips_step_seconds if self.chips else 1.0)


@dataclass(frozen=True, kw_only=True)
class FailureModel(Settings):
    """Failures and returns of chips. All seconds are virtual."""

    mtbi_years: float = setting(1.0, at_least=1e-6, below=math.inf)
    """Mean time between interruptions of one chip, in years (paper: 1)."""
    slice_chips: int = setting(256, at_least=1)
    """Number of chips in a slice; they fail and return together."""
    step_seconds: float = setting(5.5, at_least=1e-3, at_most=MOST_SECONDS)
    """Inner step time on chips of mean speed, in seconds."""
    downscale_seconds: float = setting(15.5, at_least=0, at_most=MOST_SECONDS)
    """Pause of a group (a learner, or the whole data-parallel cluster) when it loses slices, in seconds."""
    upscale_seconds: float = setting(10.0, at_least=0, at_most=MOST_SECONDS)
    """Pause of a group when slices return to it, in seconds."""
    restart_seconds: float = setting(81.0, at_least=0, at_most=MOST_SECONDS)
    """Without elasticity: time from a failure until all slices step again, in seconds."""
    return_seconds: float = setting(1100.0, above=0, at_most=MOST_SECONDS)
    """Scale of the time until a failed slice returns, in seconds."""
    return_shape: float = setting(0.6, at_least=0.05, below=math.inf)
    """Weibull shape of the return time. 1 = exponential; below 1, some slices are away for very long."""
    return_power: float = setting(1.5, at_least=0.05, below=math.inf)
    """Exponent of the return time distribution: (1 - exp(-(x / scale)^shape))^power."""
    speed_spread: float = setting(0.0, at_least=0, at_most=10)
    """Relative standard deviation of a chip's constant speed; a group steps at the pace of its slowest chip."""
    slowdowns_a_chip_year: float = setting(0.0, at_least=0, at_most=MOST_SECONDS)
    """Transient slowdowns per chip and year."""
    slowdown_seconds: float = setting(300.0, above=0, at_most=MOST_SECONDS)
    """Mean length of a slowdown, in seconds."""
    slowdown_factor: float = setting(1.5, at_least=1, at_most=1000)
    """Step time of the whole group during a slowdown, as a multiple of the usual one."""
    sites: int = setting(1, at_least=1, at_most=MOST_LEARNERS)
    """Number of sites over which slices, or learners, are spread evenly."""
    site_failures_a_year: float = setting(0.0, at_least=0, at_most=MOST_SECONDS)
    """Failures of a whole site, per site and year."""
    site_seconds: float = setting(3600.0, above=0, at_most=MOST_SECONDS)
    """Mean length of a site failure, in seconds."""
    scavenged_share: float = setting(0.0, at_least=0, at_most=1)
    """Share of the slices, or learners, that are available only at night."""
    night_hours: float = setting(12.0, at_least=0, at_most=24)
    """Length of the night, in hours per day."""

    def check_slices(self, chips: int, learners: int) -> None:
        """Raise SettingError if a learner's share of the chips is less than one slice."""
        if self.slice_chips > chips / learners:
            raise SettingError(
                f"--slice-chips {self.slice_chips} exceeds each learner's share when {learners} learners split "
                f"{chips} chips; lower --slice-chips or --learners, or raise --chips"
            )


@dataclass(frozen=True, kw_only=True)
class LinkModel(Settings):
    """Model, step time, sites and target utilization for the bandwidth model."""

    params: float = setting(PUBLISHED_PARAMETERS, above=0, at_most=MAX_COUNT)
    """N: number of model parameters."""
    step_seconds: float = setting(1.0, above=0, at_most=MAX_COUNT)
    """T: length of an inner step, in seconds."""
    sites: int = setting(2, at_least=1, at_most=MAX_COUNT)
    """D: number of sites, with one learner each."""
    codec_up: CodecName = "int4"
    """Encoding of the deltas that learners send."""
    codec_down: CodecName = "int4"
    """Encoding of the updates that the syncer sends."""
    sync_every: int = setting(24, at_least=1, at_most=MAX_COUNT)
    """H: inner steps in which the whole model is synchronized once."""
    fragments: int = setting(0, at_least=0)
    """P: number of fragments of the model. 0 = H."""
    overlap: int = setting(2, at_least=1, at_most=MAX_COUNT)
    """tau: inner steps with which a fragment's transfer may overlap."""
    utilization: float = setting(0.95, above=0, below=1)
    """Target compute utilization, below 1."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.fragments > self.params:
            raise SettingError(f"--fragments {self.fragments} exceeds the number of parameters, {self.params:g}")
        if self.parts > 1 and self.overlap >= self.parts:
            raise SettingError(f"--overlap {self.overlap} must be smaller than the {self.parts} fragments")

    @property
    def parts(self) -> int:
        """P, the number of fragments."""
        return self.fragments or self.sync_every

    @property
    def exposed_seconds(self) -> float:
        """e = T (1 / utilization - 1): how long a step may wait for the network."""
        return self.step_seconds * (1 / self.utilization - 1)


def batch_tokens(task: TaskSettings) -> int:
    """Return the number of tokens in a whole batch of the built-in learner."""
    return task.batch_sequences * task.sequence_length
