"""The options of `diloco plan`. This module avoids heavy imports, so that `--help` is fast."""

from __future__ import annotations

from dataclasses import dataclass

from ...common.config import ADAPTIVE, MAX_STEPS, MAX_SYNC_EVERY, SHORTEST, CodecName, Settings, setting
from ...common.errors import SettingError

MAX_MACHINES = 256
MAX_VALUE = 10**6
"""Upper bound of every number that describes a machine."""
NEAR_RTT_MS = 2.0
"""Round-trip time of a machine on the broker's network."""
MERGE_NS = 4.0
FLATTEN_NS = 11.0
"""CPU nanoseconds per parameter to merge four int4 deltas, with the outer step and the encoding, and to flatten the
result. These are rough figures, which vary with the matrices and the processor (docs/method/performance.md)."""


@dataclass(frozen=True, kw_only=True)
class Machine:
    """Speed and link of one learner. A value of 0 stands for the default."""

    slowdown: float = 0.0
    """Step time, as a multiple of --step-seconds."""
    rtt_ms: float = 0.0
    up_mbit: float = 0.0
    down_mbit: float = 0.0
    life_steps: float = 0.0
    """The learner is preempted with notice after this many steps, and rejoins at once."""


def parse_machines(text: str, learners: int) -> dict[int, Machine]:
    """Parse the value of --machines into machines by learner number, from 1. Raises SettingError."""
    machines = {}
    for entry in text.split():
        number, _, pairs = entry.partition(":")
        try:
            values = {key: float(value) for key, _, value in (pair.partition("=") for pair in pairs.split(","))}
            index = int(number)
            machine = Machine(**values)
        except (ValueError, TypeError):
            raise SettingError(
                f"cannot read {entry!r} in --machines; write NUMBER:KEY=VALUE,... with the keys "
                f"{', '.join(vars(Machine()))}, such as 2:rtt_ms=200,up_mbit=10"
            ) from None
        if not 1 <= index <= learners or index in machines:
            raise SettingError(f"--machines names learner {index}; name each of 1 to {learners} (--learners) only once")
        if not all(1e-3 <= value <= MAX_VALUE for value in values.values()):
            raise SettingError(f"the values of {entry!r} in --machines must be between 0.001 and {MAX_VALUE}")
        machines[index] = machine
    return machines


@dataclass(frozen=True, kw_only=True)
class PlanRequest(Settings):
    """The model size, machines and run that `diloco plan` is asked about."""

    params: float = setting(0.0, at_least=0, at_most=1e13)
    """Number of trainable parameters, or 0 if the model is given by name."""
    step_seconds: float = setting(0.0, at_least=0, at_most=3600)
    """Measured time of one optimizer step on a machine without a slowdown. Required."""
    learners: int = setting(0, at_least=0, at_most=MAX_MACHINES)
    """Number of machines. 0 = the highest number in --machines, but at least 2."""
    machines: str = ""
    """The machines that differ from the rest, by number, such as "3:rtt_ms=200,up_mbit=10,down_mbit=50 4:slowdown=3".
    slowdown multiplies the step time. With life_steps=100, a machine is preempted every 100 steps and rejoins."""
    megabit: float = setting(0.0, at_least=0, at_most=MAX_VALUE)
    """Mbit/s in each direction of a link that --machines does not describe. 0 = no limit."""
    hub_cores: int = setting(2, at_least=0, at_most=MAX_VALUE)
    """CPU cores that are free for the syncer. Leave out those that a learner on the same machine keeps busy; if that
    leaves 0, the plan assumes half of a core. It expects no gain from more than 8."""
    steps: int = setting(10_000, at_least=1, at_most=MAX_STEPS)
    """Length of the run in global steps."""
    sync_every: int = setting(ADAPTIVE, at_least=SHORTEST, at_most=MAX_SYNC_EVERY)
    """Sync interval: global steps between two merges of a fragment. For adaptive and shortest, it is predicted."""
    codec_up: CodecName = "int4"
    """Encoding of the deltas that learners send."""
    codec_down: CodecName = "int4"
    """Encoding of the updates that the syncer sends."""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.step_seconds < 1e-3:
            raise SettingError("give --step-seconds, at least 0.001: the measured time of one optimizer step")
        if 0 < self.params < 1000:
            raise SettingError(f"--params {self.params:g} is too small; give the whole number, such as 7e9 or 7B")
        self.all_machines()

    def all_machines(self) -> list[Machine]:
        """Return every machine, in the order of their numbers. Raises SettingError if --machines is invalid."""
        described = parse_machines(self.machines, self.learners or MAX_MACHINES)
        count = self.learners or max([2, *described])
        return [described.get(number, Machine()) for number in range(1, count + 1)]
