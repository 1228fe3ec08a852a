"""The result type of a check, and the checks for versions, runs and links. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from ...common.config import RunSettings
from ...common.errors import Malformed, PeerLost, Refused, Unavailable
from ...common.net.capacity import (
    HEADROOM,
    LOW_MERGED_SHARE,
    MIN_CYCLES,
    interval_advice,
    join_seconds,
    max_transit_steps,
    mbit,
    merged_share,
    sync_every_for_downlink,
    sync_every_for_uplink,
)
from ...common.net.frames import OWN_VERSION, Version
from ...common.net.messages import PROTOCOL, SyncerHeartbeat
from ...common.printable import first_names, printable
from ...common.units import bit_rate, rounded_time
from .bandwidth import Rate

Status = Literal["ok", "warn", "fail", "skip"]
UNLIMITED = 1e18
"""A rate, in bytes per second, that stands for a link without a limit."""
NEGLIGIBLE_STEPS = 0.5
"""A delay, in global steps. In a run that does not ask distant learners early (--max-lead 0), a link with at least
this delay gets a warning, because its deltas would arrive too late."""


@dataclass(frozen=True)
class Check:
    """The result of one check.

    Attributes:
        name: What was checked.
        status: Only `fail` affects the exit code.
        message: The finding, and a remedy if one is needed.
        metrics: The numbers in the message, for --json.
        exit_code: The command's exit code if this is the first check that fails.
        broker: The address that was checked; empty for a local check.
    """

    name: str
    status: Status
    message: str
    metrics: Mapping[str, Any] = field(default_factory=dict)
    exit_code: int = Unavailable.exit_code
    broker: str = ""

    def line(self) -> str:
        status = self.status.upper() if self.status == "fail" else self.status
        return f"{status:<5} {self.name:<10} {printable(self.message)}"

    def to_json(self) -> dict[str, Any]:
        about = {"name": self.name, "status": self.status, "message": self.message, "broker": self.broker or None}
        return {**about, **self.metrics}


def check_versions(peers: Mapping[str, Version]) -> Check:
    """Compare this machine's versions with those of `peers`, by role."""
    metrics = {"versions": {role: each._asdict() for role, each in {"local": OWN_VERSION, **peers}.items()}}
    others = {role: version for role, version in peers.items() if version != OWN_VERSION}
    if not others:
        return Check("versions", "ok", f"{OWN_VERSION} here and on the {' and the '.join(peers)}", metrics)
    found = ", ".join(f"the {role} has {version}" for role, version in others.items())
    message = f"this machine has {OWN_VERSION}, but {found}; install the same version everywhere"
    is_compatible = all(version.protocol == PROTOCOL for version in others.values())
    return Check("versions", "warn" if is_compatible else "fail", message, metrics, Refused.exit_code)


def check_run(runs: Mapping[str, SyncerHeartbeat | Version], wanted: str, *, required: bool) -> Check:
    """Check that exactly one run is sending heartbeats, and report its state. `wanted` is its name, or '' for any."""
    if not runs:
        message = f"no heartbeat of {f'run {wanted}' if wanted else 'any run'} arrived; is the syncer running?"
        return Check("run", "fail" if required else "warn", message, exit_code=PeerLost.exit_code)
    if len(runs) > 1:
        return Check("run", "warn", f"the broker has several runs: {first_names(sorted(runs))}; choose one with --run")
    ((name, heartbeat),) = runs.items()
    if isinstance(heartbeat, Version):
        return Check("run", "skip", f"the heartbeats of {name} use a different protocol", {"run": name})
    progress = f" at step {heartbeat.t} of {heartbeat.steps}" if heartbeat.versions else ""
    metrics = {"run": name, "state": heartbeat.state, "step": heartbeat.t, "steps": heartbeat.steps}
    if required and heartbeat.state == "stopping":  # the broker repeats this heartbeat after the syncer has exited
        return Check(
            "run", "fail", f"the syncer of {name} has stopped{progress}", metrics, exit_code=PeerLost.exit_code
        )
    return Check("run", "ok", f"{name} is {heartbeat.state}{progress}", metrics)


@dataclass(frozen=True)
class LinkMeasurement:
    """The measured round-trip time, upload rate and download rate between this machine and a broker."""

    rtt_seconds: float
    up: Rate
    down: Rate

    def check(self) -> Check:
        up, down = _describe_rate(self.up), _describe_rate(self.down)
        metrics = {"up_mbit": mbit(self.up.bytes_per_second), "down_mbit": mbit(self.down.bytes_per_second)}
        return Check("bandwidth", "ok", f"{up} up, {down} down", metrics)


def _describe_rate(rate: Rate) -> str:
    text = bit_rate(mbit(rate.bytes_per_second))
    return f"at least {text}" if rate.is_lower_bound else text


def check_capacity(link: LinkMeasurement, heartbeat: SyncerHeartbeat) -> Check:
    """Estimate whether a learner behind `link`, with the run's typical step time, keeps up with the run."""
    try:
        settings = RunSettings.from_map(heartbeat.settings)
    except Malformed as error:
        message = f"this version cannot read the run's {error}; install the syncer's version"
        return Check("capacity", "fail", message, exit_code=Refused.exit_code)
    if heartbeat.state in ("draining", "finished", "stopping", "busy"):
        return Check("capacity", "skip", f"the run is {heartbeat.state}")
    if not (heartbeat.versions and heartbeat.step_seconds > 1e-9):
        return Check("capacity", "skip", "the run's size and step time are unknown until its first learner trains")
    H = heartbeat.chosen_sync_every or settings.initial_sync_every
    check = _capacity(link, heartbeat, settings, H)
    longer = check.metrics["suggested_sync_every"]
    if settings.adapts and check.status != "ok" and longer > H:
        adapted = _capacity(link, heartbeat, settings, longer)
        if adapted.status == "ok" and longer <= heartbeat.steps // MIN_CYCLES:
            message = (
                f"this link needs a sync interval of about {longer} steps (now {H}), and the syncer raises it if "
                f"this machine adds enough compute; then {adapted.message}"
            )
            return replace(adapted, status="warn", message=message)
    best_case = LinkMeasurement(
        link.rtt_seconds, *(Rate(UNLIMITED) if r.is_lower_bound else r for r in (link.up, link.down))
    )
    if check.status == "fail" and _capacity(best_case, heartbeat, settings, H).status != "fail":
        return replace(check, status="warn", message=f"{check.message}; the link may be faster than measured")
    return check


def _capacity(link: LinkMeasurement, heartbeat: SyncerHeartbeat, settings: RunSettings, H: int) -> Check:
    P = len(heartbeat.versions)
    step = heartbeat.step_seconds
    up, down = link.up.bytes_per_second, link.down.bytes_per_second
    needed_up, needed_down = heartbeat.delta_bytes / (H * step), heartbeat.update_bytes / (H * step)
    upload_steps, download_steps = heartbeat.delta_bytes / up / step, heartbeat.update_bytes / down / step
    transit_steps = link.rtt_seconds / step + upload_steps / P
    delay_steps = transit_steps + download_steps / P

    share = merged_share(settings, H, delay_steps + 1, upload_steps)
    can_join = down > needed_down
    is_too_late = transit_steps > max_transit_steps(settings, H)
    if not can_join or is_too_late:
        share = 0.0
    join = join_seconds(heartbeat.model_bytes, down, needed_down) if can_join else None
    enough = max(sync_every_for_uplink(upload_steps, delay_steps + 1), sync_every_for_downlink(down, needed_down, H))

    status: Status = "ok"
    needs = f"the run needs {bit_rate(mbit(needed_up))} up and {bit_rate(mbit(needed_down))} down"
    message = f"{needs}; about {share:.0%} of this machine's work would be merged"
    message = (
        f"{message}, and joining takes about {rounded_time(max(1, round(join, 0)))}" if join is not None else needs
    )
    is_local = delay_steps < NEGLIGIBLE_STEPS and max(1.25 * upload_steps, HEADROOM * download_steps) <= H
    if not settings.max_lead and can_join and not is_local:
        status = "warn"
        message = f"{needs}; lead times are disabled, so late deltas are rejected"
        message += "; start the run with the default --preset and --max-lead"
    elif enough > H and not is_local:
        status = "fail" if share < LOW_MERGED_SHARE else "warn"
        causes = {
            4 * link.rtt_seconds / step: "a closer broker",
            max(1.25, 4 / P) * upload_steps: "a faster uplink",
            max(HEADROOM, 4 / P) * download_steps: "a faster downlink",
        }
        message += "" if can_join else ", so this machine cannot join"
        message += f"; use {causes[max(causes)]}, or {interval_advice(enough)} (now {H})"
    elif is_too_late:
        status = "fail"
        message += f"; --max-lead {settings.max_lead:g} is too short for this link, so start the run with the default"
    metrics = {
        "needed_up_mbit": mbit(needed_up),
        "needed_down_mbit": mbit(needed_down),
        "merged_share": round(share, 2) if settings.max_lead else None,
        "join_seconds": None if join is None else round(join, 1),
        "sync_every": H,
        "suggested_sync_every": H if is_local else max(H, enough),
    }
    return Check("capacity", status, message, metrics)
