"""Run length and early ends under `diloco up`. These tests start too many interpreters for `make test`."""

from __future__ import annotations

import json
import re
import sys
from collections import Counter
from pathlib import Path

import pytest
from run import START_SECONDS, Process
from safetensors.torch import load_file
from transport import free_port

pytestmark = [pytest.mark.extras, pytest.mark.timeout(900)]

SCRIPT = """
import itertools, os, sys, time, torch, decoupled_diloco

model = torch.nn.Linear(4, 1)
if "RANK" in os.environ:
    torch.distributed.init_process_group("gloo")
job = decoupled_diloco.Job(steps=20 * int(sys.argv[1]), epochs=int(sys.argv[1]))
with decoupled_diloco.join(model, None, job=job) as run:
    for sample in itertools.count():
        model.bias.data += 0.01
        time.sleep(0.005)
        if not run.step(tokens=1, batch=torch.tensor(sample)):
            break
sys.stdout.write(f"result {run.name} {run.adapter.may_stop} {run.local_steps} {model.bias.item()}\\n")
"""


@pytest.fixture(autouse=True)
def _long_join_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DILOCO_JOIN_TIMEOUT_SECONDS", "300")


def start(place: Path, *arguments: str) -> Process:
    (place / "train.py").write_text(SCRIPT)
    return Process(place, "up", "--run", "it", "--device", "cpu", "--broker-port", str(free_port()), *arguments)


def results(place: Path, up: Process) -> list[tuple[str, str, str]]:
    """Name, right to stop and local steps of each process that holds the final model."""
    assert up.wait(3 * START_SECONDS) == 0, up.output
    bias = load_file(place / "runs" / "it" / "model.safetensors")["bias"].item()
    return sorted(re.findall(rf"result (\S+) (\w+) (\d+) {bias}", up.output))


def test_the_ranks_of_a_lone_learner_take_exactly_the_steps_of_their_script(tmp_path: Path) -> None:
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}"]
    with start(tmp_path, "--learners", "1", "--", *torchrun, "train.py", "3") as up:
        assert results(tmp_path, up) == [("learner-1", "True", "60")] * 2, up.output


def test_diloco_stop_finishes_a_run_with_keys(tmp_path: Path) -> None:
    with start(tmp_path, "--host", "127.0.0.1", "--", sys.executable, "train.py", "100000") as up:
        up.wait_for_output("lr_not_scaled", 3 * START_SECONDS)  # both learners have taken a few steps
        with Process(tmp_path / "operator", "stop", str(tmp_path / "runs" / "it")) as stop:
            assert stop.wait(START_SECONDS) == 0, stop.output
        assert [row[:2] for row in results(tmp_path, up)] == [("learner-1", "True"), ("learner-2", "False")], up.output
    assert re.search(r"finished\D+\d+\D+1000000\b", stop.output), "the step reached, and the planned length"


SITES = """
import os, time, torch
from torch.utils.data import DataLoader
from decoupled_diloco import DataOptions
from decoupled_diloco.adapters import huggingface, lightning
import lightning as L, transformers

class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)
    def forward(self, x):
        time.sleep(0.05)
        return {"loss": self.layer(x).square().mean()}
    def training_step(self, batch, _):
        return self(**batch)
    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-3)

if os.environ["DILOCO_COPY"] == "1":
    callback, rows = lightning.DilocoCallback(data=DataOptions(private=True)), [{"x": x} for x in torch.randn(80, 4)]
    trainer = L.Trainer(max_epochs=2, callbacks=[callback], logger=False, enable_checkpointing=False, accelerator="cpu")
    trainer.fit(Model(), DataLoader(rows, batch_size=40, shuffle=True))
else:
    callback, rows = huggingface.DilocoCallback(data=DataOptions(private=True)), [{"x": x} for x in torch.randn(320, 4)]
    args = transformers.TrainingArguments(
        "out", num_train_epochs=2, learning_rate=1e-3, lr_scheduler_type="constant", save_strategy="no", use_cpu=True
    )
    transformers.Trainer(Model(), args, train_dataset=rows, callbacks=[callback]).train()
"""


def test_both_callbacks_supply_the_size_of_their_private_data(tmp_path: Path) -> None:
    (tmp_path / "sites.py").write_text(SITES)
    with start(tmp_path, "--quorum", "2", "--", sys.executable, "sites.py") as up:
        assert up.wait(3 * START_SECONDS) == 0, up.output
    summary = json.loads((tmp_path / "runs" / "it" / "summary.json").read_text())
    assert summary["steps"] == 2 * 320 // 8
    assert [row["weight_share"] for row in summary["learners"]] == pytest.approx([0.2, 0.8], abs=0.1)


EVERY_ROW = """
import os, sys, time, torch
from torch.utils.data import DataLoader

def loss_of(layer, optimizer, x, row):
    with open(f"rows-{os.getpid()}.txt", "a") as log:
        print(optimizer.param_groups[0]["lr"], *row.tolist(), file=log)
    time.sleep(0.05)
    return {"loss": layer(x).square().mean()}

torch.manual_seed(0)
rows = [{"x": x, "row": row} for row, x in enumerate(torch.randn(1203, 4))]
if os.environ["DILOCO_COPY"] == "1":
    import lightning as L
    from decoupled_diloco.adapters.lightning import DilocoCallback

    class Model(L.LightningModule):
        def training_step(self, batch, _):
            return loss_of(self.layer, self.optimizers(), **batch)
        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 1e-3)
            decay = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, self.trainer.estimated_stepping_batches)
            return [optimizer], [{"scheduler": decay, "interval": "step"}]

    model = Model()
    model.layer = torch.nn.Linear(4, 1)
    trainer = L.Trainer(
        max_epochs=2, callbacks=[DilocoCallback()], logger=False, enable_checkpointing=False,
        accelerator="cpu", devices=int(os.environ.get("WORLD_SIZE", 1)),
    )
    trainer.fit(model, DataLoader(rows, batch_size=3, shuffle=True, num_workers=1))
else:
    from transformers import Trainer, TrainingArguments
    from decoupled_diloco.adapters.huggingface import DilocoCallback

    class Model(torch.nn.Module):
        def forward(self, x, row):
            return loss_of(self.layer, trainer.optimizer, x, row)

    model = Model()
    model.layer = torch.nn.Linear(4, 1)
    args = TrainingArguments(
        "out", num_train_epochs=2, learning_rate=1e-3, per_device_train_batch_size=2, gradient_accumulation_steps=2,
        save_strategy="no", use_cpu=True,
    )
    trainer = Trainer(model, args, train_dataset=rows, callbacks=[DilocoCallback()])
    trainer.train()
"""


@pytest.mark.parametrize("ranks", [pytest.param(1, marks=pytest.mark.smoke), 2])
def test_both_callbacks_share_the_rows_and_scale_the_rate(tmp_path: Path, ranks: int) -> None:
    (tmp_path / "rows.py").write_text(EVERY_ROW)
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    command = [sys.executable, *(torchrun if ranks > 1 else []), "rows.py"]
    with start(tmp_path, "--divide", "steps", "--", *command) as up:
        assert up.wait(5 * START_SECONDS) == 0, up.output
    logs = [[line.split() for line in file.read_text().splitlines()] for file in tmp_path.glob("rows-*.txt")]
    visits = Counter(row for log in logs for _, *rows in log for row in rows)
    assert (len(logs), len(visits), min(visits.values())) == (2 * ranks, 1203, 2), up.output
    summary = json.loads((tmp_path / "runs" / "it" / "summary.json").read_text())
    assert summary["passes"] == pytest.approx(visits.total() / 1203, abs=0.05)
    assert summary["passes"] < 2.4
    for rates in ([float(rate) for rate, *_ in log] for log in logs):
        assert max(rates) <= 1e-3
        assert sum(rates) / len(rates) > 0.55e-3, "the script's own decay has a mean of 0.5e-3"


OWN_SAMPLER = """
import glob, os, sys, time, torch
from torch.utils.data import DataLoader, Sampler

def note(kind, *values):
    with open(f"{kind}-{os.getpid()}.txt", "a") as log:
        print(*values, file=log)

def loss_of(model, x, labels):
    if model.training:
        note("rows", *labels.tolist())
        time.sleep(0.05)
    else:
        note("passes", sum(len(open(name).read().split()) for name in glob.glob("rows-*.txt")) / len(rows))
    return {"loss": model.layer(x).square().mean()}

class OwnSeed(Sampler):
    epoch = 0
    def set_epoch(self, epoch):
        self.epoch = epoch
    def __len__(self):
        return len(rows)
    def __iter__(self):
        return iter(torch.randperm(len(rows), generator=torch.Generator().manual_seed(self.epoch)).tolist())

torch.manual_seed(0)
library, per_epoch, ranks = sys.argv[1], int(sys.argv[2]), int(os.environ.get("WORLD_SIZE", 1))
rows = [{"x": x, "labels": row} for row, x in enumerate(torch.randn(800, 4))]
if library == "lightning":
    import lightning as L

    class Model(L.LightningModule):
        def training_step(self, batch):
            return loss_of(self, **batch)
        validation_step = training_step
        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-3)

    model = Model()
    model.layer = torch.nn.Linear(4, 1)
    L.Trainer(
        max_epochs=3, accumulate_grad_batches=2, val_check_interval=1 / per_epoch, num_sanity_val_steps=0,
        logger=False, accelerator="cpu", devices=ranks,
    ).fit(model, DataLoader(rows, 4 // ranks, sampler=OwnSeed(), num_workers=1), DataLoader(rows[:2], 2))
else:
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        forward = loss_of

    class OwnTrainer(Trainer):
        def _get_train_sampler(self, *_):
            return OwnSeed()

    model = Model()
    model.layer = torch.nn.Linear(4, 1)
    args = TrainingArguments(
        "out", per_device_train_batch_size=4 // ranks, gradient_accumulation_steps=2, use_cpu=True,
        eval_strategy="epoch" if per_epoch == 1 else "steps", eval_steps=100 // per_epoch,
    )
    OwnTrainer(model, args, train_dataset=rows, eval_dataset=rows[:2]).train()
"""


@pytest.mark.parametrize("library", ["huggingface", "lightning"])
@pytest.mark.parametrize(("ranks", "per_epoch"), [(1, 2), (2, 1)])
def test_any_sampler_visits_every_row_and_evaluations_follow_the_run(
    tmp_path: Path, library: str, ranks: int, per_epoch: int
) -> None:
    (tmp_path / "own.py").write_text(OWN_SAMPLER)
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node=2"] if ranks > 1 else []
    with start(tmp_path, "--wait-for", "2", "--", sys.executable, *torchrun, "own.py", library, str(per_epoch)) as up:
        assert up.wait(5 * START_SECONDS) == 0, up.output
    visits = Counter(row for file in tmp_path.glob("rows-*.txt") for row in file.read_text().split())
    assert (len(visits), min(visits.values())) == (800, 3), up.output
    assert visits.total() < 1.1 * 3 * 800
    evaluated_at = [list(map(float, file.read_text().split())) for file in tmp_path.glob("passes-*.txt")]
    expected = [number / per_epoch for number in range(1, 3 * per_epoch + 1)]
    assert evaluated_at == [pytest.approx(expected, abs=0.3)] * 2 * ranks
