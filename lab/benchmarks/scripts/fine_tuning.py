"""Run `trl sft` on SmolLM2 alone and with two learners, and measure its time, memory and final model.

    python lab/benchmarks/scripts/fine_tuning.py --unrelated shakespeare.txt --seed 1 untrained alone decoupled halves

`halves` runs two controls, which are not timed: a lone trainer on each half of the rows, and the mean of their weights.
Each training process has one thread. Results are appended to OUT/fine-tuning.jsonl, and all rows of that file are
plotted in OUT/fine-tuning.png. This needs Linux, the `huggingface` extra and trl.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import torch
import yaml
from diloco_lab.benchmarks.peak_usage import proc_bytes
from diloco_lab.benchmarks.result import current_commit
from diloco_lab.experiments.plots import COLORS, save
from matplotlib.figure import Figure
from transformers import AutoModelForCausalLM, AutoTokenizer

EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "docstrings"
RECIPE = EXAMPLE / "sft.yaml"
ONE_THREAD = {"CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LAUNCHERS = {"alone": [], "decoupled": ["diloco", "up", "--learners", "2", "--"]}
UNRELATED_SEQUENCES, UNRELATED_LENGTH = 16, 128
SUMMARY_FIELDS = ("sync_every", "merges", "merge_seconds_mean", "passes", "useful_share", "bytes_up", "bytes_down")


def peak_memory(command: subprocess.Popen[str]) -> dict[str, float]:
    """Return the peak resident GB of the largest trainer and of the syncer, once the command has exited."""
    peaks: dict[str, float] = {}
    root = psutil.Process(command.pid)
    while command.poll() is None:
        with suppress(psutil.NoSuchProcess):
            for process in (root, *root.children(recursive=True)):
                role = "syncer_gb" if "syncer" in process.cmdline() else "trainer_gb"
                peak = proc_bytes(Path(f"/proc/{process.pid}/status"), "VmHWM") / 1e9
                peaks[role] = max(peaks.get(role, 0.0), round(peak, 2))
        time.sleep(1)
    return peaks


def recipe_command(seed: int) -> list[str]:
    return ["trl", "sft", "--config", str(RECIPE), "--seed", str(seed)]


def train(method: str, seed: int, folder: Path) -> dict[str, Any]:
    """Run the command in `folder`. The curve has the first learner's evaluations, as (seconds, loss)."""
    arguments = [*LAUNCHERS[method], *recipe_command(seed)]
    env = os.environ | ONE_THREAD | {"PYTHONUNBUFFERED": "1"}
    start, curve = time.monotonic(), []
    with (
        subprocess.Popen(arguments, cwd=folder, env=env, text=True, stdout=subprocess.PIPE) as command,
        ThreadPoolExecutor(1) as pool,
    ):
        memory = pool.submit(peak_memory, command)
        for line in command.stdout or ():
            print(line, end="", flush=True)
            if (loss := re.search(r"'eval_loss': '?([\d.]+)", line)) and not line.startswith("[learner-2]"):
                curve.append((round(time.monotonic() - start), float(loss[1])))
        if command.wait():
            sys.exit(f"{' '.join(arguments)} exited with code {command.returncode}")
        row = {"seconds": round(time.monotonic() - start), "curve": curve, **memory.result()}
    for file in folder.glob("runs/*/summary.json"):
        summary = json.loads(file.read_text("utf-8"))
        row |= {name: summary[name] for name in SUMMARY_FIELDS}
    return row


def train_halves(seed: int, folder: Path) -> dict[str, Path]:
    """Do each learner's work without a run, and average the two models. Return the folders of all three, by name.

    Each trainer keeps the recipe's steps, with half of its rows and half of its gradient accumulation.
    """
    rows = (folder / "docstrings-data" / "train.jsonl").read_text("utf-8").splitlines(keepends=True)
    accumulation = yaml.safe_load(RECIPE.read_text("utf-8"))["gradient_accumulation_steps"] // 2
    saved = {}
    for half, name in enumerate(("half-1", "half-2")):
        data = folder / f"{name}-data"
        data.mkdir()
        (data / "train.jsonl").write_text("".join(rows[half::2]), "utf-8")
        options = f"--dataset-name {data.name} --output-dir {name} --gradient-accumulation-steps {accumulation}"
        arguments = [*recipe_command(seed), *options.split(), "--eval-strategy", "no"]
        subprocess.run(arguments, cwd=folder, env=os.environ | ONE_THREAD, check=True)
        saved[name] = folder / name
    first, second = (AutoModelForCausalLM.from_pretrained(each, dtype=torch.float32) for each in saved.values())
    for own, other in zip(first.parameters(), second.parameters(), strict=True):
        own.data.lerp_(other.data, 0.5)
    first.save_pretrained(folder / "averaged")
    return saved | {"averaged": folder / "averaged"}


@torch.no_grad()
def evaluate(weights: Path | str, test: Path, unrelated: list[int]) -> dict[str, float]:
    """Return a saved model's loss on the held-out answers and on unrelated text, in nats per token."""
    model = AutoModelForCausalLM.from_pretrained(weights, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(MODEL)
    total, count = 0.0, 0
    for row in map(json.loads, test.read_text("utf-8").splitlines()):
        prompt, answer = tokenizer.encode(row["prompt"]), tokenizer.encode(row["completion"] + tokenizer.eos_token)
        labels = torch.tensor([[-100] * len(prompt) + answer])
        total += float(model(torch.tensor([prompt + answer]), labels=labels).loss) * len(answer)
        count += len(answer)
    tokens = torch.tensor(unrelated).view(UNRELATED_SEQUENCES, UNRELATED_LENGTH)
    return {"loss": round(total / count, 4), "unrelated_loss": round(float(model(tokens, labels=tokens).loss), 4)}


def plot(rows: list[dict[str, Any]], path: Path) -> None:
    figure = Figure(figsize=(7.5, 3.4), layout="constrained")
    axes, lines = figure.subplots(), {}
    for row in (each for each in rows if "curve" in each):
        color = COLORS["one learner" if row["method"] == "alone" else "Decoupled"]
        seconds, losses = zip(*row["curve"], strict=True)
        label = " ".join([*LAUNCHERS[row["method"]], "trl sft"])
        (lines[label],) = axes.plot([each / 60 for each in seconds], losses, "o-", color=color, markersize=4)
    axes.set(xlim=(0, None), xlabel="minutes since the command started", ylabel="held-out loss")
    axes.set_title("Fine-tuning SmolLM2-135M with one CPU core per trainer", fontsize=11)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(alpha=0.25)
    axes.legend(lines.values(), lines.keys(), frameon=False, prop={"family": "monospace"})
    save(figure, path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("methods", nargs="+", choices=("untrained", *LAUNCHERS, "halves"))
    parser.add_argument("--unrelated", type=Path, required=True, help="a text file, to measure forgetting")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--out", type=Path, default=Path("results"), help="(default %(default)s)")
    given = parser.parse_args()
    if not given.unrelated.is_file():
        parser.error(f"{given.unrelated} is not a file")
    text, length = given.unrelated.read_text("utf-8"), UNRELATED_SEQUENCES * UNRELATED_LENGTH
    unrelated = AutoTokenizer.from_pretrained(MODEL).encode(text, truncation=True, max_length=length)
    if len(unrelated) < length:
        parser.error(f"{given.unrelated} has fewer than {length} tokens")
    results = given.out / "fine-tuning.jsonl"
    commit = current_commit()
    for method in given.methods:
        folder = given.out / f"{method}-{given.seed}-{time.strftime('%Y%m%d-%H%M%S')}"
        folder.mkdir(parents=True)
        subprocess.run([sys.executable, EXAMPLE / "prepare.py"], cwd=folder, check=True)
        details: dict[str, Any] = {} if method == "untrained" else {"seed": given.seed}
        models: Mapping[str, Path | str]
        if method in LAUNCHERS:
            details |= train(method, given.seed, folder)
            models = {method: folder / "docstrings-model"}
        elif method == "halves":
            models = train_halves(given.seed, folder)
        else:
            models = {method: MODEL}
        for name, weights in models.items():
            row = {"method": name} | details | evaluate(weights, folder / "docstrings-data" / "test.jsonl", unrelated)
            row["commit"] = commit
            print(json.dumps(row))
            with results.open("a", encoding="utf-8") as file:
                print(json.dumps(row), file=file)
    plot([*map(json.loads, results.read_text("utf-8").splitlines())], results.with_suffix(".png"))


if __name__ == "__main__":
    main()
