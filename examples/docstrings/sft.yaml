# An ordinary TRL recipe that fine-tunes all weights in 60 steps. Run prepare.py first, to create its dataset.
model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct
dataset_name: docstrings-data
output_dir: docstrings-model

learning_rate: 2.0e-5
num_train_epochs: 1
per_device_train_batch_size: 4
gradient_accumulation_steps: 4
eval_strategy: steps
eval_steps: 15
save_strategy: "no"
seed: 1

# For CPUs
use_cpu: true
bf16: false
gradient_checkpointing: false
