"""Runs torchtitan, which expects an accelerator, on the CPU, and logs the rows that it trains on.

Usage: torchrun torchtitan_on_cpu.py MAIN_MODULE --module torchtitan_on_cpu --config small_llama [OPTIONS]
"""

from __future__ import annotations

import json
import os
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule


def small_llama() -> Any:
    """Return torchtitan's debug configuration with one layer, and without the features that need a GPU."""
    from torchtitan.models.common import ScaledDotProductAttention
    from torchtitan.models.llama3.config_registry import llama3_debugmodel

    config = llama3_debugmodel()
    layers = config.model_spec.model.layers
    del layers[1:]
    layers[0].attention.inner_attention = ScaledDotProductAttention.Config()
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.activation_checkpoint = None
    config.loss.num_chunks = 1
    config.parallelism.spmd_backend = "partial_dtensor"  # with PyTorch 2.13, FSDP rejects the default
    return config


def use_cpu() -> None:
    """Make the CPU torchtitan's device, and answer its questions about that device's memory."""
    vars(torch._utils)["_get_available_device_type"] = lambda: "cpu"
    vars(torch.cpu).update(
        get_device_name=lambda _: "CPU",
        get_device_properties=lambda _: SimpleNamespace(total_memory=2**30),
        memory_stats=lambda _: {},
        reset_peak_memory_stats=lambda: None,
        empty_cache=lambda: None,
    )
    from torchtitan.distributed import utils

    utils.set_pg_timeouts = lambda **_: None  # its barrier needs a device index
    set_factor = FSDPModule.set_gradient_divide_factor

    def set_factor_for_gloo(self: FSDPModule, factor: float) -> None:
        set_factor(self, factor)
        self.set_force_sum_reduction_for_comms(True)  # Gloo cannot scale while it reduces

    FSDPModule.set_gradient_divide_factor = set_factor_for_gloo  # type: ignore[method-assign]


def log_micro_batches() -> None:
    from torchtitan.trainer import Trainer

    prepare = Trainer.post_dataloading_process

    def log_and_prepare(trainer: Any, inputs: dict[str, torch.Tensor], labels: torch.Tensor) -> Any:
        [optimizer] = trainer.optimizers
        record = {"rows": inputs["input"].tolist(), "lr": optimizer.param_groups[0]["lr"]}
        with Path(f"trained-{os.getpid()}.jsonl").open("a", encoding="utf-8") as file:
            print(json.dumps(record), file=file)
        return prepare(trainer, inputs, labels)

    Trainer.post_dataloading_process = log_and_prepare


if __name__ == "__main__":
    use_cpu()
    log_micro_batches()
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
