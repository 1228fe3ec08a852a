# Overlay: train on your own corpus (a file or a folder) instead of Python's standard library:
#   DILOCO_TEXT=/path/to/text docker compose -f compose/compose.yaml -f compose/compose.text.yaml up --build
x-text: &text
  environment:
    DILOCO_DATA: /text
  volumes:
    - ${DILOCO_TEXT:?give the path of a text file, or of a folder of them}:/text:ro

services:
  syncer: *text
  learner: *text
  evaluator: *text
