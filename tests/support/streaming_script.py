"""A Trainer on a stream of numbered rows, which it logs: `python streaming_script.py LIBRARY STREAM WORKERS`."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from decoupled_diloco import Shards
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset
from waiting import pace

STEPS, BATCH, ACCUMULATION, EVALUATE_EVERY = 200, 4, 2, 50
VALIDATION: Any = [{"row": 0}]
NAME = os.environ.get("DILOCO_NAME", "alone")
RANK = int(os.environ.get("RANK", "0"))
RANKS = int(os.environ.get("WORLD_SIZE", "1"))


def rows_of(files: list[int]) -> Iterator[dict[str, int]]:
    for file in files:
        yield from ({"row": 1000 * file + row} for row in range(250 + 7 * file))


def small_files(files: list[int]) -> Iterator[dict[str, int]]:
    yield from ({"row": 1000 * file + row} for file in files for row in range(50))


class Files(IterableDataset[dict[str, int]]):
    def __init__(self, files: range) -> None:
        self.files = list(files)

    def __iter__(self) -> Iterator[dict[str, int]]:
        return rows_of(self.files)


def rows_of_file(index: int) -> Iterator[dict[str, int]]:
    return rows_of([index])


def written(write: Callable[[Path], None]) -> Path:
    folder = Path(f"corpus-{NAME}-{RANK}")
    folder.mkdir()
    write(folder)
    return folder


def webdataset(*, in_shards: bool) -> Any:
    import webdataset as wds

    def write(folder: Path) -> None:
        for file in range(16):
            with wds.TarWriter(str(folder / f"{file:02}.tar")) as tar:
                for row in rows_of([file]):
                    tar.write({"__key__": str(row["row"]), "json": row})

    def decode(sample: dict[str, bytes]) -> Any:
        return json.loads(sample["json"])

    def open_shard(index: int) -> Any:
        return wds.WebDataset([urls[index]], shardshuffle=False, nodesplitter=None).shuffle(100, seed=index).map(decode)

    urls = sorted(map(str, written(write).iterdir()))
    if in_shards:
        return Shards(len(urls), open_shard)
    return wds.WebDataset(urls, shardshuffle=False).shuffle(100).map(decode)


def litdata() -> Any:
    from litdata import StreamingDataset
    from litdata.streaming.cache import Cache

    def write(folder: Path) -> None:
        cache = Cache(str(folder), chunk_size=300)
        for index, row in enumerate(rows_of(list(range(16)))):
            cache[index] = row
        cache.done()
        cache.merge()

    def open_shard(index: int) -> Iterator[Any]:
        return (data[int(row)] for row in np.random.default_rng(index).permutation(parts[index]))

    data = StreamingDataset(str(written(write)))
    parts = np.array_split(range(len(data)), 16)
    return Shards(len(parts), open_shard)


def stream(kind: str) -> Any:
    others: dict[str, Callable[[], Any]] = {
        "shards": lambda: Shards(16, rows_of_file),
        "webdataset": partial(webdataset, in_shards=False),
        "webdataset-shards": partial(webdataset, in_shards=True),
        "litdata-shards": litdata,
    }
    if kind in others:
        return others[kind]()
    own = {"plain": range(16), "by-site": range(NAME.endswith("2"), 16, 2), "by-rank": range(RANK, 16, RANKS)}
    if kind in own:
        return Files(own[kind])
    import datasets

    files = datasets.IterableDataset.from_generator(rows_of, gen_kwargs={"files": list(range(16))})
    if kind.endswith("mixture"):
        sources = [files.shard(2, index) for index in range(2)]
        return datasets.interleave_datasets(sources, [0.8, 0.2], seed=0 if kind == "seeded-mixture" else None)
    if kind == "mixing":
        small = datasets.IterableDataset.from_generator(small_files, gen_kwargs={"files": list(range(200))})
        return small.shuffle(seed=0, buffer_size=5000)
    return {"files": files, "shuffled": files.shuffle(seed=0, buffer_size=100), "held-out": files.skip(100)}[kind]


class Model(nn.Linear):
    def forward(self, row: Tensor) -> Any:
        with Path(f"{'rows' if self.training else 'evaluations'}-{NAME}-{RANK}.txt").open("a") as log:
            print(*row.tolist(), file=log)
        pace(0.03)
        x = torch.sin(row[:, None] * torch.arange(1.0, 9))
        return {"loss": (super().forward(x) - x.flip(1)).square().mean()}


def with_huggingface(data: Any, workers: int) -> None:
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=int(os.environ.get("ACCUMULATION", ACCUMULATION)),
        dataloader_num_workers=workers,
        eval_strategy="steps",
        eval_steps=EVALUATE_EVERY,
        prediction_loss_only=True,
        save_strategy="steps" if os.environ.get("SAVE") else "no",
        save_steps=STEPS // 2,
        ignore_data_skip=bool(os.environ.get("NO_SKIP")),
        use_cpu=True,
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(Model(8, 8), arguments, train_dataset=data, eval_dataset=VALIDATION).train(os.environ.get("RESUME"))


def with_lightning(data: Any, workers: int) -> None:
    from lightning.pytorch import LightningModule, Trainer

    class Module(LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = Model(8, 8)

        def training_step(self, batch: dict[str, Tensor]) -> Any:
            return self.model(batch["row"])["loss"]

        validation_step = training_step

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    Trainer(
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATION,
        val_check_interval=EVALUATE_EVERY * ACCUMULATION,
        num_sanity_val_steps=0,
        accelerator="cpu",
        devices=RANKS,
        logger=False,
        enable_progress_bar=False,
    ).fit(Module(), DataLoader(data, BATCH, num_workers=workers), DataLoader(VALIDATION))


if __name__ == "__main__":
    library, kind, count = sys.argv[1:]
    {"huggingface": with_huggingface, "lightning": with_lightning}[library](stream(kind), int(count))
