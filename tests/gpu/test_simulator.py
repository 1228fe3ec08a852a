"""The simulated device exposes the two mistakes that asynchronous copies invite. Otherwise it would prove nothing."""

from __future__ import annotations

import pytest
import torch
from simulated_gpu.controls import MODE, keep_busy

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.smoke,
    pytest.mark.skipif(MODE is None, reason="tests the simulator; on real hardware these mistakes are races"),
]


@pytest.fixture
def pinned() -> torch.Tensor:
    if MODE == "mps":
        pytest.skip("this mode has no pinned memory")
    return torch.zeros(4, pin_memory=True)


def test_a_missing_wait_reads_old_values(pinned: torch.Tensor) -> None:
    pinned.copy_(torch.ones(4, device="cuda"), non_blocking=True)
    assert pinned.tolist() == [0.0] * 4
    torch.accelerator.synchronize()
    assert pinned.tolist() == [1.0] * 4


def test_reusing_pinned_memory_too_early_sends_the_wrong_values(pinned: torch.Tensor) -> None:
    sent = pinned.to("cuda", non_blocking=True)
    pinned.fill_(7)
    assert sent.tolist() == [7.0] * 4


def test_a_stream_that_does_not_wait_for_another_overtakes_it() -> None:
    values = torch.zeros(4, device="cuda")
    torch.accelerator.synchronize()
    keep_busy(0.01)
    values.add_(1)
    with torch.Stream("cuda"):
        assert values.tolist() == [0.0] * 4
    assert values.tolist() == [1.0] * 4


def test_only_the_mps_mode_lacks_float64() -> None:
    values = torch.ones(1, device="cuda")
    if MODE == "mps":
        with pytest.raises(TypeError, match="float64"):
            values.double()
    else:
        assert values.double().item() == 1
