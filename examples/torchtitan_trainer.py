"""The trainer of torchtitan 0.3.0 as a learner. Use this script in place of `-m torchtitan.train`.

torchtitan builds everything from its configuration, and takes each step. The run divides the data and the gradient
accumulation, and its progress drives the learning rate schedule. docs/train/mesh.md has the command.
"""

from dataclasses import replace
from pathlib import Path

import decoupled_diloco
import torch.distributed as dist
from torch.utils.data import DataLoader
from torchtitan.components.optimizer import LRSchedulersContainer
from torchtitan.config import ConfigManager
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader
from torchtitan.tools.logging import init_logger
from torchtitan.trainer import Trainer

SHARDS = 64
"""At least the number of ranks of all learners. For a streamed dataset, use a divisor of its number of files."""


class Learner(Trainer):
    def train(self):
        config = self.config
        self.checkpointer.load()  # the initial weights, if the configuration names any
        accumulation = self.gradient_accumulation_steps
        job = decoupled_diloco.Job(
            steps=config.training.steps,
            batch_size=config.training.local_batch_size * dist.get_world_size() * accumulation,
            accumulation=accumulation,
            divide_rows=False,  # CUDA graphs need a fixed shape
        )
        [model] = self.model_parts
        with decoupled_diloco.join(model, list(self.optimizers), job=job, loss_should_fall=True) as session:
            self.step = round(session.progress.fraction * config.training.steps)  # for the logs after a restart
            self.follow_progress(session)
            max_passes = None if config.dataloader.infinite else 1
            with config.profiler.build(global_step=self.step, base_folder=config.dump_folder) as profiler:
                for micro_batches in session.steps(self.sharded_loader(), max_passes=max_passes):
                    self.shared_step(session, micro_batches)
                    profiler.step()

            # The model now holds the final weights. The syncer has written the checkpoints up to here.
            self.step = config.training.steps
            if session.is_main_learner:
                self.checkpointer.save(self.step, last_step=True)
            if config.validator.enable:
                self.validator.validate(self.model_parts, self.step)

    def follow_progress(self, session):
        """Evaluate torchtitan's schedule at the progress of the run, instead of at this learner's step."""
        scale_at = self.lr_schedulers.schedulers[0].lr_lambdas[0]
        steps = self.config.training.steps

        def schedule(fraction):
            return scale_at(min(round(fraction * steps), steps - 1))

        self.lr_schedulers = LRSchedulersContainer(self.optimizers, lambda _: session.learning_rate(schedule))

    def sharded_loader(self):
        """Return a loader whose shards are the parts of the dataset that torchtitan would give to SHARDS ranks."""
        config = self.config

        def open_shard(index):
            loader = replace(config.dataloader, infinite=False).build(
                dp_world_size=SHARDS,
                dp_rank=index,
                tokenizer=self.tokenizer,
                seq_len=config.training.seq_len,
                local_batch_size=config.training.local_batch_size,
            )
            return loader.dataset

        return DataLoader(
            decoupled_diloco.Shards(SHARDS, open_shard),
            batch_size=config.training.local_batch_size,
            num_workers=config.dataloader.num_workers,
            collate_fn=self.dataloader.collate_fn,
            pin_memory=config.dataloader.pin_memory,
            drop_last=True,  # CUDA graphs need a fixed shape
        )

    def shared_step(self, session, micro_batches):
        """Take one of torchtitan's steps on this learner's part of the batch, and report it to the run."""
        self.step += 1
        self.gc_handler.run(self.step)
        self.gradient_accumulation_steps = len(micro_batches)
        self.step_loss = 0.0
        tokens_before = self.ntokens_seen
        self.train_step(self.batch_generator(micro_batches))
        session.step(tokens=self.ntokens_seen - tokens_before, loss=self.step_loss)
        self.lr_schedulers.step()  # train_step() has set the rate too, but before this step counted as progress

        is_validation_due = self.config.validator.enable and self.validator.should_validate(self.step)
        if is_validation_due and not session.finished:
            with session.global_weights():
                self.validator.validate(self.model_parts, self.step)

    def forward_backward_step(self, **batch):
        loss = super().forward_backward_step(**batch)
        self.step_loss += loss.detach() * dist.get_world_size()  # torchtitan divides by the tokens of all ranks
        return loss


def check_supported(config):
    if type(config) is not Trainer.Config or type(config.dataloader) is not HuggingFaceTextDataLoader.Config:
        raise SystemExit("this configuration is not supported; use torchtitan's standard trainer and text loader")
    for kind in ("tensor", "context", "pipeline", "expert"):
        if getattr(config.parallelism, f"{kind}_parallel_degree") > 1:
            raise SystemExit(f"{kind} parallelism is not supported; use FSDP or HSDP")
    checkpoint = config.checkpoint
    if checkpoint.create_seed_checkpoint:
        raise SystemExit("a learner cannot create a seed checkpoint; use `-m torchtitan.train`")
    folder = Path(config.dump_folder, checkpoint.folder)
    if checkpoint.enable and any(folder.glob("step-*")):
        raise SystemExit(f"{folder} holds the checkpoint of another job; move it, or use a new --dump_folder")
    if checkpoint.enable and not checkpoint.initial_load_model_only:
        raise SystemExit("a run cannot take over torchtitan's data position; use --checkpoint.initial_load_model_only")


if __name__ == "__main__":
    init_logger()
    config = ConfigManager().parse_args()
    check_supported(config)
    config.checkpoint.last_save_model_only = True  # only the run knows the position in the data and the schedule
    learner = Learner(config)
    try:
        learner.train()
    finally:
        learner.close()
    dist.destroy_process_group()
