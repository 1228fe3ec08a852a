"""Pretrain a small GPT on token shards: alone, under `diloco up`, or with torchrun. Needs PyTorch 2.9 for Muon."""

import argparse
import os
from functools import partial
from pathlib import Path

import decoupled_diloco
import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

VOCABULARY, CONTEXT, WIDTH, LAYERS = 256, 64, 64, 2
BATCH_SIZE, MICRO_BATCH_SIZE = 64, 8


class GPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.positions = nn.Embedding(CONTEXT, WIDTH)
        options = {"dropout": 0.0, "batch_first": True, "norm_first": True, "bias": False}
        self.blocks = nn.ModuleList(nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, **options) for _ in range(LAYERS))
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY))

    def forward(self, rows):
        """Return the loss on rows of CONTEXT + 1 tokens."""
        x = self.tokens(rows[:, :-1]) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT, x.device)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).flatten(0, 1), rows[:, 1:].flatten())


def read_rows(file):
    return torch.from_numpy(np.fromfile(file, np.uint16).astype(np.int64)).unfold(0, CONTEXT + 1, CONTEXT)


def read_shard(files, index):
    rows = read_rows(files[index])
    order = torch.Generator().manual_seed(index)  # the same on every learner
    return rows[torch.randperm(len(rows), generator=order)]


def warmup_stable_decay(fraction):
    return min(0.01 + fraction / 0.05, 1.0, (1 - fraction) / 0.3)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, default="tokens", help="the folder that pretrain_data.py has written")
    parser.add_argument("--steps", type=int, default=800, help="the budget of all learners together")
    parser.add_argument("--workers", type=int, default=0, help="loader processes per rank")
    args = parser.parse_args()
    files = sorted(args.data.glob("train-*.bin"))
    if not files:
        parser.error(f"{args.data} has no shards; write them with pretrain_data.py")

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":
        torch.cuda.set_device(int(os.environ.get("LOCAL_RANK", "0")))
    torch.manual_seed(0)
    model = GPT().to(device)
    hidden = [each for each in model.blocks.parameters() if each.ndim == 2]
    others = [each for each in model.parameters() if each not in set(hidden)]
    optimizers = [torch.optim.Muon(hidden, lr=0.02), torch.optim.AdamW(others, lr=0.006)]
    if (ranks := int(os.environ.get("WORLD_SIZE", "1"))) > 1:
        dist.init_process_group()
        model = nn.parallel.DistributedDataParallel(model)

    accumulation = max(1, BATCH_SIZE // (MICRO_BATCH_SIZE * ranks))
    batch_size = MICRO_BATCH_SIZE * ranks * accumulation  # rounding can make it differ by site
    job = decoupled_diloco.Job(steps=args.steps, batch_size=batch_size, accumulation=accumulation)
    shards = decoupled_diloco.Shards(len(files), partial(read_shard, files))
    loader = DataLoader(shards, MICRO_BATCH_SIZE, num_workers=args.workers)
    with decoupled_diloco.join(model, optimizers, job=job, optional=True, loss_should_fall=True) as session:
        for micro_batches in session.steps(loader):
            for rows in micro_batches:
                loss = model(rows.to(device))
                (loss / len(micro_batches)).backward()
            scale = session.learning_rate(warmup_stable_decay)
            for optimizer in optimizers:
                optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * scale
                optimizer.step()
                optimizer.zero_grad()
            session.step(tokens=sum(map(len, micro_batches)) * CONTEXT, loss=loss)
            if session.local_steps % 100 == 0 and session.data_rank == 0:
                print(f"{session.progress.fraction:.0%}: {session.progress.tokens:,} tokens, loss {loss.item():.3f}")

        with torch.no_grad():  # the model holds the final weights
            eval_loss = model(read_rows(args.data / "validation.bin")[:1024].to(device)).item()
        session.log(eval_loss=eval_loss)
        print(f"validation loss {eval_loss:.4f}")
    if ranks > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
