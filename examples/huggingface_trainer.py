"""A Hugging Face Trainer that trains a small GPT-2."""

from pathlib import Path

import decoupled_diloco
import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast, Trainer, TrainingArguments

torch.set_num_threads(1)  # learners share this machine, and waiting threads spin

# A byte-level tokenizer, identical on every learner.
alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
in_bytes = Tokenizer(models.BPE({character: i for i, character in enumerate(alphabet)}, []))
in_bytes.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
in_bytes.decoder = decoders.ByteLevel()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=in_bytes)

text = "".join(path.read_text("utf-8") for path in sorted(Path(torch.__file__).parent.glob("*.py")))
tokens = torch.tensor(tokenizer(text)["input_ids"])
rows = [{"input_ids": row, "labels": row} for row in tokens.split(128) if len(row) == 128]

config = GPT2Config(
    vocab_size=256, n_positions=128, n_embd=160, n_layer=4, n_head=4, bos_token_id=None, eos_token_id=None
)
arguments = TrainingArguments(
    output_dir="checkpoints",
    max_steps=300,
    learning_rate=2e-3,
    warmup_steps=15,
    per_device_train_batch_size=8,
    save_strategy="no",
    report_to="none",
)
trainer = Trainer(
    GPT2LMHeadModel(config),
    arguments,
    train_dataset=rows[100:],
    eval_dataset=rows[:100],
)
decoupled_diloco.attach(trainer)
trainer.train()
print(f"loss {trainer.evaluate()['eval_loss']:.4f}")
