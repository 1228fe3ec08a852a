"""Unchanged scripts without gradient accumulation, on real processes. The scripts record their own rows."""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from statistics import mode

import pytest
from run import START_SECONDS, Process
from transport import free_port

pytestmark = [pytest.mark.extras, pytest.mark.timeout(900)]

ROWS = 2400
EPOCHS = 2
BATCH = 16
SCRIPT = f"""
import os, pathlib, signal, sys, time, torch
from torch.utils.data import DataLoader

framework, *traits = sys.argv[1:]
workers = 2 if "workers" in traits else 0
rows = [{{"x": torch.full((4,), row / {ROWS}), "row": row}} for row in range({ROWS})]
steps = 0
# The last second of a killed learner is repeated, as are a stream's last batches, so these runs must not be too short.
row_seconds = 0.03 if {{"killed", "stream"}} & set(traits) else 0.01
# More ranks would shorten the run, but not the time for which a learner repeats rows while the other one finishes.
row_seconds *= int(os.environ.get("WORLD_SIZE", 1))
if "uneven" in traits and os.environ["DILOCO_COPY"] == "2":
    row_seconds *= 3

class Stream(torch.utils.data.IterableDataset):
    def __len__(self):
        return len(rows)
    def __iter__(self):
        worker = torch.utils.data.get_worker_info()
        return iter(rows[worker.id :: worker.num_workers] if worker else rows)

def loss_of(layer, x, row):
    global steps
    steps += 1
    if "killed" in traits and steps == 60 and not os.path.exists("killed"):
        pathlib.Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    with open(f"rows-{{os.getpid()}}.txt", "a") as log:
        print(*row.tolist(), file=log)
    time.sleep(row_seconds * len(row))
    return {{"loss": layer(x).square().mean()}}

def wait_if_late():
    while "second" in traits and not any(f.stat().st_size > 2000 for f in pathlib.Path().glob("rows-*")):
        time.sleep(0.1)

dataset = Stream() if "stream" in traits else rows
if framework == "lightning":
    import lightning as L

    class Model(L.LightningModule):
        def training_step(self, batch, _):
            if self.trainer.is_last_batch:
                pathlib.Path(f"last-{{os.getpid()}}-{{self.current_epoch}}").touch()
            return loss_of(self.layer, **batch)
        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 1e-3)

    model = Model()
    model.layer = torch.nn.Linear(4, 1)
    trainer = L.Trainer(
        max_epochs={EPOCHS}, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        accelerator="cpu", devices=int(os.environ.get("WORLD_SIZE", 1)),
    )
    wait_if_late()
    trainer.fit(model, DataLoader(dataset, {BATCH}, shuffle=dataset is rows, num_workers=workers))
    global_step = trainer.global_step
elif framework == "huggingface":
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def forward(self, x, row):
            return loss_of(self.layer, x, row)

    model = Model()
    model.layer = torch.nn.Linear(4, 1)
    args = TrainingArguments(
        "out", num_train_epochs={EPOCHS}, per_device_train_batch_size={BATCH}, dataloader_num_workers=workers,
        save_strategy="no", use_cpu=True, disable_tqdm=True,
    )
    trainer = Trainer(model, args, train_dataset=dataset)
    wait_if_late()
    global_step = trainer.train().global_step
else:
    import decoupled_diloco
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu")
    model = torch.nn.Linear(4, 1)
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 1e-3))
    loader = fabric.setup_dataloaders(DataLoader(dataset, {BATCH}))
    job = decoupled_diloco.Job(epochs={EPOCHS}, dataset_size={ROWS}, batch_size={BATCH})
    with decoupled_diloco.join(model, optimizer, job=job) as session:
        for (batch,) in session.steps(loader):
            fabric.backward(loss_of(model, **batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            session.step(tokens=len(batch["row"]))
    global_step = session.local_steps
pathlib.Path(f"step-{{os.getpid()}}.txt").write_text(str(global_step))
"""


def train(place: Path, *arguments: str, ranks: int = 1, misplaced: float = 0.02) -> list[list[list[str]]]:
    """Run the script on two learners, and return the batches of each process. Few visits may be `misplaced`."""
    (place / "train.py").write_text(SCRIPT)
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    command = [sys.executable, *(torchrun if ranks > 1 else []), "train.py", *arguments]
    port = free_port()
    is_late = "late" in arguments
    options = [f"--learners={1 if is_late else 2}", "--device=cpu", f"--broker-port={port}", "--no-dashboard"]
    with ExitStack() as stack:
        up = stack.enter_context(Process(place, "up", *options, "--", *command))
        if is_late:
            stack.enter_context(Process(place, "learner", f"--broker=tcp://127.0.0.1:{port}", "--", *command, "second"))
        assert up.wait(5 * START_SECONDS) == 0, up.output
    logs = [[line.split() for line in file.read_text().splitlines()] for file in place.glob("rows-*.txt")]
    visits = Counter(row for log in logs for batch in log for row in batch)
    assert len(visits) == ROWS, up.output
    assert sum(abs(count - EPOCHS) for count in visits.values()) <= misplaced * EPOCHS * ROWS, up.output
    assert visits.total() == pytest.approx(EPOCHS * ROWS, rel=0.02)
    return logs


@pytest.mark.parametrize(
    ("arguments", "ranks"),
    [
        pytest.param("huggingface", 1, marks=pytest.mark.smoke),
        pytest.param("lightning workers", 1, marks=pytest.mark.smoke),
        ("huggingface workers", 2),
        ("lightning", 2),
        ("huggingface stream", 1),
        ("huggingface stream", 2),
        ("lightning stream workers", 1),
        ("fabric", 1),
    ],
)
def test_two_learners_take_the_scripts_steps_on_half_of_its_rows(arguments: str, ranks: int, tmp_path: Path) -> None:
    logs = train(tmp_path, *arguments.split(), ranks=ranks)
    assert [mode(map(len, log)) for log in logs] == [BATCH // 2] * 2 * ranks
    steps = [int(file.read_text()) for file in tmp_path.glob("step-*.txt")]
    assert steps == pytest.approx([EPOCHS * ROWS / BATCH / ranks] * 2 * ranks, rel=0.05)
    if arguments in ("lightning", "lightning workers"):
        assert len(list(tmp_path.glob("last-*-0"))) == 2 * ranks, "training_step() sees the end of the first epoch"


def test_the_ranks_of_a_fast_learner_read_beyond_the_length_of_their_stream(tmp_path: Path) -> None:
    # A stream's job is counted in steps, so the fast learner may begin a third pass before the second is over.
    logs = train(tmp_path, "huggingface", "stream", "uneven", ranks=2, misplaced=0.05)
    rows = sorted(sum(map(len, log)) for log in logs)
    assert rows[-1] > 2 * rows[0]


@pytest.mark.parametrize("event", ["late", "killed"])
@pytest.mark.parametrize("framework", ["huggingface", "lightning"])
def test_the_batch_follows_the_number_of_learners(framework: str, event: str, tmp_path: Path) -> None:
    longest = max(train(tmp_path, framework, event), key=len)
    assert {BATCH // 2, BATCH} <= set(map(len, longest))
