# Learners on another machine. They need the broker's address, and a key created on the broker's machine:
#   DILOCO_BROKER=tcp://HOST:5550 DILOCO_KEY_FILE=$PWD/far.key docker compose -f compose/compose.remote.yaml up --build
name: diloco-remote

services:
  # Copies the key file for the learners and exits: only its owner can read it, and they run as a different user.
  key:
    build: &image
      context: ..
      dockerfile: compose/Dockerfile
      target: broker
    user: "0:0"
    network_mode: none
    cap_drop: [ALL]
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    read_only: true
    entrypoint: [install, -o, "10001", -g, "10001", -m, "600", /given/key, /keys/learner/key]
    volumes:
      - type: bind
        source: ${DILOCO_KEY_FILE:?give the path of a learner's key file}
        target: /given/key
        read_only: true
        bind: {create_host_path: false}
      - key:/keys/learner

  learner:
    build:
      <<: *image
      target: learner
      args:
        TORCH_INDEX: ${DILOCO_TORCH_INDEX:-https://download.pytorch.org/whl/cpu}
    init: false # `diloco --supervise` is the first process; see compose.yaml
    user: "10001:10001"
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: on-failure:5
    pre_stop: [{command: [touch, /tmp/paused]}]
    stop_grace_period: 25h # never reached: the supervisor kills a learner 5 s after its notice period
    command: [--supervise, learner]
    environment:
      DILOCO_BROKER: ${DILOCO_BROKER:?give the broker as tcp://HOST:5550}
      DILOCO_KEY: /keys/learner/key
      DILOCO_RUN:
      DILOCO_DIRECTORY: /orphans
      DILOCO_THREADS: ${DILOCO_THREADS:-1}
      DILOCO_DEVICE:
      DILOCO_SAVE_MODEL: "false" # each replica would leave a copy in the volume
      DILOCO_LOG_LEVEL:
      DILOCO_VERBOSE: "1" # a container's output is its only log
      DILOCO_NOTICE_SECONDS:
      DILOCO_ORPHAN_TIMEOUT_SECONDS:
    volumes:
      - key:/keys/learner:ro
      - failures:/failures
      - orphans:/orphans
    depends_on:
      key: {condition: service_completed_successfully}
    healthcheck:
      test: [CMD, diloco, doctor, --quick, --require-run]
      interval: 30s
      timeout: 10s
      retries: 3
      start_period: 60s
    deploy:
      replicas: ${DILOCO_LEARNERS:-2}
      resources:
        limits: {memory: "${DILOCO_LEARNER_MEMORY:-0}"}

volumes:
  key: {}
  failures: {}
  orphans: {}
