"""The suites of `diloco-lab compare`. docs/results/ holds the rows of those that the documentation quotes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from decoupled_diloco.common.config import PRESETS, SHORTEST, TaskSettings, preset
from decoupled_diloco.common.errors import SettingError

from . import workloads
from .ablations import Ablation, Moments
from .methods import Cell
from .suite_types import NOT_FLATTENED, SMALL, Contrast, Suite, T

MEDIUM = TaskSettings(layers=2, width=64, sequence_length=64, batch_sequences=4, inner_lr=0.012)
"""160,256 parameters, 59% of them in the blocks. No run here comes close to saturating it."""
NESTEROV: Mapping[str, Any] = {"outer_lr": 0.7, "outer_momentum": 0.9, **NOT_FLATTENED}
"""The outer step of DiLoCo (arXiv 2311.08105)."""
BF16: Mapping[str, Any] = {"codec_up": "bf16", "codec_down": "bf16"}
TUNED_NESTEROV: Mapping[str, Any] = {"outer_lr": 1.0, "outer_momentum": 0.5, **BF16}
"""The best of six pairs of outer rate (0.7 to 1.4) and momentum (0.3 to 0.9), on the tuning seed of `speedup`."""
STARTUP_STEPS = 3
"""The steps of a virtual run that are in no cycle: two before the first round, and `OVERRUN_STEPS`."""
H_24: Mapping[str, Any] = {"sync_every": 24}
FAST_LINK: Mapping[str, Any] = {"sync_every": 3, "adopt": "rebase"}
FAILING_CHIPS: Mapping[str, Any] = {"chips": 1_200_000}
"""The cluster of the paper's experiments, in which a chip fails every 26 s (arXiv 2604.21428, equation 4)."""


def suite(name: str) -> Suite:
    """Return the suite called `name`, or raise SettingError."""
    if name not in SUITES:
        raise SettingError(f"no suite is named {name!r}; there are {', '.join(SUITES)}, and full for all of them")
    return SUITES[name](name)


def _methods(task: TaskSettings, learners: int, steps: int, **fields: Any) -> dict[str, Cell]:
    """Return a cell for each method. DiLoCo takes the plain mean, which suits runs this short better than its own
    momentum.
    """
    ours = Cell(name="Decoupled", method="decoupled", learners=learners, steps=steps, task=task, **fields)
    cells = (
        replace(ours, name="one learner", method="lone"),
        replace(ours, name="data-parallel", method="data-parallel"),
        replace(ours, name="DiLoCo", method="synchronous", variant=Ablation(merge="mean"), settings=BF16),
        ours,
    )
    return {cell.name: cell for cell in cells}


def _quick(name: str) -> Suite:
    return Suite(
        name=name,
        asks="How do the methods compare with two learners, on the smallest model and in the shortest run?",
        cells=tuple(_methods(replace(SMALL, sequence_length=32), 2, 192).values()),
        contrasts=(
            Contrast(cell="Decoupled", against="one learner", equal="neither"),
            Contrast(cell="Decoupled", against="DiLoCo"),
            Contrast(cell="Decoupled", against="data-parallel", alone="one learner"),
        ),
        tunes=False,
        core_hours=0.01,
    )


def _speedups(task: TaskSettings, counts: tuple[int, ...], steps: int) -> tuple[list[Cell], list[Cell]]:
    """Return lone runs of up to as many tokens as the largest cluster trains on, and the runs of the clusters.

    Decoupled is not tuned: it takes the lone learner's rate, as a user's script would.
    """
    alone = Cell(name="", method="lone", learners=1, task=replace(task, inner_lr=task.inner_lr / 2))
    lengths = [steps * 2**n for n in range(max(counts).bit_length())]
    cells = []
    for count in counts:
        ours = Cell(name=f"Decoupled, M={count}", method="decoupled", learners=count, steps=steps, task=task)
        free = {"latency_seconds": 0.0}
        cells += [replace(ours, name=f"data-parallel, M={count}", method="data-parallel", cluster=free)]
        cells += [replace(ours, rate_from=f"one learner, {steps} steps")]
    return [replace(alone, name=f"one learner, {length} steps", steps=length) for length in lengths], cells


def _speedup(name: str) -> Suite:
    lone, cells = _speedups(MEDIUM, (2, 4, 8), T)
    ours = [cell for cell in cells if cell.method == "decoupled"]
    fast = [
        replace(cell, name=f"Decoupled with H=3 and rebase, M={cell.learners}", settings=FAST_LINK) for cell in ours
    ]
    parallel, four = (cell for cell in cells if cell.learners == 4)
    diloco = replace(
        _methods(MEDIUM, 4, T, cluster=parallel.cluster)["DiLoCo"].with_rate(0.006), settings=TUNED_NESTEROV
    )
    variants = (
        replace(parallel, name="data-parallel Muon, M=4", task=replace(MEDIUM, inner_optimizer="muon")),
        replace(diloco, name="DiLoCo with Nesterov momentum, M=4"),
        replace(four, name="Decoupled with H=24, M=4", settings=H_24),
        replace(four, name="Decoupled without flattening, M=4", settings=NOT_FLATTENED),
    )
    return Suite(
        name=name,
        asks="How much sooner do M learners reach a loss than one learner?",
        cells=(*lone, *cells, *fast, *variants),
        lone_curve=tuple(cell.name for cell in lone),
        columns=("bytes_sent",),
        seeds=5,
        first_seed=3,  # the gains were chosen on the seeds before it
        core_hours=0.8,
    )


def _larger_model(name: str) -> Suite:
    task = TaskSettings(layers=4, width=256, sequence_length=64, batch_sequences=2, inner_lr=0.003)
    lone, (parallel, ours) = _speedups(task, (4,), T // 2)
    lone = [lone[0], *(replace(cell, tuning_steps=cell.steps // 2) for cell in lone[1:])]
    plain = replace(ours, name="Decoupled without flattening, M=4", settings=NOT_FLATTENED)
    return Suite(
        name=name,
        asks="Does the speedup of four learners hold for a model of 3.4 million parameters?",
        cells=(*lone, parallel, ours, plain),
        lone_curve=tuple(cell.name for cell in lone),
        seeds=1,
        core_hours=0.3,
    )


def _intervals(name: str) -> Suite:
    """Few rounds and long intervals, at about the lone learner's rate."""
    cells: list[Cell] = []
    for sync_every, rounds, rate in ((24, 3, 0.012), (96, 10, 0.006), (384, 5, 0.006)):
        label, settings = f"H={sync_every}, {rounds} rounds", {"sync_every": sync_every}
        ours = _methods(replace(SMALL, inner_lr=rate), 4, sync_every * rounds + STARTUP_STEPS)["Decoupled"]
        cells += [
            replace(ours, name=label, settings=settings),
            replace(ours, name=f"{label}, without flattening", settings={**settings, **NOT_FLATTENED}),
        ]
    return Suite(
        name=name,
        asks="Does flattening do harm if a run has few rounds or a long interval?",
        cells=tuple(cells),
        contrasts=tuple(Contrast(cell=a.name, against=b.name) for a, b in zip(cells[::2], cells[1::2], strict=True)),
        tunes=False,
        core_hours=0.2,
    )


def _momentum(name: str) -> Suite:
    task = replace(SMALL, batch_sequences=2, inner_lr=0.003)
    steps = 200 * 24 + STARTUP_STEPS
    plain = Cell(name="no momentum", method="decoupled", learners=8, steps=steps, task=task, settings=H_24)
    variants = (
        replace(plain, name="momentum 0.3", settings={**H_24, "outer_momentum": 0.3}),
        replace(plain, name="momentum 0.8, outer lr 0.4", settings={**H_24, "outer_momentum": 0.8, "outer_lr": 0.4}),
    )
    return Suite(
        name=name,
        asks="Does outer momentum add to flattening, with eight learners and 200 rounds?",
        cells=(plain, *variants),
        contrasts=tuple(Contrast(cell=cell.name, against=plain.name) for cell in variants),
        seeds=1,
        tunes=False,
        core_hours=0.2,
    )


def _long_run(name: str) -> Suite:
    task = replace(SMALL, batch_sequences=2, inner_lr=0.003)
    ours = Cell(name="defaults", method="decoupled", steps=500 * 24 + STARTUP_STEPS, task=task, settings=H_24)
    plain = replace(ours, name="without flattening", settings={**H_24, **NOT_FLATTENED})
    return Suite(
        name=name,
        asks="Does flattening still pay off in a run of 500 rounds, with two learners?",
        cells=(ours, plain),
        contrasts=(Contrast(cell=ours.name, against=plain.name),),
        seeds=1,
        tunes=False,
        core_hours=0.1,
    )


def _defaults(name: str) -> Suite:
    """Change one setting or preset at a time, at the rate that is best for a lone learner."""
    base = replace(_methods(SMALL, 4, T)["Decoupled"].with_rate(0.012), name="defaults")
    settings: dict[str, Mapping[str, Any]] = {
        "without flattening": NOT_FLATTENED,
        "Nesterov instead of flattening": NESTEROV,
        "H=24": H_24,
        "shortest": {"sync_every": SHORTEST},
        "f32": {"codec_up": "f32", "codec_down": "f32"},
        "overwrite": {"adopt": "overwrite"},
        **{f"preset {each}": preset(each, base.learners) for each in PRESETS if each != "decoupled"},
    }
    changed = [replace(base, name=label, settings=each) for label, each in settings.items()]
    changed.append(replace(base, name="Muon", task=replace(base.task, inner_optimizer="muon")))
    return Suite(
        name=name,
        asks="Does any other setting beat the defaults, with four learners and 480 steps?",
        cells=(base, *changed),
        contrasts=tuple(Contrast(cell=cell.name, against=base.name) for cell in changed),
        tunes=False,
        columns=("bytes_sent", "useful_share"),
        core_hours=0.25,
    )


def _unequal(name: str) -> Suite:
    """Test the defaults that matter only if learners differ. All cells get the same wall time."""
    cluster = {"machines": "3:rtt_ms=8000 4:slowdown=3"}
    task = replace(SMALL, inner_lr=0.012)
    base = Cell(name="defaults", method="decoupled", learners=4, steps=T, task=task, cluster=cluster, equal_time=True)
    changed = (
        replace(base, name="without lead times", settings={"max_lead": 0.0}),
        replace(base, name="the paper's weights", settings={"weighting": "paper"}),
    )
    return Suite(
        name=name,
        asks="Do lead times and the default weights help, if one of four learners is far away and one is slow?",
        cells=(base, *changed),
        contrasts=tuple(Contrast(cell=cell.name, against=base.name, equal="neither") for cell in changed),
        tunes=False,
        columns=("useful_share",),
        core_hours=0.08,
    )


def _wan(name: str) -> Suite:
    """Equal wall time. A step takes one virtual second, and the thin uplink carries about half of the fragments."""
    base = Cell(name="2 near", method="decoupled", steps=T, task=replace(SMALL, inner_lr=0.012), equal_time=True)
    near = replace(base, name="4 near", learners=4)
    far = replace(near, name="2 near, 2 far", cluster={"machines": "3:rtt_ms=8000 4:rtt_ms=8000"})
    slow = replace(near, name="2 near, 2 3x slower", cluster={"machines": "3:slowdown=3 4:slowdown=3"})
    thirds = {
        "3x slower": "slowdown=3",
        "10x slower": "slowdown=10",
        "thin": "up_mbit=0.004",
        "preempted": "life_steps=100",
    }
    added = [
        replace(base, name=f"2 near, 1 {kind}", learners=3, cluster={"machines": f"3:{machine}"})
        for kind, machine in thirds.items()
    ]
    return Suite(
        name=name,
        asks="Does a far, slow, thin or preempted learner improve the model that two near ones train in the same time?",
        cells=(base, near, far, slow, *added),
        contrasts=(
            Contrast(cell=far.name, against=near.name, alone=base.name, equal="neither"),
            *(Contrast(cell=cell.name, against=base.name, equal="neither") for cell in (near, far, slow)),
            *(Contrast(cell=cell.name, against=base.name, within=0.003, equal="neither") for cell in added),
        ),
        seeds=8,
        first_seed=200,
        tunes=False,
        columns=("virtual_seconds", "useful_share"),
        core_hours=0.3,
    )


def _moments(name: str) -> Suite:
    """arXiv 2604.21428, appendix E.3. On average, a learner fails after 90 steps and returns 10 steps later."""
    kinds: dict[str, Moments] = {"peer copy": "peer", "fresh": "fresh", "restored": "own"}
    cluster = {"absent": 0.1, "absence_seconds": 10.0}
    base = Cell(name="", method="decoupled", learners=4, steps=T // 2, task=SMALL, cluster=cluster)
    return Suite(
        name=name,
        asks="What do fresh optimizer moments cost when learners fail often?",
        cells=tuple(replace(base, name=row, variant=Ablation(moments=kind)) for row, kind in kinds.items()),
        contrasts=tuple(Contrast(cell=row, against="peer copy", within=0.005) for row in ("fresh", "restored")),
        seeds=4,
        first_seed=100,
        tunes=False,
        core_hours=0.1,
    )


def _syncer_outage(name: str) -> Suite:
    """Equal wall time, and so equal tokens. The kill is halfway between two checkpoints."""
    task = replace(SMALL, inner_lr=0.012, sequence_length=32)
    short = {"sync_every": 8, "fragments": 4, "checkpoint_every": 32}
    plain = Cell(name="undisturbed", method="decoupled", steps=160, task=task, settings=short, equal_time=True)
    momentum = replace(plain, name="undisturbed, momentum 0.9", settings={**short, **NESTEROV})
    pairs = []
    for base, cycles in ((plain, 0), (plain, 2), (plain, 10), (momentum, 0)):
        cluster = {"kill_seconds": 50.5, "outage_seconds": float(cycles * short["sync_every"])}
        pairs.append((replace(base, name=base.name.replace("undisturbed", f"away {cycles} H"), cluster=cluster), base))
    return Suite(
        name=name,
        asks="What does it cost if the syncer is killed, and returns at once or after 2 H or 10 H steps?",
        cells=(plain, momentum, *(cell for cell, _ in pairs)),
        contrasts=tuple(Contrast(cell=cell.name, against=base.name, within=0.003) for cell, base in pairs),
        first_seed=0,
        tunes=False,
        columns=("useful_share",),
        core_hours=0.05,
    )


def _wall_time(name: str) -> Suite:
    """Four learners and the same wall time for all methods. A step takes 5.5 s, as in the failure model."""
    step = {"step_seconds": 5.5}
    clusters: dict[str, dict[str, Any]] = {
        # As for 1 B parameters on 360 Mbit/s: one bf16 copy of the model takes eight steps.
        "slow link": step | {"megabit": 43_200 * 16 / (8 * 5.5) / 1e6, "latency_seconds": 0.05},
        "mixed speeds": step | {"slowest": 3.0},
        "failures": {**step, **FAILING_CHIPS},
    }
    cells, contrasts = [], []
    for setting, cluster in clusters.items():
        methods = _methods(SMALL, 4, T, cluster=cluster, equal_time=True, has_curve=True)
        *baselines, ours = (replace(cell, name=f"{setting}: {method}") for method, cell in methods.items())
        if "megabit" in cluster:  # separates the gain of the codec from that of the overlap
            int4 = {"codec_up": "int4", "codec_down": "int4"}
            baselines.append(replace(methods["DiLoCo"], name=f"{setting}: DiLoCo with int4", settings=int4))
        ours = replace(ours, rate_from=baselines[0].name)
        cells += [*baselines, ours]
        contrasts += [Contrast(cell=ours.name, against=cell.name, equal="neither") for cell in baselines]
    return Suite(
        name=name,
        asks="Which method gets the best model from four machines in the same time?",
        cells=tuple(cells),
        contrasts=tuple(contrasts),
        seeds=5,
        columns=("virtual_seconds", "bytes_sent"),
        core_hours=0.2,
    )


def _scavenging(name: str) -> Suite:
    """arXiv 2604.21428, Table 4: four learners train on half of the tokens, and more learners join for the rest."""
    methods = _methods(SMALL, 4, T)
    cells, contrasts = [methods["one learner"]], []
    for method, rate_from in (("data-parallel", ""), ("Decoupled", "one learner")):
        base = replace(methods[method], name=f"{method}, 4 learners", rate_from=rate_from)
        cells.append(base)
        for late in (4, 12):
            steps, cluster = T // 2 + T // 2 * 4 // (4 + late), {"late": late, "late_seconds": T / 2}
            joined = f"{method}, {late} more join"
            cells.append(replace(base, name=joined, steps=steps, cluster=cluster, rate_from=rate_from or base.name))
            contrasts.append(Contrast(cell=joined, against=base.name))
    return Suite(
        name=name,
        asks="What happens to time and loss at equal total compute, if more learners join halfway?",
        cells=tuple(cells),
        contrasts=tuple(contrasts),
        columns=("virtual_seconds",),
        core_hours=0.1,
    )


def _eight_learners(name: str) -> Suite:
    """arXiv 2604.21428, Table 2: eight learners, with the same global batch and tokens as data-parallel."""
    methods = _methods(MEDIUM, 8, T)
    alone = methods["one learner"].with_rate(0.006)
    parallel = methods["data-parallel"]
    ours = replace(methods["Decoupled"], rate_from=alone.name)
    return Suite(
        name=name,
        asks="What do eight learners lose to data-parallel?",
        cells=(alone, parallel, ours),
        contrasts=(Contrast(cell=ours.name, against=parallel.name, alone=alone.name),),
        columns=("bytes_sent",),
        core_hours=0.15,
    )


def _failures(name: str) -> Suite:
    """arXiv 2604.21428, Tables 2 and 10: the runs of `eight-learners`, with failures."""
    alone, _, ours = _eight_learners(name).cells
    failing = replace(ours, name="Decoupled with failures", cluster=FAILING_CHIPS, equal_tokens=True)
    bf16 = replace(failing, name="Decoupled with failures, bf16", settings=BF16)
    return Suite(
        name=name,
        asks="What do eight learners lose to the failures of 1.2 million chips, and to int4?",
        cells=(alone, ours, failing, bf16),
        contrasts=(
            Contrast(cell=failing.name, against=ours.name, equal="merged"),
            Contrast(cell=failing.name, against=bf16.name, equal="merged"),
        ),
        columns=("goodput", "virtual_seconds", "bytes_sent"),
        core_hours=0.6,
    )


def _grace_window(name: str) -> Suite:
    """arXiv 2604.21428, Table 5: the slowest of eight learners takes 18% fewer steps than the fastest."""
    task, cluster = replace(SMALL, inner_lr=0.012), {"slowest": 1.22}
    base = Cell(name="defaults", method="decoupled", learners=8, steps=T, task=task, cluster=cluster, equal_time=True)
    changed = (
        replace(base, name="no grace window", settings={"grace_seconds": 0.0}),
        replace(base, name="quorum of all", settings={"grace_seconds": 0.0, "quorum": base.learners}),
    )
    return Suite(
        name=name,
        asks="Does a quorum of one need the grace window, if the learners' speeds differ?",
        cells=(base, *changed),
        contrasts=tuple(Contrast(cell=cell.name, against=base.name) for cell in changed),
        tunes=False,
        columns=("merge_participation", "useful_share", "goodput"),
        core_hours=0.12,
    )


def _paper_preset(name: str) -> Suite:
    """3.4 million parameters, 150 cycles and 7.4 million tokens, none of which is repeated.

    The rates and the preset's outer step are the best of full-length runs on the tuning seed, with version 0.5.0.
    That search took another nine core-hours, so the suite omits it.
    """
    task = TaskSettings(layers=4, width=256, sequence_length=128, batch_sequences=4, inner_lr=0.00075)
    methods = _methods(task, 4, 150 * 24 + STARTUP_STEPS, workload=workloads.SinglePass)
    parallel, ours = methods["data-parallel"].with_rate(0.0015), methods["Decoupled"]
    outer_step = {"outer_lr": 0.7, "outer_momentum": 0.7}
    published = replace(ours, name="preset paper", settings={**preset("paper", ours.learners), **outer_step})
    # Each learner has as many chips as one of the paper's eight. With this length and seed 1, the run trains on as many
    # tokens as the others, so the work that failures destroy counts against it.
    failing = replace(ours, name="Decoupled with failures", cluster={"chips": 600_000}, steps=3910)
    return Suite(
        name=name,
        asks="Which method pretrains the best model with four learners, from the same global batch and tokens?",
        cells=(parallel, ours, failing, published),
        contrasts=tuple(Contrast(cell=cell.name, against=parallel.name) for cell in (ours, failing, published)),
        seeds=1,
        tunes=False,
        columns=("bytes_sent",),
        core_hours=3.2,
    )


SUITES: dict[str, Callable[[str], Suite]] = {
    "quick": _quick,
    "speedup": _speedup,
    "larger-model": _larger_model,
    "paper-preset": _paper_preset,
    "wall-time": _wall_time,
    "defaults": _defaults,
    "unequal": _unequal,
    "long-run": _long_run,
    "momentum": _momentum,
    "intervals": _intervals,
    "eight-learners": _eight_learners,
    "failures": _failures,
    "grace-window": _grace_window,
    "scavenging": _scavenging,
    "mixture-of-experts": workloads.mixture_of_experts,
    "image-captioning": workloads.image_captioning,
    "post-training": workloads.post_training,
    "pretrained": workloads.pretrained,
    "full-fine-tuning": workloads.full_fine_tuning,
    "resnet": workloads.resnet,
    "wan": _wan,
    "moments": _moments,
    "syncer-outage": _syncer_outage,
}
