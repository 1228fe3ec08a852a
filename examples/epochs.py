"""An ordinary script with a loop over epochs, a scheduler and a validation. It also runs alone."""

import decoupled_diloco
import torch
from project import device, examples, new_model
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, random_split

EPOCHS = 20
training_set, held_out = random_split(examples, [0.9, 0.1], torch.Generator().manual_seed(0))  # the same everywhere
train_loader = DataLoader(training_set, batch_size=256, shuffle=True)
model = new_model()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)


def train():
    model.train()
    for x, y in train_loader:
        optimizer.zero_grad()
        mse_loss(model(x.to(device)), y.to(device)).backward()
        optimizer.step()


@torch.no_grad()
def validate():
    model.eval()
    x, y = held_out[:]
    return mse_loss(model(x.to(device)), y.to(device)).item()


with decoupled_diloco.join_epochs(model, optimizer, train_loader, scheduler, epochs=EPOCHS) as loop:
    for epoch in loop:  # was: range(EPOCHS)
        train()
        print(f"epoch {epoch}: validation loss {validate():.4f}")
        scheduler.step()
if loop.is_main_learner:
    torch.save(model.state_dict(), "model.pt")
