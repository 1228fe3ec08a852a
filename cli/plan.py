"""`diloco plan`. Heavy modules are imported inside the command."""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from ..common.config import SYNC_EVERY_NAMES, USUAL_SYNC_EVERY, RunSettings, flag
from ..common.errors import SettingError
from ..common.net.capacity import describe_traffic
from ..common.printable import json_line, table
from ..common.process.loading import loading
from ..common.process.stdio import echo
from ..common.units import bit_rate, size
from ..monitor.plan.request import PlanRequest
from .environment import EnvironmentCommand
from .options_from_settings import AS_JSON, options_of, reject_options

if TYPE_CHECKING:
    from ..monitor.plan.forecast import Forecast


def _parameter_count(_context: click.Context, _option: click.Parameter, text: str | None) -> float:
    text = text or "0"
    exponent = {"K": "e3", "M": "e6", "B": "e9", "T": "e12"}.get(text[-1].upper())
    try:
        return float(text[:-1] + exponent if exponent else text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is not a number such as 1e9, 135M or 7B.") from None


@click.command(cls=EnvironmentCommand)
@click.option(
    "--model", default="", help="Causal language model to train: a name on the Hugging Face Hub, or a folder."
)
@click.option("--revision", default="", help="Branch, tag or commit of --model on the Hub.")
@click.option(
    "--lora",
    type=click.IntRange(0, 4096),
    default=0,
    show_default=True,
    help="Rank of a LoRA adapter. 0 = train all weights.",
)
@click.option(
    "--lora-targets", default="", help="Comma-separated modules to adapt, or all-linear. Defaults to peft's choice."
)
@click.option(
    "--params",
    metavar="NUMBER",
    callback=_parameter_count,
    help="Number of trainable parameters, such as 1e9, 135M or 7B, in place of --model.",
)
@options_of(PlanRequest, leave_out=("params",))
@AS_JSON
def plan(model: str, revision: str, lora: int, lora_targets: str, *, as_json: bool, **options: Any) -> None:
    """Recommend settings for your machines, and predict the run.

    Prints the sync interval, each machine's merged share, join time and traffic, the syncer's merge time, memory and
    disk, the duration, and anything that will not work. The results are estimates, and no weights are downloaded.

    Example: diloco plan --params 1e9 --step-seconds 2 --machines "3:rtt_ms=100,up_mbit=50,down_mbit=200 4:slowdown=2"
    """
    request = PlanRequest.of(options)
    if bool(request.params) == bool(model):
        raise SettingError("give the model either as --model NAME or as its size, such as --params 1e9")
    if not model:
        reject_options(("revision", "lora", "lora_targets"), "needs --model; with --params, count only what is trained")
    if not lora:
        reject_options(["lora_targets"], "needs --lora with the adapter's rank")
    if request.sync_every > max(request.steps, USUAL_SYNC_EVERY):
        raise SettingError(
            f"--sync-every {request.sync_every} is longer than the run's {request.steps} --steps; lower it, or plan a "
            "longer run"
        )
    with loading():
        from ..launcher.pretrained import trainable_size
        from ..monitor.plan.forecast import ASSUMED_TENSORS, forecast

    size = trainable_size(model, revision, lora, lora_targets) if model else (round(request.params), ASSUMED_TENSORS)
    result = forecast(request, *size, is_lora=bool(lora))
    echo(json_line(asdict(result)) if as_json else _describe(result, request))


def _describe(run: Forecast, request: PlanRequest) -> str:
    from ..monitor.watch import stopwatch_time

    rows = [
        [
            m.name,
            f"{m.step_seconds:g} s",
            "-" if m.merged_share is None else f"{m.merged_share:.0%}",
            stopwatch_time(m.join_seconds),
            size(m.bytes_up),
            size(m.bytes_down),
        ]
        for m in run.machines
    ]
    received, sent = sum(m.bytes_up or 0 for m in run.machines), sum(m.bytes_down or 0 for m in run.machines)
    joining = sum(m.merged_share is not None for m in run.machines)
    broker_mbit = math.ceil(joining * max(run.needed_up_mbit, run.needed_down_mbit))
    memory = f"{size(run.syncer_memory_bytes)} of memory ({size(run.syncer_min_memory_bytes)} if it spills to disk)"
    evaluating = f"{size(run.learner_eval_memory_bytes)} in a long evaluation"
    codecs = "".join(
        f" {flag(name)} {codec}"
        for name in ("codec_up", "codec_down")
        if (codec := getattr(request, name)) != getattr(RunSettings, name)
    )
    interval = SYNC_EVERY_NAMES.get(request.sync_every, request.sync_every)
    return "\n".join(
        [
            f"model     {run.parameters:,} trainable parameters in {run.fragments} fragments",
            f"settings  --steps {run.steps} --sync-every {interval}{codecs}",
            f"interval  the syncer would choose {run.adaptive_sync_every} steps ({run.adaptive_reason})",
            f"duration  {stopwatch_time(run.seconds)}, including {stopwatch_time(run.startup_seconds)} to start",
            f"links     each learner needs {bit_rate(run.needed_up_mbit)} up and {bit_rate(run.needed_down_mbit)} down",
            f"traffic   {describe_traffic(run.hourly_bytes_up, run.hourly_bytes_down)}",
            f"broker    needs {bit_rate(broker_mbit)} plus joins; in total {size(received)} in, {size(sent)} out",
            f"learners  each needs {size(run.learner_memory_bytes)} more host memory than alone ({evaluating})",
            f"syncer    {memory}, up to {size(run.syncer_disk_bytes)} of storage",
            f"merges    {run.merge_seconds:,.2f} s for the whole model, with --hub-cores {request.hub_cores}",
            "",
            table(["machine", "step", "merged share", "join", "total up", "total down"], rows),
            "",
            *([f"problem: {problem}" for problem in run.problems] or ["No problems found."]),
        ]
    )
