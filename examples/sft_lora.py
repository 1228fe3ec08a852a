"""Fine-tune a chat model with TRL and LoRA. The argument is a JSONL file whose rows have `messages`."""

import sys

import decoupled_diloco
import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

data = load_dataset("json", data_files=sys.argv[1], split="train").train_test_split(0.1, seed=0)
trainer = SFTTrainer(
    "HuggingFaceTB/SmolLM2-135M-Instruct",
    SFTConfig(
        output_dir="adapter",
        num_train_epochs=3,
        learning_rate=5e-4,
        per_device_train_batch_size=4,
        bf16=torch.cuda.is_available(),
    ),
    train_dataset=data["train"],
    eval_dataset=data["test"],
    peft_config=LoraConfig(r=8, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM"),
)
decoupled_diloco.attach(trainer)
print(f"initial loss {trainer.evaluate()['eval_loss']:.4f}")
trainer.train()
print(f"loss {trainer.evaluate()['eval_loss']:.4f}")
trainer.save_model()
