from __future__ import annotations

from typing import Any

import decoupled_diloco
import pytest
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from lockstep import STEPS, Lockstep
from manual_syncer import ManualSyncer
from torch import nn
from transport import running_broker

pytestmark = [pytest.mark.extras, pytest.mark.filterwarnings("default")]

ACCUMULATED, ROWS, RATE = 2, 4, 1e-2


def train(address: str, rounds: Lockstep, *, prepared: bool) -> tuple[int, int]:
    """(steps, tokens) of a learner whose loop uses accelerate, or does the same without."""
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE)
    x = torch.randn(200 * ROWS, 8, generator=torch.Generator().manual_seed(1))
    batches: Any = torch.utils.data.DataLoader(x, batch_size=ROWS)  # type: ignore[arg-type]
    AcceleratorState._reset_state(reset_partial_state=True)  # other tests use different settings
    accelerator: Any = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATED, mixed_precision="bf16")
    if prepared:
        model, optimizer, batches = accelerator.prepare(model, optimizer, batches)
    with decoupled_diloco.join(model, optimizer, address=address, name="me") as session:
        for place, batch in enumerate(batches):
            if place % ACCUMULATED == 0:
                rounds.before(session)
            if prepared:
                with accelerator.accumulate(model):
                    accelerator.backward(nn.functional.mse_loss(model(batch), batch.sum(1, keepdim=True)))
                    optimizer.step()
                    optimizer.zero_grad()
            else:
                with torch.autocast("cpu", torch.bfloat16):
                    output = model(batch)
                loss = nn.functional.mse_loss(output.float(), batch.sum(1, keepdim=True))
                torch.autograd.backward(loss / ACCUMULATED)
                if (place + 1) % ACCUMULATED == 0:
                    optimizer.step()
                    optimizer.zero_grad()
            is_step = accelerator.sync_gradients if prepared else (place + 1) % ACCUMULATED == 0
            if is_step and not session.step(tokens=ACCUMULATED * len(batch)):
                break
    assert session.finished
    return session.local_steps, session.adapter.tokens


@pytest.mark.smoke
def test_a_loop_with_accelerate_ends_with_the_same_model_as_one_without(broker: str, syncer: ManualSyncer) -> None:
    counted = train(broker, Lockstep(syncer), prepared=True)
    with running_broker() as address, ManualSyncer(address, syncer.settings) as other:
        assert (
            train(address, Lockstep(other), prepared=False) == counted == (STEPS + 1, (STEPS + 1) * ACCUMULATED * ROWS)
        )
    assert other.model_hash == syncer.model_hash
