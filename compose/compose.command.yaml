# Overlay: each learner runs your own command in your project's folder. A Trainer joins the run automatically.
#   DILOCO_PROJECT=$PWD/chats DILOCO_PACKAGES="trl peft" DILOCO_COMMAND="trl sft --config sft.yaml" \
#     docker compose -f compose/compose.yaml -f compose/compose.command.yaml up --build
services:
  syncer:
    environment:
      DILOCO_OWN_MODEL: "true"
      DILOCO_LEARNERS: ${DILOCO_LEARNERS:-2} # they start together, so that a short job is divided among all

  learner:
    build:
      args: {PACKAGES: "${DILOCO_PACKAGES:-}"}
    command: --supervise learner -- ${DILOCO_COMMAND:?give the command that trains, such as python train.py}
    working_dir: /project
    shm_size: 8g # for data loader workers
    environment:
      DILOCO_PRIVATE_DATA:
      DILOCO_LOCAL:
      DILOCO_JOIN_OPTIONS:
      OMP_NUM_THREADS: ${DILOCO_THREADS:-1}
      HF_HOME: /results/.huggingface # the home directory is in memory, and the replicas share these downloads
      HF_TOKEN:
    volumes:
      - ${DILOCO_PROJECT:?give the path of the folder in which the command runs}:/project

  evaluator:
    profiles: [built-in] # never started, because only your script can evaluate its model
