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
STARTUP_STEPS = 3
"""The steps of a virtual run that are in no cycle: two before the first round, and `OVERRUN_STEPS`."""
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


def _defaults(name: str) -> Suite:
    """Change one setting or preset at a time, at the rate that is best for a lone learner."""
    base = replace(_methods(SMALL, 4, T)["Decoupled"].with_rate(0.012), name="defaults")
    settings: dict[str, Mapping[str, Any]] = {
        "without flattening": NOT_FLATTENED,
        "Nesterov instead of flattening": NESTEROV,
        "H=24": {"sync_every": 24},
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


def _added_to_two(name: str, asks: str, added: Mapping[str, tuple[int, str]], first_seed: int) -> Suite:
    """Compare at equal wall time, with steps of one second. `added` has each cell's learners and their --machines."""
    base = Cell(name="2 near", method="decoupled", steps=T, task=replace(SMALL, inner_lr=0.012), equal_time=True)
    cells = [
        replace(base, name=cell, learners=learners, cluster={"machines": machines} if machines else {})
        for cell, (learners, machines) in added.items()
    ]
    return Suite(
        name=name,
        asks=asks,
        cells=(base, *cells),
        contrasts=tuple(Contrast(cell=cell, against=base.name, equal="neither") for cell in added),
        seeds=8,
        first_seed=first_seed,
        tunes=False,
        columns=("virtual_seconds", "useful_share"),
        core_hours=0.15,
    )


def _wan(name: str) -> Suite:
    """Either thin link needs a sync interval of over 40 steps, where the near learners use 12."""
    added = {
        "2 near, 2 far": (4, "3:rtt_ms=8000 4:rtt_ms=8000"),
        "2 near, 1 10x slower": (3, "3:slowdown=10"),
        "2 near, 1 thin uplink": (3, "3:up_mbit=0.004"),
        "2 near, 1 thin downlink": (3, "3:down_mbit=0.008"),
    }
    return _added_to_two(name, "Does a learner that cannot keep up harm the model of two near ones?", added, 300)


def _more_learners(name: str) -> Suite:
    added = {
        "4 near": (4, ""),
        "2 near, 2 3x slower": (4, "3:slowdown=3 4:slowdown=3"),
        "2 near, 1 3x slower": (3, "3:slowdown=3"),
        "2 near, 1 preempted": (3, "3:life_steps=100"),
    }
    return _added_to_two(name, "What do equal, slower or preempted learners add to two near ones?", added, 400)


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
    "paper-preset": _paper_preset,
    "defaults": _defaults,
    "unequal": _unequal,
    "eight-learners": _eight_learners,
    "failures": _failures,
    "grace-window": _grace_window,
    "scavenging": _scavenging,
    "mixture-of-experts": workloads.mixture_of_experts,
    "image-captioning": workloads.image_captioning,
    "post-training": workloads.post_training,
    "wan": _wan,
    "more-learners": _more_learners,
    "moments": _moments,
}
