"""Train a small LLaVA to write the names of scikit-learn's handwritten digits."""

import decoupled_diloco
import torch
from project import device
from sklearn.datasets import load_digits
from torch.optim.lr_scheduler import LambdaLR
from transformers import CLIPVisionConfig, LlamaConfig, LlavaConfig, LlavaForConditionalGeneration

NAMES = [b"zero", b"one", b"two", b"three", b"four", b"five", b"six", b"seven", b"eight", b"nine"]
IMAGE, PATCHES = 255, 4  # the model replaces each IMAGE token with one patch of the image

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32, device=device).unsqueeze(1) / 8 - 1
tokens = torch.tensor([[IMAGE] * PATCHES + list(NAMES[digit].ljust(5)) for digit in digits.target], device=device)
labels = tokens.masked_fill(tokens == IMAGE, -100)
training, held_out = torch.arange(len(images)).split(1500)


def batches():
    """Endless batches of indices into the training set."""
    while True:
        yield training[torch.randint(len(training), (32,))]


size = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 1, "num_attention_heads": 2}
vision, text = CLIPVisionConfig(image_size=8, patch_size=4, num_channels=1, **size), LlamaConfig(vocab_size=256, **size)
model = LlavaForConditionalGeneration(
    LlavaConfig(vision_config=vision, text_config=text, image_token_index=IMAGE, vision_feature_layer=-1)
).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)
with decoupled_diloco.join(model, optimizer, job=decoupled_diloco.Job(steps=400), loss_should_fall=True) as session:
    torch.manual_seed(session.data_seed)
    schedule = LambdaLR(optimizer, lambda _: session.learning_rate(lambda done: 1 - done))
    for [rows] in session.steps(batches()):
        loss = model(input_ids=tokens[rows], pixel_values=images[rows], labels=labels[rows]).loss
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        session.step(tokens=tokens[rows].numel(), loss=loss)

# A model that ignored the image would be as accurate on shuffled images.
torch.manual_seed(0)
prompts = tokens[held_out, :PATCHES]
for name, shown in (("held-out", held_out), ("shuffled", held_out[torch.randperm(len(held_out))])):
    written = model.eval().generate(prompts, pixel_values=images[shown], attention_mask=prompts > 0, max_new_tokens=5)
    print(f"{name} images: accuracy {(written == tokens[held_out]).all(dim=1).float().mean():.3f}")
