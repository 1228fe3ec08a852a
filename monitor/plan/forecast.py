"""The formulas of `diloco plan`. docs/operate/plan.md lists their assumptions and their measured accuracy."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace

from ...common.config import (
    ADAPTIVE,
    DEFAULT_KEEP_GB,
    USUAL_SYNC_EVERY,
    LearnerConfig,
    RunSettings,
)
from ...common.errors import SettingError
from ...common.net.capacity import (
    LOW_MERGED_SHARE,
    MIN_CYCLE_STEPS,
    MIN_CYCLES,
    UTILIZATION,
    join_seconds,
    max_transit_steps,
    mbit,
    merged_share,
    sync_every_for_uplink,
)
from ...common.numerics import weighted_quantile
from ...common.printable import first_names
from ...common.tensors.codec import CODECS
from ...common.tensors.fragments import ALIGN
from ...common.units import bit_rate, rounded_time
from ...syncer.model.spill import MERGE_VECTORS, RESERVED_BYTES
from ...syncer.protocol.seeding import COPIES
from ...syncer.protocol.write_ahead import MAX_BYTES_PER_PARAMETER, MIN_BYTES
from ...syncer.rounds.interval import Choice, LearnerCost, choose_sync_every, syncer_steps
from ...syncer.rounds.lead_times import covering
from .request import FLATTEN_NS, MERGE_NS, NEAR_RTT_MS, Machine, PlanRequest

ASSUMED_TENSORS = 96
"""Number of trainable tensors of a model of which only the size is known. It limits the number of fragments."""
RECEIVED_PARAMETERS_PER_SECOND = 1e9
"""The highest rate at which the syncer can receive deltas (docs/method/performance.md)."""
SHARED_CORE = 0.5
"""The part of a core that the syncer gets if it has to compete with a learner for it."""
MAX_MERGE_CORES = 8
"""One thread flattens each matrix, and a fragment of a large transformer has about this many."""
JOIN_ROUND_TRIPS = 2.5
"""Network round trips that a join takes in addition to the model's download."""
LEARNER_BUFFERS = 12
"""A learner's buffers take about as much host memory as this many f32 fragments (docs/train/gpus.md)."""
NOTABLE_SLOWDOWN = 1.2
"""A run that takes this many times as long as its steps alone is reported as a problem."""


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
    """Bytes that the machine uploads (`bytes_up`) and downloads (`bytes_down`) in the whole run, including joins, if it
    sends every delta that it can."""


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The result of `diloco plan`: a run's settings, and its predicted duration, traffic, resources and problems."""

    parameters: int
    steps: int
    sync_every: int
    fragments: int
    adaptive_sync_every: int
    adaptive_reason: str
    """The reason why the syncer would choose the sync interval `adaptive_sync_every`."""
    seconds: float
    """Time from the start of the first learner to the final model."""
    startup_seconds: float
    """The part of `seconds` before the first inner step."""
    needed_up_mbit: float
    needed_down_mbit: float
    hourly_bytes_up: int
    hourly_bytes_down: int
    """Average upload and download of a learner that sends every requested delta: `needed_*_mbit` in Mbit/s, and
    `hourly_bytes_*` in bytes per hour."""
    merge_seconds: float
    """The time that the syncer takes to merge every fragment once."""
    learner_memory_bytes: int
    """The peak of host memory that a learner needs in addition to its script's."""
    learner_eval_memory_bytes: int
    """That peak if the learner evaluates for a whole sync interval, while others merge."""
    syncer_memory_bytes: int
    syncer_min_memory_bytes: int
    """The memory that the syncer needs if it spills its state to disk."""
    syncer_disk_bytes: int
    """Upper bound of the storage for version 0, the checkpoints, the log and the export, without spilled state."""
    machines: list[MachineForecast]
    problems: list[str]


def forecast(
    request: PlanRequest, parameters: int, tensors: int = ASSUMED_TENSORS, *, is_lora: bool = False
) -> Forecast:
    """Predict a run's sync interval, duration, traffic and resource needs, and list its problems.

    Args:
        request: The machines and the run's settings.
        parameters: Number of trainable parameters.
        tensors: Number of trainable tensors.
        is_lora: Whether they form a LoRA adapter, which is not flattened.

    Raises:
        SettingError: No machine can join or stays long enough, or no sync interval fits into the run.
    """
    setup = _Setup(request, parameters, tensors, is_lora=is_lora)
    choice = setup.adaptive_choice()
    H = choice.sync_every if setup.settings.adapts else request.sync_every
    if setup.settings.adapts and max(request.steps, USUAL_SYNC_EVERY) < H:
        is_syncer_limited = setup.sync_every_for_syncer() >= H
        cause = f"with --hub-cores {request.hub_cores}, the syncer needs" if is_syncer_limited else "these links need"
        raise SettingError(
            f"{cause} --sync-every {H} or more, which is longer than the run's {request.steps} --steps; plan a longer "
            "run, train fewer parameters, as with --lora, or use larger batches"
        )
    run = _Prediction(setup, H)
    state_bytes = COPIES * setup.model_bytes
    min_memory_bytes = RESERVED_BYTES + MERGE_VECTORS * setup.model_bytes // run.P
    learner_bytes = setup.model_bytes + LEARNER_BUFFERS * setup.model_bytes // run.P
    # The log is kept since the previous checkpoint, and for the best model.
    log_bytes = min(setup.update_bytes * request.steps // H, 3 * max(MIN_BYTES, MAX_BYTES_PER_PARAMETER * parameters))
    older_bytes = min(int(DEFAULT_KEEP_GB * 1e9), request.steps // RunSettings.checkpoint_every * state_bytes)
    return Forecast(
        parameters=parameters,
        steps=request.steps,
        sync_every=H,
        fragments=run.P,
        adaptive_sync_every=choice.sync_every,
        adaptive_reason=choice.reason,
        seconds=round(run.startup_seconds + run.training_seconds + run.ending_seconds, 1),
        startup_seconds=round(run.startup_seconds, 1),
        needed_up_mbit=mbit(run.needed_up),
        needed_down_mbit=mbit(run.needed_down),
        hourly_bytes_up=round(3600 * run.needed_up),
        hourly_bytes_down=round(3600 * run.needed_down),
        merge_seconds=setup.merge_seconds,
        learner_memory_bytes=learner_bytes,
        learner_eval_memory_bytes=learner_bytes + setup.model_bytes,
        syncer_memory_bytes=min_memory_bytes + state_bytes,
        syncer_min_memory_bytes=min_memory_bytes,
        syncer_disk_bytes=2 * setup.model_bytes + 4 * state_bytes + older_bytes + log_bytes,
        machines=[run.of_learner(learner) for learner in setup.learners],
        problems=list(run.problems()),
    )


@dataclass(frozen=True, kw_only=True)
class _Learner:
    """A machine with the request's defaults filled in. Rates are in bytes per second, and infinite if unlimited."""

    name: str
    step_seconds: float
    rtt_seconds: float
    up: float
    down: float
    life_seconds: float
    """Training time between two preemptions; infinite if it is never preempted."""

    @classmethod
    def of(cls, request: PlanRequest, number: int, machine: Machine) -> _Learner:
        step_seconds = request.step_seconds * (machine.slowdown or 1)
        return cls(
            name=f"learner-{number}",
            step_seconds=step_seconds,
            rtt_seconds=(machine.rtt_ms or NEAR_RTT_MS) / 1000,
            up=(machine.up_mbit or request.megabit or math.inf) * 1e6 / 8,
            down=(machine.down_mbit or request.megabit or math.inf) * 1e6 / 8,
            life_seconds=(machine.life_steps or math.inf) * step_seconds,
        )


class _Setup:
    """The payload sizes and machine speeds of a planned run, from which it computes suitable sync intervals."""

    def __init__(self, request: PlanRequest, parameters: int, tensors: int, *, is_lora: bool) -> None:
        self.settings = RunSettings.of(vars(request))
        self.fragments = self.settings.default_fragments(parameters, tensors)
        self.learners = [_Learner.of(request, number, each) for number, each in enumerate(request.all_machines(), 1)]
        self.step_seconds = weighted_quantile(((m.step_seconds, 1 / m.step_seconds) for m in self.learners), 0.5)
        """Duration of a global step: the median of the learners' step times, weighted by their speeds."""
        length = ALIGN * math.ceil(parameters / ALIGN)
        self.model_bytes = 4 * length
        self.delta_bytes = CODECS[request.codec_up].most_bytes(length)
        self.update_bytes = CODECS[request.codec_down].most_bytes(length)
        self.receiving_steps = len(self.learners) * parameters / RECEIVED_PARAMETERS_PER_SECOND / self.step_seconds
        """Global steps that the syncer takes to receive one delta of every fragment from every learner."""
        self.merge_cores = min(request.hub_cores, MAX_MERGE_CORES) or SHARED_CORE
        is_flattened = len(self.learners) > 1 and not is_lora
        self.merge_seconds = (MERGE_NS + (FLATTEN_NS if is_flattened else 0)) * 1e-9 * parameters / self.merge_cores
        self.merging_steps = self.merge_seconds / self.step_seconds
        # The plan also reports the adaptive choice for a run with a fixed H.
        self.adaptive = self.settings if self.settings.adapts else replace(self.settings, sync_every=ADAPTIVE)
        self._adaptive_fragments = self.adaptive.default_fragments(parameters, tensors)

    def adaptive_choice(self) -> Choice:
        """Return the sync interval that the syncer would choose for the described machines, with its reason."""
        return choose_sync_every(
            [self.cost_of(learner, self._adaptive_fragments) for learner in self.learners],
            self.adaptive,
            fragments=self._adaptive_fragments,
            current=self.adaptive.initial_sync_every,
            syncer_steps=self.sync_every_for_syncer(),
            step_seconds=self.step_seconds,
        )

    def cost_of(self, learner: _Learner, fragments: int) -> LearnerCost:
        step = self.step_seconds
        return LearnerCost(
            name=learner.name,
            weight=step / learner.step_seconds,
            step=learner.step_seconds / step,
            latency=(learner.rtt_seconds + self.merge_seconds / fragments) / step,
            upload=self.delta_bytes / learner.up / step,
            download=self.update_bytes / learner.down / step,
        )

    def sync_every_for(self, learner: _Learner) -> int:
        """Return the sync interval that a learner's link needs, ignoring its step time, as `diloco doctor` does."""
        P = self._adaptive_fragments
        cost = replace(self.cost_of(learner, P), step=1.0)
        return max(sync_every_for_uplink(cost.upload, cost.delay(P)), math.ceil(cost.min_sync_every))

    def sync_every_for_syncer(self) -> int:
        P = self._adaptive_fragments
        return math.ceil(max(self.receiving_steps, syncer_steps(P, self.merge_seconds / P, 0, self.step_seconds)))

    def slower_than_syncer(self) -> list[_Learner]:
        """Return the learners whose links need a longer interval than the syncer does."""
        enough = self.sync_every_for_syncer()
        return [m for m in self.learners if self.cost_of(m, self.fragments).min_sync_every > enough]

    def has_few_cycles(self, H: int) -> bool:
        return len(self.learners) > 1 and self.settings.steps < MIN_CYCLES * H

    def options_for(self, H: int) -> str:
        """Return the options that set the interval H, and that lengthen the run if it would be too short for H."""
        is_too_short = self.has_few_cycles(H) or self.settings.steps < H
        return f"--sync-every {H} with --steps {MIN_CYCLES * H} or more" if is_too_short else f"--sync-every {H}"

    def remedy_for_syncer(self) -> str:
        """Return what would let the syncer sustain a shorter interval."""
        is_merge_limited = self.sync_every_for_syncer() > math.ceil(self.receiving_steps)
        cores_would_help = is_merge_limited and self.merge_cores < MAX_MERGE_CORES
        return "use more --hub-cores" if cores_would_help else "use larger batches"


class _Prediction:
    """Predicts the duration, merged shares, traffic and problems of a run of `setup` with the sync interval H."""

    def __init__(self, setup: _Setup, H: int) -> None:
        self._setup = setup
        self.H = H
        self.P = setup.fragments
        self.needed_up = setup.delta_bytes / (H * setup.step_seconds)
        self.needed_down = setup.update_bytes / (H * setup.step_seconds)
        self._costs = {m: setup.cost_of(m, self.P) for m in setup.learners if m.down > self.needed_down}
        """Step and transfer times of each learner that can join, because its downlink keeps up with the updates."""
        if not self._costs:
            raise SettingError(
                f"with --sync-every {H}, the run's updates need {bit_rate(mbit(self.needed_down))}, which no machine's "
                "downlink delivers; use a faster link, or a larger --sync-every"
            )
        if all(m.life_seconds < cost.delay(self.P) * setup.step_seconds for m, cost in self._costs.items()):
            raise SettingError(
                "the run would stall, because no machine stays long enough to finish a round; raise life_steps, or "
                "add a machine that is not preempted"
            )
        self._seeder = max(self._costs, key=lambda m: m.up)
        self._fastest_down = max(m.down for m in self._costs)
        # One learner uploads the initial model, and training starts as soon as any learner has downloaded it.
        first_join = min(self._join_seconds(m, 0.0) for m in self._costs)
        self.startup_seconds = setup.model_bytes / self._seeder.up + first_join
        self._upload_steps = setup.delta_bytes / (UTILIZATION * sum(m.up for m in self._costs)) / setup.step_seconds
        self._slowdown = self._transfer_slowdown() * self._preemption_slowdown()
        self.training_seconds = setup.settings.steps * setup.step_seconds * self._slowdown
        self.ending_seconds = self._ending_seconds()
        self._max_transit = self._max_transit_steps()

    def _join_seconds(self, learner: _Learner, needed_down: float) -> float:
        return join_seconds(self._setup.model_bytes, learner.down, needed_down) + JOIN_ROUND_TRIPS * learner.rtt_seconds

    def _late_seconds(self, learner: _Learner) -> float:
        """Return how long the run trains without a learner, because it is still downloading the model."""
        return self._join_seconds(learner, self.needed_down) if learner.down < self._fastest_down else 0.0

    def _transfer_slowdown(self) -> float:
        """Return the factor by which the uplinks or the syncer lengthen a cycle (one merge of every fragment).

        Each fragment needs a delta from only one learner, so the uplinks add up. For example, if two learners each
        upload the model in 100 steps, a cycle takes at least 50 steps, plus headroom.
        """
        setup = self._setup
        return max(self.H, MIN_CYCLE_STEPS, self._upload_steps, setup.receiving_steps, setup.merging_steps) / self.H

    def _preemption_slowdown(self) -> float:
        """Return the factor by which preemptions lengthen the run, judged by the learner that loses the least time."""
        return 1 + min(self._join_seconds(m, self.needed_down) / m.life_seconds for m in self._costs)

    def _ending_seconds(self) -> float:
        """Return the time for the last merge of every fragment, which waits at most a cycle for the slower learners."""
        steps = [cost.step + cost.latency + cost.upload for cost in self._costs.values()]
        return min(max(steps), min(steps) + self.H) * self._setup.step_seconds

    def _transit_steps(self, learner: _Learner) -> float:
        return learner.rtt_seconds / self._setup.step_seconds + self._costs[learner].upload / self.P

    def _max_transit_steps(self) -> float:
        """Return the most global steps that a round trip plus an upload may take before the delta misses its round."""
        settings = self._setup.settings
        transits = [self._transit_steps(learner) for learner in self._costs]
        awaited = covering(transits, [cost.weight for cost in self._costs.values()], settings.quorum)
        return max(awaited, min(transits) + max_transit_steps(settings, self.H))

    def _merged_share(self, learner: _Learner) -> float:
        setup = self._setup
        cost = self._costs[learner]
        if self._transit_steps(learner) > self._max_transit:
            return 0.0
        share = merged_share(setup.settings, self.H, cost.delay(self.P), cost.upload)
        # At a preemption, half a cycle of work is unmerged on average. What is not uploaded within the notice is lost.
        unsent = max(0.0, 1 - LearnerConfig.notice_seconds * learner.up / setup.delta_bytes)
        unmerged = min(1.0, self.H / 2 * setup.step_seconds / learner.life_seconds)
        return share * (1 - unsent * unmerged)

    def _takes_part(self, learner: _Learner) -> bool:
        return learner in self._costs and self._late_seconds(learner) < self.training_seconds

    def of_learner(self, learner: _Learner) -> MachineForecast:
        if not self._takes_part(learner):
            return MachineForecast(name=learner.name, step_seconds=learner.step_seconds)
        setup = self._setup
        join = self._join_seconds(learner, self.needed_down)
        rejoins = self.training_seconds // (learner.life_seconds + join)
        cycles = setup.settings.steps / self.H
        bytes_up = min(cycles * setup.delta_bytes, learner.up * self.training_seconds) + rejoins * setup.delta_bytes
        if learner is self._seeder:
            bytes_up += setup.model_bytes
        return MachineForecast(
            name=learner.name,
            step_seconds=learner.step_seconds,
            merged_share=round(self._merged_share(learner), 2),
            join_seconds=round(join, 2),
            bytes_up=round(bytes_up),
            bytes_down=round(cycles * setup.update_bytes + (1 + rejoins) * setup.model_bytes),
        )

    def problems(self) -> Iterator[str]:
        setup = self._setup
        H = self.H
        others = list(self._problems_of_capacity())
        if setup.has_few_cycles(H):
            # A shorter interval means more traffic, which would make the other problems worse.
            alternative = self._how_to_merge_more_often(may_lower=not others)
            yield (
                f"--steps {setup.settings.steps} allows fewer than {MIN_CYCLES} cycles at --sync-every {H}, "
                f"so the machines rarely share their progress; plan a longer run{alternative}"
            )
        yield from others

    def _problems_of_capacity(self) -> Iterator[str]:
        setup = self._setup
        H = self.H
        if setup.receiving_steps > H:
            options = setup.options_for(setup.sync_every_for_syncer())
            yield f"the syncer cannot receive deltas this fast, so expect a longer run; use {options}"
        elif problem := self._problem_of_merges():
            yield problem
        if self._slowdown > NOTABLE_SLOWDOWN:
            is_upload_limited = self._upload_steps > max(H, setup.receiving_steps, setup.merging_steps)
            alternative = ", or use faster links" if is_upload_limited else self._how_to_sustain(H)
            cause = "transfers or merges"
            remedy = f"raise --sync-every{alternative}"
            if self._preemption_slowdown() > self._transfer_slowdown():
                cause = "preempted machines to rejoin"
                remedy = "add a machine that is not preempted"
            yield f"rounds wait for {cause}, which makes the run at least {self._slowdown:.1f} times as long; {remedy}"
        for learner in setup.learners:
            if problem := self._problem_of(learner):
                yield f"{learner.name} {problem}"

    def _how_to_merge_more_often(self, *, may_lower: bool) -> str:
        """Return a clause that names the remedy for whatever limits H, or "" if H is as short as it gets."""
        setup = self._setup
        if may_lower and setup.adaptive_choice().sync_every < self.H:
            return ", or lower --sync-every"
        is_shortest = setup.adaptive.min_sync_every >= self.H
        return "" if is_shortest else self._how_to_sustain(self.H - 1)

    def _how_to_sustain(self, H: int) -> str:
        """Return a clause that names the remedy if the syncer or a link cannot sustain the interval H, or else ""."""
        setup = self._setup
        are_all_links_slower = setup.slower_than_syncer() == setup.learners
        if setup.sync_every_for_syncer() > H and not are_all_links_slower:
            return f", or {setup.remedy_for_syncer()}"
        limited = [m for m in setup.learners if math.isfinite(min(m.up, m.down)) or m.rtt_seconds > NEAR_RTT_MS / 1000]
        return ", or use faster links" if any(setup.sync_every_for(m) > H for m in limited) else ""

    def _problem_of_merges(self) -> str:
        setup = self._setup
        enough = self._setup.sync_every_for_syncer()
        raises_interval = setup.settings.adapts and USUAL_SYNC_EVERY < self.H <= enough
        # The syncer keeps an interval that is slightly too short for its headroom, so a user may choose that one too.
        is_overloaded = min(enough, setup.adaptive_choice().sync_every) > self.H
        if not (raises_interval or is_overloaded):
            return ""
        remedy = setup.remedy_for_syncer()
        options = setup.options_for(enough)
        if slower := setup.slower_than_syncer():
            names = first_names([learner.name for learner in slower])
            return (
                f"both the syncer and the link of {names} need a longer --sync-every; to merge more often, "
                f"{remedy} and faster links"
            )
        return f"the syncer is the bottleneck, and needs {options}; to merge more often, {remedy}"

    def _problem_of(self, learner: _Learner) -> str:
        enough = self._setup.sync_every_for(learner)
        remedy = f"use a faster link, or {self._setup.options_for(enough) if enough > self.H else 'plan a longer run'}"
        if learner not in self._costs:
            rates = f"{bit_rate(mbit(learner.down))}, but the run's updates need {bit_rate(mbit(self.needed_down))}"
            return f"cannot join: its downlink delivers {rates}; {remedy}"
        join = self._join_seconds(learner, self.needed_down)
        share = self._merged_share(learner)
        if self._late_seconds(learner) > self.training_seconds / 2:
            return f"takes {rounded_time(join)} to join, in a run of {rounded_time(self.training_seconds)}; {remedy}"
        if learner.life_seconds < join:
            life = rounded_time(learner.life_seconds)
            return (
                f"spends most of its time rejoining: {rounded_time(join)} for every {life} "
                "of training; use a faster downlink, or a machine that is preempted less often"
            )
        return "" if share >= LOW_MERGED_SHARE else f"loses {1 - share:.0%} of its work: {self._loss_cause(learner)}"

    def _loss_cause(self, learner: _Learner) -> str:
        enough = self._setup.sync_every_for(learner)
        slowdown = self._costs[learner].step
        step_needs_more_than_link = sync_every_for_uplink(0, slowdown) > max(self.H, enough)
        if slowdown > 1 and step_needs_more_than_link:
            return f"each of its steps takes {slowdown:.1f} global steps; reduce its batch size"
        if enough > self.H:
            return f"its link needs {self._setup.options_for(enough)}"
        upload_seconds = self._setup.delta_bytes / learner.up
        if math.isfinite(learner.life_seconds) and upload_seconds > LearnerConfig.notice_seconds:
            return f"its upload after a preemption takes {upload_seconds:,.0f} s; raise --notice-seconds"
        return f"each merge takes {self._costs[learner].delay(self.P):.1f} of {self.H} steps; raise --sync-every"
