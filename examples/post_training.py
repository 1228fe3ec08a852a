"""Fine-tune the model of mixture_of_experts.py to describe functions. Argument: the file from `diloco export`."""

import re
import sys

import decoupled_diloco
import torch
from mixture_of_experts import BALANCING_WEIGHT, LENGTH, SOURCE, balancing_loss, new_model
from project import device
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR

IGNORED = -100


def encode(name, summary):
    """Return the padded inputs and targets of one example. Only the reply is trained on."""
    prompt, reply, padding = list(b"What does %s do? " % name), list(summary + b"\n"), LENGTH + 1
    tokens, labels = prompt + reply + [0] * padding, [IGNORED] * len(prompt) + reply + [IGNORED] * padding
    return tokens[:LENGTH], labels[1 : LENGTH + 1]


def batches(rows):
    while True:
        yield rows[torch.randint(len(rows), (8,))]


def forward(rows):
    inputs, targets = rows.to(device).unbind(1)
    output = model(inputs, output_router_logits=True)
    loss = cross_entropy(output.logits.flatten(0, 1), targets.flatten(), ignore_index=IGNORED)
    return loss, balancing_loss(logits[inputs.flatten() != 0] for logits in output.router_logits)


rows = torch.tensor([encode(*pair) for pair in re.findall(rb'def (\w{1,24})\(.*\):\n +"""([^"\n]+)', SOURCE)])
training, held_out = rows[:-128], rows[-128:]  # from the end of the source, which pretraining held out too

model = new_model()
model.load_state_dict(load_file(sys.argv[1]))  # before join(): a new run starts from its first learner's weights
print(f"pretrained loss {forward(held_out)[0].item():.3f}")
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
with decoupled_diloco.join(model, optimizer, job=decoupled_diloco.Job(steps=100), loss_should_fall=True) as session:
    torch.manual_seed(session.data_seed)
    schedule = LambdaLR(optimizer, lambda _: session.learning_rate(lambda done: 1 - done))
    for [batch] in session.steps(batches(training)):
        loss, balancing = forward(batch)
        optimizer.zero_grad()
        (loss + BALANCING_WEIGHT * balancing).backward()
        optimizer.step()
        schedule.step()
        session.step(tokens=int((batch[:, 1] != IGNORED).sum()), loss=loss)
print(f"fine-tuned loss {forward(held_out)[0].item():.3f}")
