"""`diloco-lab bench`: performance benchmarks. Heavy modules are imported inside the commands."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click
from decoupled_diloco.cli.environment import EnvironmentGroup
from decoupled_diloco.cli.options_from_settings import AS_JSON, options_of
from decoupled_diloco.common.errors import DilocoError
from decoupled_diloco.common.printable import json_line
from decoupled_diloco.common.process.loading import loading
from decoupled_diloco.common.process.stdio import echo

from ..benchmarks.settings import (
    BrokerBench,
    ChaosBench,
    CodecBench,
    LiveBench,
    MergeBench,
    ScaleBench,
    SoakBench,
    WanBench,
)

if TYPE_CHECKING:
    from ..benchmarks.result import Result


@click.group(cls=EnvironmentGroup)
def bench() -> None:
    """Run performance benchmarks on this machine.

    The codec and merge benchmarks use one thread and report times relative to a memory copy, so they are meaningful on
    a busy machine. The others start real processes on free local ports and need an idle machine. See
    docs/method/performance.md for reference results.

    Example: diloco-lab bench all --json
    """


@bench.command()
@options_of(CodecBench)
@AS_JSON
def codec(*, as_json: bool, **options: Any) -> None:
    """Measure the encoding and decoding speed of deltas and updates.

    Example: diloco-lab bench codec --million 50
    """
    with loading():
        from ..benchmarks.codec import bench_codec

    _show(bench_codec(CodecBench.of(options)), as_json=as_json)


@bench.command()
@options_of(MergeBench)
@AS_JSON
def merge(*, as_json: bool, **options: Any) -> None:
    """Measure how fast the syncer merges the deltas of 2 to 16 learners.

    Pass the reported nanoseconds per parameter to `diloco-lab simulate run --merge-ns`.

    Example: diloco-lab bench merge --million 50
    """
    with loading():
        from ..benchmarks.merge import bench_merge

    _show(bench_merge(MergeBench.of(options)), as_json=as_json)


@bench.command()
@options_of(BrokerBench)
@AS_JSON
def broker(*, as_json: bool, **options: Any) -> None:
    """Measure the broker's throughput, compared with zmq.proxy.

    Example: diloco-lab bench broker --seconds 2
    """
    with loading():
        from ..benchmarks.broker import bench_broker

    _show(bench_broker(BrokerBench.of(options)), as_json=as_json)


@bench.command()
@options_of(LiveBench, leave_out=("slow_ms",))
@AS_JSON
def sync(*, as_json: bool, **options: Any) -> None:
    """Measure the time to synchronize a full model, without training.

    Example: diloco-lab bench sync --million 50 --learners 4
    """
    with loading():
        from ..benchmarks.live_run import bench_sync

    _show(bench_sync(LiveBench.of(options)), as_json=as_json)


@bench.command()
@options_of(LiveBench)
@AS_JSON
def stall(*, as_json: bool, **options: Any) -> None:
    """Measure how much slower learners train in a run than alone.

    Example: diloco-lab bench stall --million 10 --slow-ms 200
    """
    with loading():
        from ..benchmarks.live_run import bench_stall

    _show(bench_stall(LiveBench.of(options)), as_json=as_json)


@bench.command()
@options_of(LiveBench, leave_out=("slow_ms", "seconds"))
@AS_JSON
def join(*, as_json: bool, **options: Any) -> None:
    """Measure how long a new learner takes to join a run in progress.

    Example: diloco-lab bench join --million 50
    """
    with loading():
        from ..benchmarks.live_run import bench_join

    _show(bench_join(LiveBench.of(options)), as_json=as_json)


@bench.command()
@options_of(WanBench)
@AS_JSON
def wan(*, as_json: bool, **options: Any) -> None:
    """Measure how much of remote and slow learners' work is merged.

    Example: diloco-lab bench wan --learners 4 --machines "3:slowdown=3 4:rtt_ms=150,up_mbit=20"
    """
    with loading():
        from ..benchmarks.wan import bench_wan

    _show(bench_wan(WanBench.of(options), _report), as_json=as_json)


@bench.command()
@options_of(ChaosBench)
@AS_JSON
def chaos(*, as_json: bool, **options: Any) -> None:
    """Kill, freeze and preempt the processes of a run, and measure its recovery.

    Reports the recovery time and the lost tokens of each fault. Exits with code 1 if the run does not recover, if a
    published version is lost or changed, or if the token ledger is wrong. The default schedule takes a few minutes.

    Example: diloco-lab bench chaos --seed 7 --faults 24
    """
    from ..benchmarks.chaos.faults import bench_chaos

    result = bench_chaos(ChaosBench.of(options), _report)
    _show(result, as_json=as_json)
    if violations := result.metrics["violations"]:
        raise DilocoError(f"{violations[0]} (violation 1 of {len(violations)}); --logs keeps the processes' logs")


@bench.command()
@options_of(SoakBench)
@AS_JSON
def soak(*, as_json: bool, **options: Any) -> None:
    """Measure how CPU time and memory change in an hour of joins and departures.

    Example: diloco-lab bench soak --out soak.jsonl
    """
    with loading():
        from ..benchmarks.soak import bench_soak

    _show(bench_soak(SoakBench.of(options)), as_json=as_json)


@bench.command()
@options_of(ScaleBench)
@AS_JSON
def scale(*, as_json: bool, **options: Any) -> None:
    """Measure how synchronization scales with model size and learner count.

    Sizes that do not fit in the free memory and temporary disk space are skipped. Running all sizes takes many minutes.

    Example: diloco-lab bench scale --sizes 1,10,100 --learners 2,4 --plot scale.png
    """
    with loading():
        from ..benchmarks.scale import bench_scale

    _show(bench_scale(ScaleBench.of(options), _report), as_json=as_json)


@bench.command("all")
@AS_JSON
def run_all(*, as_json: bool) -> None:
    """Run every speed benchmark with small sizes, in a few minutes.

    With --json, prints one JSON line per benchmark.
    """
    with loading():
        from ..benchmarks import broker, codec, live_run, merge, scale, wan

    small = LiveBench(million=5, seconds=8.0)
    benches: dict[str, Callable[[], Result]] = {
        "codec": lambda: codec.bench_codec(CodecBench()),
        "merge": lambda: merge.bench_merge(MergeBench()),
        "broker": lambda: broker.bench_broker(BrokerBench(seconds=0.2)),
        "sync": lambda: live_run.bench_sync(small),
        "stall": lambda: live_run.bench_stall(small),
        "join": lambda: live_run.bench_join(small),
        "wan": lambda: wan.bench_wan(WanBench(million=1.0, step_seconds=0.05), _report),
        "scale": lambda: scale.bench_scale(ScaleBench(sizes="1,10", learners="2,8"), _report),
    }
    for name, run in benches.items():
        _report(f"diloco-lab bench {name}")
        _show(run(), as_json=as_json)


def _report(what: str) -> None:
    """Print a progress message to standard error."""
    echo(what, err=True)


def _show(result: Result, *, as_json: bool) -> None:
    if as_json:
        echo(json_line(result.to_json()))
        return
    from decoupled_diloco.monitor.console_without_markup import PlainConsole
    from rich.table import Table

    table = Table(title=result.title, caption=result.note or None, caption_justify="left", title_justify="left")
    for name in result.columns:
        table.add_column(name, justify="left" if name in (result.columns[0], "meaning") else "right")
    for row in result.rows:
        table.add_row(*row)
    PlainConsole().print(table)
