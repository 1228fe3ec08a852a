"""Memory pool: memory is used again once nothing refers to it, and never before."""

from __future__ import annotations

import subprocess
import sys

import pytest
import torch
from decoupled_diloco.common.tensors.flat_vectors import new_vector
from decoupled_diloco.common.tensors.memory_pool import KEPT, POOLED_BYTES
from torch import Tensor

LENGTH = POOLED_BYTES + 2  # a size that no other test uses


def test_a_new_vector_takes_the_memory_of_one_that_is_gone() -> None:
    vector = new_vector(LENGTH)
    address = vector.data_ptr()
    del vector
    assert new_vector(LENGTH - 1).data_ptr() == address


@pytest.mark.parametrize(
    "derive",
    [
        lambda vector: vector[1:].view(torch.int32),
        lambda vector: vector.numpy()[1:],
        lambda vector: vector.numpy().data.cast("B").toreadonly()[4:],
        lambda vector: torch.from_numpy(vector.numpy()),
    ],
    ids=["view", "array", "memoryview", "tensor of an array"],
)
def test_memory_is_not_used_again_while_anything_made_of_it_exists(derive: object) -> None:
    assert callable(derive)
    vector = new_vector(LENGTH).fill_(7.0)
    address, derived = vector.data_ptr(), derive(vector)
    del vector
    others: list[Tensor] = [new_vector(LENGTH).zero_() for _ in range(KEPT + 1)]
    assert address not in [other.data_ptr() for other in others]
    del others
    del derived
    assert new_vector(LENGTH).data_ptr() == address


FORK = """
import os, torch
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel
model = torch.nn.Linear(512, 512)
plan = balanced_plan(layout_of(model), 1)
copy = LocalModel(model, plan).vector(plan.fragments[0]).numpy()
if os.fork():
    os.wait()
print(copy.any(), model.weight.detach().numpy().any(), flush=True)
os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can wipe memory on fork")
def test_a_forked_worker_inherits_the_model_but_not_the_learners_copy() -> None:
    assert subprocess.check_output([sys.executable, "-c", FORK], text=True) == "False True\nTrue True\n"
