"""A Lightning Trainer that joins a run through a callback."""

import decoupled_diloco
import torch
from lightning import LightningModule, Trainer
from project import batches, new_model
from torch.nn.functional import mse_loss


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
trainer = Trainer(max_steps=400, devices=1, logger=False, enable_checkpointing=False)
decoupled_diloco.attach(trainer, loss_should_fall=True)
trainer.fit(module, batches(torch.seed()))

x, y = next(batches(0))
print(f"loss {mse_loss(module.model.to(x.device)(x), y).item():.4f}")
