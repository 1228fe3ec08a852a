"""A complete run of a few seconds in one process: a broker, a syncer, and one learner on the device to be checked.

`diloco doctor` starts it as `python -m ... DEVICE`, so that a crash in a driver becomes a finding. It exits with 0 if
the model has learned, and otherwise with the reason as the last line of its standard error.
"""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Thread

import torch
from torch import nn

from ...broker.broker import Broker
from ...common.config import BrokerConfig, RunSettings, SyncerConfig
from ...common.log import get_logger
from ...common.registry.registry import Registry
from ...common.tensors.device import select_device
from ...learner.session import join
from ...syncer.loop import Syncer
from ...syncer.status.exporters import Exporters
from ...syncer.status.telemetry import Telemetry
from ...syncer.transport import Transport

SETTINGS = RunSettings(run="doctor", steps=48, sync_every=8, fragments=4, quorum=1)
STEP_SECONDS = 0.02
"""Steps take at least this long, so that merges arrive during training."""


@contextmanager
def local_hub() -> Iterator[str]:
    """Run a broker and a syncer on the loopback interface, and yield the broker's address."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    address = f"tcp://127.0.0.1:{port}"
    run = SETTINGS.run
    log = get_logger("syncer")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory())) / "global"
        broker = Broker(BrokerConfig(port=port))
        broker.start()
        stack.callback(broker.stop)
        config = SyncerConfig(
            settings=SETTINGS, task=None, broker=address, directory=directory, redis=None, listen_seconds=0.2
        )
        telemetry = Telemetry(Registry(None, run, log), log, stack.enter_context(closing(Exporters(config))))
        transport = stack.enter_context(closing(Transport(address, run, lambda *_: None)))
        syncer = Syncer(config, transport, telemetry)
        thread = Thread(target=syncer.run, daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(syncer.stop)
        yield address


def train(device: torch.device) -> str:
    """Train a small network on `device` in a local run. Return '' if its loss halves, or else an error message."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 1)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    inputs = torch.randn(256, 8, dtype=torch.float32, device="cpu").to(device)

    def loss() -> torch.Tensor:
        return nn.functional.mse_loss(model(inputs), inputs.sum(1, keepdim=True))

    before = loss().item()
    with local_hub() as address, join(model, optimizer, address=address, name="doctor", run=SETTINGS.run) as session:
        while not session.finished:
            optimizer.zero_grad()
            torch.autograd.backward(latest := loss())
            optimizer.step()
            time.sleep(STEP_SECONDS)
            session.step(tokens=len(inputs), loss=latest)
    after = loss().item()
    return "" if after < before / 2 else f"the merged model has not learned: its loss went from {before} to {after}"


if __name__ == "__main__":
    sys.exit(train(select_device(sys.argv[1])) or None)
