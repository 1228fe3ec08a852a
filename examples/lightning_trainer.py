"""A Lightning Trainer that joins a run through a callback."""

import os

import torch
from decoupled_diloco.adapters.lightning import DilocoCallback
from lightning import LightningModule, Trainer
from project import batches, new_model
from torch.nn.functional import mse_loss

BROKER = os.environ.get("DILOCO_BROKER", "tcp://127.0.0.1:5560")


class Regression(LightningModule):
    def __init__(self):
        super().__init__()
        self.model = new_model()

    def training_step(self, batch):
        x, y = batch
        return mse_loss(self.model(x), y)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


module = Regression()
trainer = Trainer(
    max_epochs=-1,  # the run ends training
    devices=1,
    logger=False,
    enable_checkpointing=False,
    callbacks=[DilocoCallback(BROKER)],
)
trainer.fit(module, batches(torch.seed()))

x, y = next(batches(0))
print(f"loss {mse_loss(module.model.cpu()(x), y).item():.4f}")
