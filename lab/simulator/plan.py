"""`diloco plan`: chooses the sync interval for a set of machines, and simulates their run without training."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from decoupled_diloco.common.config import (
    ADAPTIVE,
    MAX_FRAGMENTS,
    USUAL_SYNC_EVERY,
    LearnerConfig,
    RunSettings,
    SyncerConfig,
    auto_defaults,
)
from decoupled_diloco.common.errors import SettingError
from decoupled_diloco.common.net.capacity import LOW_MERGED_SHARE, MIN_CYCLES, join_seconds, mbit, sync_every_for_uplink
from decoupled_diloco.common.numerics import weighted_quantile
from decoupled_diloco.common.tensors.codec import CODECS
from decoupled_diloco.common.tensors.fragments import ALIGN
from decoupled_diloco.syncer.model.spill import MERGE_VECTORS, RESERVED_BYTES
from decoupled_diloco.syncer.protocol.admission import COPIES
from decoupled_diloco.syncer.protocol.write_ahead import MAX_BYTES_PER_PARAMETER, MIN_BYTES
from decoupled_diloco.syncer.rounds.interval import Choice, LearnerCost, choose_sync_every, syncer_steps

from .bandwidth import this_system
from .settings import ClusterPlan, FailureModel, LinkModel, PlanRequest
from .virtual_run import RunOutcome, counting_run, in_cluster

ASSUMED_TENSORS = 96
"""Number of trainable tensors of a model of which only the size is known. It limits the number of fragments."""
SIMULATED_STEPS, SIMULATED_CYCLES, MAX_JOIN_CYCLES = 500, 8, 30
"""A long run is simulated for at least this many steps and cycles after the slowest join, and then extrapolated."""
RECEIVED_PARAMETERS_PER_SECOND = 1e9
"""The limit of the syncer's receiving thread (docs/performance.md)."""
JOIN_ROUND_TRIPS = 2.5
STALL_SECONDS, STALL_TRANSFERS = 25.0, 5
"""A run is stalled if its step does not advance for this long, plus this many of the slowest join and upload."""
NOTABLE_SLOWDOWN = 1.2
TOKENS_PER_STEP = 1000


@dataclass(frozen=True)
class _Machine:
    """A machine with the request's defaults filled in. Rates are in bytes per second, and infinite if unlimited."""

    name: str
    step_seconds: float
    rtt_seconds: float
    up: float
    down: float
    life_seconds: float
    """Training time between two preemptions; 0 = never preempted."""


@dataclass(frozen=True, kw_only=True)
class MachineForecast:
    """The prediction for one machine. Everything but its name and step time is None if it cannot take part."""

    name: str
    step_seconds: float
    merged_share: float | None = None
    join_seconds: float | None = None
    """Time to join while the run is training."""
    bytes_up: int | None = None
    bytes_down: int | None = None
    """For the whole run, including joins and preemptions, if it answers every call that its uplink allows."""


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The settings and the prediction for a run."""

    parameters: int
    steps: int
    sync_every: int
    fragments: int
    adaptive_sync_every: int
    adaptive_reason: str
    """The H that the syncer would choose, and why."""
    seconds: float
    """Time from the start of the first learner to the final model."""
    startup_seconds: float
    """The part of `seconds` before the first inner step."""
    simulated_steps: int
    needed_up_mbit: float
    needed_down_mbit: float
    """Average load of a learner's link if it answers every call."""
    syncer_memory_bytes: int
    syncer_min_memory_bytes: int
    """With the state spilled to disk."""
    syncer_disk_bytes: int
    """At most: version 0, the checkpoints, the log and the export, without spilled state."""
    machines: list[MachineForecast]
    problems: list[str]


def forecast(
    request: PlanRequest,
    parameters: int,
    tensors: int = ASSUMED_TENSORS,
    on_progress: Callable[[int, int], None] = lambda step, steps: None,  # noqa: ARG005
) -> Forecast:
    """Plan a run.

    Args:
        request: The machines and the run's settings.
        parameters: Number of trainable parameters.
        tensors: Number of trainable tensors.
        on_progress: Called with the simulated global step and the number of steps to simulate.

    Raises:
        SettingError: No machine can join with the requested sync interval, or no interval fits into the run.
    """
    setup = _Setup(request, parameters, tensors)
    choice = setup.adaptive_choice()
    H = choice.sync_every if setup.settings.adapts else request.sync_every
    if setup.settings.adapts and max(request.steps, USUAL_SYNC_EVERY) < H:
        cause = "the syncer needs" if setup.sync_every_for_syncer() >= H else "these links need"
        raise SettingError(
            f"{cause} --sync-every {H} or more, which is longer than the run's {request.steps} --steps; plan a longer "
            "run, train fewer parameters, as with --lora, or use larger batches"
        )
    run = _Prediction(setup, H, on_progress)
    state_bytes = COPIES * setup.model_bytes
    min_memory_bytes = RESERVED_BYTES + MERGE_VECTORS * setup.model_bytes // run.P
    # The log is kept since the previous checkpoint, and for the best model.
    log_bytes = min(setup.update_bytes * request.steps // H, 3 * max(MIN_BYTES, MAX_BYTES_PER_PARAMETER * parameters))
    older_bytes = min(int(SyncerConfig.keep_gb * 1e9), request.steps // RunSettings.checkpoint_every * state_bytes)
    return Forecast(
        parameters=parameters,
        steps=request.steps,
        sync_every=H,
        fragments=run.P,
        adaptive_sync_every=choice.sync_every,
        adaptive_reason=choice.reason,
        seconds=round(run.startup_seconds + run.training_seconds, 1),
        startup_seconds=round(run.startup_seconds, 1),
        simulated_steps=run.simulated_steps,
        needed_up_mbit=mbit(run.needed_up),
        needed_down_mbit=mbit(run.needed_down),
        syncer_memory_bytes=min_memory_bytes + state_bytes,
        syncer_min_memory_bytes=min_memory_bytes,
        syncer_disk_bytes=2 * setup.model_bytes + 4 * state_bytes + older_bytes + log_bytes,
        machines=[run.of_machine(machine) for machine in setup.machines],
        problems=list(run.problems()),
    )


class _Setup:
    """The model and the machines, and the sync intervals that they need."""

    def __init__(self, request: PlanRequest, parameters: int, tensors: int) -> None:
        self.request, self.parameters, self.tensors = request, parameters, tensors
        self.cluster = replace(request.cluster(), params=parameters)
        self.machines = [_machine(self.cluster, number) for number in range(1, self.cluster.learners + 1)]
        self.step_seconds = weighted_quantile(((m.step_seconds, 1 / m.step_seconds) for m in self.machines), 0.5)
        """Length of a global step, as the syncer determines it."""
        length = ALIGN * math.ceil(parameters / ALIGN)
        self.model_bytes = 4 * length
        self.delta_bytes = CODECS[request.codec_up].most_bytes(length)
        self.update_bytes = CODECS[request.codec_down].most_bytes(length)
        self.settings = RunSettings.of(vars(request) | auto_defaults(vars(request)))
        self._adaptive = self.settings if self.settings.adapts else replace(self.settings, sync_every=ADAPTIVE)
        self._adaptive_fragments = min(self._adaptive.default_fragments, tensors)
        self._merge_seconds = self.cluster.merge_ns * 1e-9 * parameters / self._adaptive_fragments

    def adaptive_choice(self) -> Choice:
        """Return what the syncer would choose if it measured exactly what the user has described."""
        costs = [self.cost_of(machine) for machine in self.machines]
        return choose_sync_every(
            costs,
            self._adaptive,
            fragments=self._adaptive_fragments,
            current=self._adaptive.initial_sync_every,
            syncer_steps=self.sync_every_for_syncer(),
        )

    def cost_of(self, machine: _Machine) -> LearnerCost:
        step = self.step_seconds
        return LearnerCost(
            name=machine.name,
            weight=step / machine.step_seconds,
            step=machine.step_seconds / step,
            latency=(machine.rtt_seconds + self._merge_seconds) / step,
            upload=self.delta_bytes / machine.up / step,
            download=self.update_bytes / machine.down / step,
        )

    def sync_every_for(self, machine: _Machine) -> int:
        """Return the H that a machine's link needs, by the rules of `diloco doctor`."""
        cost = self.cost_of(machine)
        delay = cost.latency + (cost.upload + cost.download) / self._adaptive_fragments
        return max(sync_every_for_uplink(cost.upload, delay + 1), math.ceil(cost.min_sync_every))

    def sync_every_for_syncer(self) -> int:
        return math.ceil(
            max(self.receiving_steps, syncer_steps(self._adaptive_fragments, self._merge_seconds, 0, self.step_seconds))
        )

    @property
    def receiving_steps(self) -> float:
        """Global steps that the syncer takes to receive one delta of every fragment from every machine."""
        return len(self.machines) * self.parameters / RECEIVED_PARAMETERS_PER_SECOND / self.step_seconds


class _Prediction:
    """Simulates a run of `setup` with the sync interval H, and extrapolates it to the requested length."""

    def __init__(self, setup: _Setup, H: int, on_progress: Callable[[int, int], None]) -> None:
        self._setup, self.H = setup, H
        self.P = min(setup.settings.default_fragments, setup.tensors, MAX_FRAGMENTS)
        self.needed_up, self.needed_down = self._needed_rates()
        self._present = present = [m for m in setup.machines if m.down > self.needed_down]
        if not present:
            raise SettingError(
                f"with --sync-every {H}, the run's updates need {mbit(self.needed_down):g} Mbit/s, which no machine's "
                "downlink delivers; use a faster link, or a larger --sync-every"
            )
        self._joins = {
            m.name: join_seconds(setup.model_bytes, m.down, self.needed_down) + JOIN_ROUND_TRIPS * m.rtt_seconds
            for m in present
        }
        # The run starts when the first machine has joined. Slower ones finish their joins while it trains.
        fastest = max(m.down for m in present)
        self._delays = {m.name: self._joins[m.name] if m.down < fastest else 0.0 for m in present}
        late_steps = min(MAX_JOIN_CYCLES * H, math.ceil(max(self._delays.values()) / setup.step_seconds))
        self.simulated_steps = min(setup.request.steps, late_steps + max(SIMULATED_STEPS, SIMULATED_CYCLES * H))
        outcome, self._pace_seconds = self._simulate(on_progress)

        simulated_seconds = outcome.metrics.seconds or 0.0
        self.training_seconds = simulated_seconds + (setup.request.steps - self.simulated_steps) * self._pace_seconds
        self._seeder = max(present, key=lambda m: m.up)
        self.startup_seconds = setup.model_bytes / self._seeder.up + outcome.virtual_seconds - simulated_seconds
        self._shares = {
            row.name: row.merged_share or 0.0
            for row in outcome.learners
            if row.tokens_merged or self._delays[row.name] < simulated_seconds
        }

    def _needed_rates(self) -> tuple[float, float]:
        """Return the bytes per second of a learner's deltas and updates, with their headers."""
        setup = self._setup
        link = LinkModel(
            params=setup.parameters,
            sites=len(setup.machines),
            codec_up=setup.request.codec_up,
            codec_down=setup.request.codec_down,
            sync_every=self.H,
            fragments=self.P,
            overlap=1,
        )
        traffic, cycle_seconds = this_system(link), self.H * setup.step_seconds
        return traffic["bytes_a_cycle_up"] / cycle_seconds, traffic["bytes_a_cycle_down"] / cycle_seconds

    def _simulate(self, on_progress: Callable[[int, int], None]) -> tuple[RunOutcome, float]:
        """Return the outcome, and the seconds per global step, measured without the run's start and end."""
        setup, steps = self._setup, self.simulated_steps
        settings = replace(setup.settings, steps=steps, sync_every=self.H)
        run = counting_run(settings, setup.parameters, TOKENS_PER_STEP, fragments=self.P)
        heartbeats: list[int] = []

        heartbeats_at_step = Counter[int]()
        transfers = (
            self._joins[m.name] + setup.delta_bytes / m.up + m.step_seconds
            for m in setup.machines
            if m.name in self._joins
        )
        all_leave = all(m.life_seconds for m in setup.machines if m.name in self._joins)
        stall_seconds = STALL_SECONDS + STALL_TRANSFERS * max(transfers)

        def on_heartbeat(step: int) -> None:
            on_progress(step, steps)
            heartbeats_at_step[step] += 1
            if all_leave and step < steps and heartbeats_at_step[step] * run.heartbeat_seconds > stall_seconds:
                raise SettingError(
                    f"the run would stall at step {step}, because no machine stays long enough to finish a round; "
                    "raise life_steps, or add a machine that is not preempted"
                )
            if steps / 2 <= step < steps - self.H:
                heartbeats.append(step)

        in_cluster(run, setup.cluster, FailureModel(), on_progress=on_heartbeat)
        run.members = [member for member in run.members if member.name in self._joins]
        run.horizon_seconds = math.inf  # the default limit allows for no transfers, and these learners always return
        # Polling would otherwise take most of the real time of a long join.
        run.poll_seconds = min(run.heartbeat_seconds, max(run.poll_seconds, max(self._joins.values()) / 100))
        outcome = run.run()
        timed_steps = heartbeats[-1] - heartbeats[0] if heartbeats else 0
        return outcome, (
            len(heartbeats) - 1
        ) * run.heartbeat_seconds / timed_steps if timed_steps else setup.step_seconds

    def of_machine(self, machine: _Machine) -> MachineForecast:
        if machine.name not in self._shares:
            return MachineForecast(name=machine.name, step_seconds=machine.step_seconds)
        setup, join = self._setup, self._joins[machine.name]
        rejoins = self.training_seconds // (machine.life_seconds + join) if machine.life_seconds else 0
        scheduled_seconds = setup.request.steps * setup.step_seconds
        deltas = min(self.needed_up * scheduled_seconds, machine.up * self.training_seconds)
        return MachineForecast(
            name=machine.name,
            step_seconds=machine.step_seconds,
            merged_share=self._shares[machine.name],
            join_seconds=round(join, 2),
            bytes_up=round(deltas + rejoins * setup.delta_bytes + (machine is self._seeder) * setup.model_bytes),
            bytes_down=round(self.needed_down * scheduled_seconds + (1 + rejoins) * setup.model_bytes),
        )

    def problems(self) -> Iterator[str]:
        setup, H = self._setup, self.H
        if setup.request.steps < MIN_CYCLES * H:
            yield (
                f"--steps {setup.request.steps} allows fewer than {MIN_CYCLES} synchronizations at --sync-every {H}, "
                "so the machines rarely share their progress; plan a longer run, or use faster links"
            )
        if setup.receiving_steps > H:
            enough = setup.sync_every_for_syncer()
            yield f"the syncer cannot receive deltas this fast, so expect a longer run; use --sync-every {enough}"
        if (slowdown := self._pace_seconds / setup.step_seconds) > NOTABLE_SLOWDOWN:
            cause, remedy = "transfers or merges", "use faster links, or a larger --sync-every"
            if all(0 < m.life_seconds * (NOTABLE_SLOWDOWN - 1) < self._joins[m.name] for m in self._present):
                cause, remedy = "preempted machines to rejoin", "add a machine that is not preempted"
            yield f"rounds wait for {cause}, which makes the run {slowdown:.1f} times as long; {remedy}"
        for machine in setup.machines:
            if problem := self._problem_of(machine):
                yield f"{machine.name} {problem}"

    def _problem_of(self, machine: _Machine) -> str:
        enough = self._setup.sync_every_for(machine)
        remedy = f"use a faster link, or {f'--sync-every {enough}' if enough > self.H else 'plan a longer run'}"
        if machine.name not in self._joins:
            rates = f"{mbit(machine.down):g} Mbit/s, but the run's updates need {mbit(self.needed_down):g}"
            return f"cannot join: its downlink delivers {rates}; {remedy}"
        join, share = self._joins[machine.name], self._shares.get(machine.name)
        if share is None or self._delays[machine.name] > self.training_seconds / 2:
            return f"takes {join:,.0f} s to join, in a run of {self.training_seconds:,.0f} s; {remedy}"
        if 0 < machine.life_seconds < join:
            return (
                f"spends most of its time rejoining: {join:,.1f} s for every {machine.life_seconds:,.1f} s of "
                "training; use a faster downlink, or a machine that is preempted less often"
            )
        return "" if share >= LOW_MERGED_SHARE else f"loses {1 - share:.0%} of its work: {self._loss_cause(machine)}"

    def _loss_cause(self, machine: _Machine) -> str:
        setup, enough = self._setup, self._setup.sync_every_for(machine)
        slowdown, upload_seconds = machine.step_seconds / setup.step_seconds, setup.delta_bytes / machine.up
        if slowdown > 1 and sync_every_for_uplink(0, slowdown) > max(self.H, enough):
            return f"each of its steps takes {slowdown:.1f} global steps; reduce its batch size"
        if enough > self.H:
            return f"its link needs --sync-every {enough}"
        if machine.life_seconds and upload_seconds > LearnerConfig.notice_seconds:
            return f"its upload after a preemption takes {upload_seconds:,.0f} s; raise --notice-seconds"
        return "it trains too briefly between joining and leaving; plan a longer run, or use a steadier machine"


def _machine(cluster: ClusterPlan, number: int) -> _Machine:
    own = cluster.machine(number)
    step_seconds = cluster.step_seconds * (own.slowdown or 1)
    return _Machine(
        name=f"learner-{number}",
        step_seconds=step_seconds,
        rtt_seconds=own.rtt_ms / 1000 or 2 * cluster.latency_seconds,
        up=(own.up_mbit or cluster.megabit or math.inf) * 1e6 / 8,
        down=(own.down_mbit or cluster.megabit or math.inf) * 1e6 / 8,
        life_seconds=own.life_steps * step_seconds,
    )
