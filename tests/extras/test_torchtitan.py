"""examples/torchtitan_trainer.py, against torchtitan's own entry point with the same configuration."""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
import torchtitan_on_cpu
from run import Process
from safetensors.torch import load_file
from transport import free_port
from waiting import wait_for

EXAMPLES = Path(__file__).parents[2] / "examples"
LIBRARIES = Path(sys.prefix) / "torchtitan"
ENVIRONMENT = {"PYTHONPATH": os.pathsep.join([str(LIBRARIES), str(EXAMPLES)])}
STEPS = 120
BATCH_SIZE = 32
MICRO_BATCH_SIZE = 8
LENGTH = 16
WORDS = 64

pytestmark = [
    pytest.mark.extras,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not (LIBRARIES / "triton").exists(), reason="`make test-extras` installs torchtitan on Linux"),
]


def write_documents(folder: Path, count: int) -> None:
    """Write random walks over the words. Each fills one row."""
    generator = random.Random(count)
    folder.mkdir()
    with (folder / "data.json").open("w") as file:
        for _ in range(count):
            words = [generator.randrange(WORDS)]
            for _ in range(LENGTH):
                words.append((words[-1] + generator.randrange(4)) % WORDS)
            print(json.dumps({"text": " ".join(map(str, words))}), file=file)


def command(main_module: str, assets: Path, ranks: int) -> list[str]:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
    options = {
        "module": "torchtitan_on_cpu",
        "config": "small_llama",
        "debug.seed": 1,
        "hf_assets_path": assets,
        "dataloader.dataset_path": assets / "train",
        "training.steps": STEPS,
        "training.seq_len": LENGTH,
        "training.local_batch_size": MICRO_BATCH_SIZE,
        "training.global_batch_size": BATCH_SIZE,
        "validator.freq": STEPS // 2,
        "validator.steps": 16 // ranks,
        "validator.dataloader.dataset": "c4_test",
        "validator.dataloader.dataset_path": assets / "validation",
        "checkpoint.interval": STEPS,
    }
    switches = ["--validator.enable", "--checkpoint.enable", "--metrics.disable_color_printing"]
    settings = [f"--{name}={value}" for name, value in options.items()]
    return [*torchrun, torchtitan_on_cpu.__file__, main_module, *settings, *switches]


def micro_batches_by_process(folder: Path) -> list[list[dict[str, Any]]]:
    return [[*map(json.loads, file.read_text().splitlines())] for file in folder.glob("trained-*.jsonl")]


def trained_rows(folder: Path) -> Counter[tuple[int, ...]]:
    return Counter(tuple(row) for own in micro_batches_by_process(folder) for batch in own for row in batch["rows"])


def final_loss(output: str) -> float:
    return float(re.findall(r"validate step: +\d+ +loss: +([\d.]+)", output)[-1])


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the tokenizer, the data, and the results of torchtitan alone."""
    from tokenizers import Tokenizer, models, pre_tokenizers

    folder = tmp_path_factory.mktemp("alone")
    tokenizer = Tokenizer(models.WordLevel({str(word): word for word in range(WORDS)}))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    write_documents(folder / "train", STEPS * BATCH_SIZE)
    write_documents(folder / "validation", 128)
    with (folder / "output.txt").open("w") as output:
        arguments = command("torchtitan.train", folder, ranks=1)
        subprocess.run(arguments, cwd=folder, env=os.environ | ENVIRONMENT, stdout=output, check=True)
    return folder


@pytest.mark.parametrize(("learners", "ranks"), [(2, 1), (1, 2)])
def test_learners_share_the_job_of_torchtitan(alone: Path, tmp_path: Path, learners: int, ranks: int) -> None:
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    options = ["--run=it", f"--learners={learners}", "--no-dashboard", f"--broker-port={free_port()}"]
    script = command("torchtitan_trainer", alone, ranks)
    with Process(tmp_path, "up", *options, "--", *script, environment=ENVIRONMENT) as up:
        assert up.wait(600) == 0, up.output[-5000:]

    assert final_loss(up.output) == pytest.approx(final_loss((alone / "output.txt").read_text()), rel=0.03)
    rows = trained_rows(tmp_path)
    assert rows.total() == pytest.approx(STEPS * BATCH_SIZE, rel=0.05)
    assert (rows & trained_rows(alone)).total() >= 0.95 * STEPS * BATCH_SIZE
    for own in micro_batches_by_process(tmp_path):
        assert own[-1]["lr"] < 0.1 * max(batch["lr"] for batch in own)

    dcp_to_torch_save(tmp_path / f"outputs/checkpoint/step-{STEPS}", tmp_path / "saved.pt")
    saved = torch.load(tmp_path / "saved.pt")
    assert torch.equal(saved["lm_head.weight"], load_file(tmp_path / "runs/it/model.safetensors")["lm_head.weight"])
    assert "dataloader" not in saved, "torchtitan's own loader has not moved"


def test_a_resumed_run_continues_the_steps_and_the_data(alone: Path, tmp_path: Path) -> None:
    def rows_so_far() -> int:
        return MICRO_BATCH_SIZE * sum(file.read_text().count("\n") for file in tmp_path.glob("trained-*.jsonl"))

    options = ["--learners=1", "--no-dashboard", f"--broker-port={free_port()}"]
    script = command("torchtitan_trainer", alone, ranks=1)
    with Process(tmp_path, "up", "--run=it", *options, "--", *script, environment=ENVIRONMENT) as up:
        wait_for(lambda: rows_so_far() >= STEPS * BATCH_SIZE / 3, "a third of the job is trained", 300)
        assert up.interrupt(60) == 130, up.output[-5000:]
    steps_before = rows_so_far() / BATCH_SIZE
    with Process(tmp_path, "up", "--resume=it", *options, environment=ENVIRONMENT) as up:
        assert up.wait(400) == 0, up.output[-5000:]

    first_step = int(re.findall(r"- step: +(\d+)", up.output)[0])
    assert first_step == pytest.approx(steps_before, abs=0.05 * STEPS)
    assert final_loss(up.output) == pytest.approx(final_loss((alone / "output.txt").read_text()), rel=0.03)
    assert len(trained_rows(tmp_path)) >= 0.95 * STEPS * BATCH_SIZE
    assert rows_so_far() <= 1.05 * STEPS * BATCH_SIZE


def test_the_checkpoints_of_an_earlier_job_are_refused(alone: Path) -> None:
    arguments = command("torchtitan_trainer", alone, ranks=1)
    done = subprocess.run(arguments, cwd=alone, env=os.environ | ENVIRONMENT, capture_output=True, check=False)
    assert done.returncode != 0
    assert b"use a new --dump_folder" in done.stderr
