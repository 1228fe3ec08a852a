"""Fine-tune ResNet-50 with Lightning. Arguments: a folder with one subfolder of images per class, and an image size."""

import sys

import decoupled_diloco
import numpy as np
import torch
from datasets import load_dataset
from lightning import LightningModule, Trainer
from torch.utils.data import DataLoader
from transformers import AutoModelForImageClassification

SIZE = int(sys.argv[2]) if len(sys.argv) > 2 else 224
MEAN, STD = torch.tensor([0.485, 0.456, 0.406]), torch.tensor([0.229, 0.224, 0.225])


def collate(rows):
    pixels = torch.from_numpy(np.stack([row["image"].convert("RGB").resize((SIZE, SIZE)) for row in rows]))
    return ((pixels / 255 - MEAN) / STD).permute(0, 3, 1, 2), torch.tensor([row["label"] for row in rows])


class Classifier(LightningModule):
    def __init__(self, classes):
        super().__init__()
        self.model = AutoModelForImageClassification.from_pretrained(
            "microsoft/resnet-50", num_labels=classes, ignore_mismatched_sizes=True
        ).train()

    def training_step(self, batch):
        return self.model(batch[0], labels=batch[1]).loss

    def validation_step(self, batch):
        self.log("loss", self.model(batch[0], labels=batch[1]).loss)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-3, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


data = load_dataset("imagefolder", data_dir=sys.argv[1], split="train").train_test_split(0.1, seed=0)
training = DataLoader(data["train"], batch_size=8, shuffle=True, drop_last=True, collate_fn=collate)
held_out = DataLoader(data["test"], batch_size=8, collate_fn=collate)
module = Classifier(data["train"].features["label"].num_classes)
trainer = Trainer(max_epochs=3, logger=False)
decoupled_diloco.attach(trainer)
print(f"initial loss {trainer.validate(module, held_out, verbose=False)[0]['loss']:.4f}")
trainer.fit(module, training, held_out)
print(f"loss {trainer.validate(module, held_out, verbose=False)[0]['loss']:.4f}")
