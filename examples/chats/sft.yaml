# A TRL recipe that teaches a chat model to count like a pirate. Run it in this folder: trl sft --config sft.yaml
model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct
dataset_name: data # a folder with train.jsonl and test.jsonl
output_dir: adapter
use_peft: true

learning_rate: 2.0e-3 # high, for this toy task; start with 2.0e-4 on real data
num_train_epochs: 2
per_device_train_batch_size: 2
gradient_accumulation_steps: 2
eval_strategy: epoch

# TRL's default needs a GPU with bf16. Remove this line if you have one.
bf16: false
