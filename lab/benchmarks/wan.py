"""Distant and slow learners as real processes that sleep instead of computing. A TCP proxy shapes their links."""

from __future__ import annotations

import asyncio
import json
import math
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from decoupled_diloco.common.config import SYNC_EVERY_NAMES
from decoupled_diloco.common.process.signals import die_with
from decoupled_diloco.launcher.ports import broker_port
from decoupled_diloco.learner.session import join
from decoupled_diloco.monitor.plan.forecast import forecast
from decoupled_diloco.monitor.plan.request import Machine, PlanRequest, parse_machines
from torch import nn

from .processes import Processes, Reporter
from .result import Result
from .settings import WanBench

MODULE = "diloco_lab.benchmarks.wan"
LAYERS, TOKENS = 48, 1000
SLICE_SECONDS = 0.01
"""The connections of a link take turns in slices of this length."""


def bench_wan(plan: WanBench, report: Callable[[str], None]) -> Result:
    """Run the scenario with default settings, and compare it with the prediction of `diloco plan`.

    Raises:
        DilocoError: A process failed.
    """
    machines = parse_machines(plan.machines, plan.learners)
    report("planning the run")
    predicted = forecast(PlanRequest.of(vars(plan)), round(plan.million * 1e6), LAYERS)
    planned = {machine.name: machine.merged_share for machine in predicted.machines}
    names = [f"learner-{number}" for number in range(1, plan.learners + 1)]
    with Processes() as run:
        _, port = run.start_broker()
        options = f"--broker tcp://127.0.0.1:{port} --own-model --run wan --steps {plan.steps}"
        options += f" --sync-every {SYNC_EVERY_NAMES.get(plan.sync_every, plan.sync_every)}"
        run.start_diloco("syncer", "syncer", *options.split(), "--dir", run.folder / "run")
        run.may_finish.add("syncer")
        for number, name in enumerate(names, 1):
            machine, own_port = machines.get(number, Machine()), port
            if machine.rtt_ms or machine.up_mbit or machine.down_mbit:
                own_port = broker_port(0)
                threading.Thread(target=asyncio.run, args=(shaped_link(own_port, port, machine),), daemon=True).start()
            step = plan.step_seconds * (machine.slowdown or 1)
            run.start(name, MODULE, os.getpid(), run.folder, name, own_port, plan.million, step, machine.life_steps)
        for name in names:  # one at a time, so that the first learner uploads the initial model
            report(f"{name} is joining")
            run.meet(f"join-{name}", [name])
            run.gather("joined", [name])
        run.meet("joined", names)
        report(f"training for {plan.steps} steps, about {plan.steps * plan.step_seconds:.0f} s")
        summary = run.folder / "run" / "summary.json"
        for quarter in (1, 2, 3):
            run.wait(partial(_any_exists, summary, run.folder / f"quarter-{quarter}"))
            report(f"step {plan.steps * quarter // 4} of {plan.steps}")
        run.wait(lambda: run.has_exited("syncer"))  # only then does the summary have every learner's last report
        metrics = json.loads(summary.read_text("utf-8"))
    rows = {row["name"]: row for row in metrics["learners"]}
    if metrics["sync_choice"]:
        report(f"{metrics['sync_choice']}; the plan predicted {predicted.sync_every}")
    forms = {
        "name": "",
        "local_steps": "",
        "merged_share": ".2f",
        "planned_share": ".2f",
        "rtt_ms": ".0f",
        "uplink_mbit": ".1f",
    }
    learners = [{key: rows[name].get(key) for key in forms} | {"planned_share": planned.get(name)} for name in names]
    return Result(
        bench="wan",
        title=f"{plan.million:g} million parameters, {plan.step_seconds:g} s per step; {plan.machines or 'all near'}",
        metrics={"machines": plan.machines, "sync_every": metrics["sync_every"], "learners": learners},
        columns=("learner", "steps", "merged share", "planned", "RTT ms", "uplink Mbit/s"),
        rows=[
            tuple("-" if row[key] is None else format(row[key], form) for key, form in forms.items())
            for row in learners
        ],
    )


def _any_exists(*paths: Path) -> bool:
    return any(path.exists() for path in paths)


class _Direction:
    """One direction of a link. All connections share its rate."""

    def __init__(self, mbit: float, delay_seconds: float) -> None:
        self._rate, self._delay, self._free_at = (mbit or 10_000) * 1e6 / 8, delay_seconds, 0.0

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            with suppress(ConnectionError):  # the receiver has exited
                while (item := await in_flight.get())[1]:
                    await asyncio.sleep(item[0] - time.monotonic())
                    writer.write(item[1])
                    await writer.drain()
            writer.close()

        delivery = asyncio.create_task(deliver())
        with suppress(ConnectionError):  # the sender has exited
            while piece := await reader.read(max(1500, int(self._rate * SLICE_SECONDS))):
                self._free_at = max(self._free_at, time.monotonic()) + len(piece) / self._rate
                in_flight.put_nowait((self._free_at + self._delay, piece))
                # Wake up early: a late timer would leave the link idle.
                await asyncio.sleep(self._free_at - time.monotonic() - SLICE_SECONDS)
        in_flight.put_nowait((0.0, b""))
        await delivery


async def shaped_link(port: int, target: int, machine: Machine) -> None:
    """Forward the broker's port with this machine's delay and rates, until the process exits."""
    up, down = (_Direction(mbit, machine.rtt_ms / 2000) for mbit in (machine.up_mbit, machine.down_mbit))

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            from_broker, to_broker = await asyncio.open_connection("127.0.0.1", target)
        except ConnectionError:  # the broker is not listening yet, and the learner will reconnect
            writer.close()
        else:
            await asyncio.gather(up.forward(reader, to_broker), down.forward(from_broker, writer))

    await (await asyncio.start_server(relay, "127.0.0.1", port)).serve_forever()


def _learn(folder: str, name: str, port: str, *numbers: str) -> None:
    million, step_seconds, life_steps = map(float, numbers)
    reporter, width = Reporter(Path(folder), name), max(8, round((million * 1e6 / LAYERS) ** 0.5))
    model = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(LAYERS))
    rows = [parameter.detach()[0] for parameter in model.parameters()]
    reporter.meet(f"join-{name}")
    finished = False
    while not finished:  # a preempted learner hands in its last deltas and rejoins at once
        with join(model, None, address=f"tcp://127.0.0.1:{port}", name=name) as session:
            reporter.meet("joined")
            while not session.finished and session.local_steps < (life_steps or math.inf):
                time.sleep(step_seconds * random.uniform(0.95, 1.05))
                for row in rows:
                    row.add_(1e-3)
                session.step(tokens=TOKENS)
                Path(folder, f"quarter-{int(4 * session.progress.fraction)}").touch()
        finished = session.finished
    reporter.meet("done")


if __name__ == "__main__":
    die_with(int(sys.argv[1]))
    _learn(*sys.argv[2:])
