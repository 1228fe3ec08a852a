"""Pretrain a small Mixtral, with its load-balancing loss, on the source code of Python's standard library."""

import sysconfig
from pathlib import Path

import decoupled_diloco
import torch
from project import device
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR
from transformers import MixtralConfig, MixtralForCausalLM

EXPERTS, LENGTH, BALANCING_WEIGHT = 4, 64, 0.02
SOURCE = b"".join(path.read_bytes() for path in sorted(Path(sysconfig.get_path("stdlib")).glob("*.py")))


def new_model():
    size = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = MixtralConfig(vocab_size=256, num_hidden_layers=2, num_local_experts=EXPERTS, **size)
    return MixtralForCausalLM(config).to(device)


def balancing_loss(router_logits):
    """Return the Switch Transformer loss of each layer, summed.

    The model's own auxiliary loss pools all layers, so that imbalances in different layers can cancel out.
    """
    return sum(EXPERTS * shares(logits) @ logits.softmax(-1).mean(0) for logits in router_logits)


def shares(logits):
    """Return each expert's share of one layer's work. Every token goes to two experts."""
    return logits.topk(2).indices.flatten().bincount(minlength=EXPERTS) / (2 * len(logits))


def batches(text, count):
    """Endless batches of `count` random windows of `text`."""
    while True:
        yield text.unfold(0, LENGTH + 1, 1)[torch.randint(len(text) - LENGTH, (count,))].long().to(device)


def forward(model, windows):
    """Return the next-byte loss and the model's output."""
    output = model(windows[:, :-1], output_router_logits=True)
    return cross_entropy(output.logits.flatten(0, 1), windows[:, 1:].flatten()), output


if __name__ == "__main__":
    training, held_out = torch.frombuffer(bytearray(SOURCE), dtype=torch.uint8).split(len(SOURCE) * 9 // 10)
    model = new_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    with decoupled_diloco.join(model, optimizer, job=decoupled_diloco.Job(steps=300), loss_should_fall=True) as session:
        torch.manual_seed(session.data_seed)
        schedule = LambdaLR(optimizer, lambda _: session.learning_rate(lambda done: 1 - done))
        for [windows] in session.steps(batches(training, 8)):
            loss, output = forward(model, windows)
            optimizer.zero_grad()
            # Each learner balances the experts on its own batch. An expert without tokens needs no special handling.
            (loss + BALANCING_WEIGHT * balancing_loss(output.router_logits)).backward()
            optimizer.step()
            schedule.step()
            session.step(tokens=8 * LENGTH, loss=loss)

    torch.manual_seed(0)
    with torch.no_grad():
        loss, output = forward(model.eval(), next(batches(held_out, 128)))
    print(f"held-out loss {loss:.3f}")
    for layer, logits in enumerate(output.router_logits):
        print(f"layer {layer} expert shares", *(f"{share:.3f}" for share in shares(logits)))
