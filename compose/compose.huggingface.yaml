# Overlay: fine-tune the Hugging Face model in a folder. Combine it with compose.text.yaml, which mounts the data:
#   DILOCO_MODEL=/path/to/model DILOCO_TEXT=/path/to/chats.jsonl DILOCO_LORA=8 docker compose -f compose/compose.yaml \
#     -f compose/compose.text.yaml -f compose/compose.huggingface.yaml up --build
x-model: &model
  build:
    args: {EXTRA: "datasets peft transformers"}
  environment:
    DILOCO_MODEL: /model
  volumes:
    - ${DILOCO_MODEL:?give the path of the folder with the model}:/model:ro

services:
  syncer: *model
  learner: *model
  evaluator: *model
