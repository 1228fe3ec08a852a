"""A model from the Hugging Face hub, as from_pretrained() delivers it: mapped from its file, at any address."""

from __future__ import annotations

import pytest
import torch
import transformers
from decoupled_diloco.common.tensors.fragmentation import balanced_plan
from decoupled_diloco.learner.model.layout import layout_of
from decoupled_diloco.learner.model.local_model import LocalModel

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default"), pytest.mark.usefixtures("both_paths")]


def test_a_pretrained_model_is_captured_and_adopted() -> None:
    try:
        model = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2", dtype="float32")
    except OSError as error:
        pytest.skip(f"the hub cannot be reached: {error}")
    plan = balanced_plan(layout_of(model), 6)
    local_model = LocalModel(model, plan)
    for fragment in plan.fragments:
        vector = local_model.vector(fragment)
        local_model.overwrite(fragment, vector * 2)
        assert torch.equal(local_model.vector(fragment), vector * 2)
