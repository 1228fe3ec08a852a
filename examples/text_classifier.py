"""Fine-tune a text classifier. The argument is a JSONL file whose rows have `text` and `label`."""

import sys

import decoupled_diloco
from datasets import load_dataset
from transformers import AutoModelForSequenceClassification, AutoTokenizer, Trainer, TrainingArguments

MODEL = "sentence-transformers/all-MiniLM-L6-v2"

tokenizer = AutoTokenizer.from_pretrained(MODEL)
rows = load_dataset("json", data_files=sys.argv[1], split="train").class_encode_column("label")
data = rows.map(lambda row: tokenizer(row["text"], truncation=True)).train_test_split(0.1, seed=0)
trainer = Trainer(
    AutoModelForSequenceClassification.from_pretrained(MODEL, num_labels=rows.features["label"].num_classes),
    TrainingArguments(output_dir="classifier", num_train_epochs=3, learning_rate=1e-4, warmup_steps=0.1),
    train_dataset=data["train"],
    eval_dataset=data["test"],
    processing_class=tokenizer,
)
decoupled_diloco.attach(trainer)
print(f"initial loss {trainer.evaluate()['eval_loss']:.4f}")
trainer.train()
print(f"loss {trainer.evaluate()['eval_loss']:.4f}")
trainer.save_model()
