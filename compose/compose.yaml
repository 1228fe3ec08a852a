# One run: redis, broker, syncer, two learners, an evaluator and the dashboard.
# Start: docker compose -f compose/compose.yaml up --build
# All variables, and how to join from other machines: docs/operate/compose.md
name: diloco

x-part: &part
  user: "10001:10001"
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# `diloco --supervise` restarts a crashed process inside its container. Docker's policy brings the container back after a
# reboot, unless it has finished or was paused. launcher/container.py explains how the two work together.
x-supervised: &supervised
  <<: *part
  init: false
  restart: on-failure:5
  pre_stop: [{command: [touch, /tmp/paused]}]
  stop_grace_period: 25h # never reached: the supervisor kills a learner 5 s after its notice period

x-broker-image: &broker-image
  context: ..
  dockerfile: compose/Dockerfile
  target: broker

x-torch: &torch
  TORCH_INDEX: ${DILOCO_TORCH_INDEX:-https://download.pytorch.org/whl/cpu}

# Settings of the run. A name without a value is passed through from the shell or compose/.env, if set.
x-settings: &settings
  DILOCO_PRESET:
  DILOCO_SEED:
  DILOCO_STEPS:
  DILOCO_EPOCHS:
  DILOCO_MAX_TIME:
  DILOCO_WAIT_FOR:
  DILOCO_QUORUM:
  DILOCO_GRACE_SECONDS:
  DILOCO_SYNC_EVERY:
  DILOCO_FRAGMENTS:
  DILOCO_OVERLAP:
  DILOCO_MAX_LEAD:
  DILOCO_CODEC_UP:
  DILOCO_CODEC_DOWN:
  DILOCO_OUTER_OPTIMIZER:
  DILOCO_OUTER_LR:
  DILOCO_OUTER_MOMENTUM:
  DILOCO_FLATTEN_GAIN:
  DILOCO_DIVIDE:
  DILOCO_EXCLUDE_OUTLIERS:
  DILOCO_ADOPT:
  DILOCO_CHECKPOINT_EVERY:
  DILOCO_TASK:
  DILOCO_LAYERS:
  DILOCO_WIDTH:
  DILOCO_SEQUENCE_LENGTH:
  DILOCO_BATCH_SEQUENCES:
  DILOCO_INNER_OPTIMIZER:
  DILOCO_INNER_LR:

x-client: &client
  DILOCO_LOG_LEVEL:
  DILOCO_VERBOSE: "1" # a container's output is its only log
  DILOCO_BROKER: tcp://broker:5550
  DILOCO_RUN: ${DILOCO_RUN:-run}

# Health check: a round trip through the broker, with the container's own key, and a syncer heartbeat.
x-round-trip: &round-trip
  test: [CMD, diloco, doctor, --quick, --require-run]
  interval: 30s
  timeout: 10s
  retries: 3
  start_period: 60s

# For services that others wait for: a shorter interval, since it delays their start. Starting Python that often would
# take CPU time from the learners, so a success counts for 30 s. (`start_interval` needs Docker Engine 25.)
x-needed: &needed
  <<: *round-trip
  test: find /tmp/healthy -mmin -0.5 | grep -q . || { diloco doctor --quick --require-run && touch /tmp/healthy; }
  interval: 3s
  retries: 10

services:
  # Creates keys and the Redis password on the first start, keeps them on later ones, and exits.
  keys:
    <<: *part
    init: true
    attach: false # `run keys new` prints a secret, which an attached `up` would show as well
    build: *broker-image
    entrypoint: [diloco, keys]
    command: [init, --dir, /keys]
    network_mode: none
    environment:
      DILOCO_RUN: ${DILOCO_RUN:-run}
      DILOCO_KEYS: /keys/broker
    volumes:
      - keys-broker:/keys/broker
      - keys-syncer:/keys/syncer
      - keys-learner:/keys/learner
      - keys-observer:/keys/observer
      - keys-redis:/keys/redis
      - keys-redis-client:/keys/redis-client
      - failures:/keys/failures
      - redis:/data
      - ${DILOCO_RESULTS:-results}:/results

  redis:
    <<: *supervised
    image: redis:7-alpine
    command: [/keys/redis/serve]
    networks: [store]
    volumes:
      - keys-redis:/keys/redis:ro
      - type: volume
        source: redis
        target: /data
        volume: {nocopy: true}
    depends_on:
      keys: {condition: service_completed_successfully}
    healthcheck:
      test: [CMD, /keys/redis/cli, -e, ping]
      interval: 3s
      timeout: 5s
      retries: 10
    deploy:
      resources:
        limits: {memory: 256m} # enough for thousands of learners

  broker:
    <<: *supervised
    build: *broker-image
    command: [--supervise, broker, --host, 0.0.0.0, --port, "5550", --keys, /keys/broker]
    networks: [default]
    ports: ["${DILOCO_PORT:-5550}:5550"]
    environment:
      <<: *client
      DILOCO_BROKER: tcp://127.0.0.1:5550
      DILOCO_KEY: /keys/observer/key
      DILOCO_QUEUE_MIB:
      DILOCO_EXIT_WHEN_IDLE_SECONDS: ${DILOCO_EXIT_WHEN_IDLE_SECONDS:-20}
    volumes:
      - failures:/failures
      - keys-broker:/keys/broker:ro
      - keys-observer:/keys/observer:ro
    depends_on:
      keys: {condition: service_completed_successfully}
    healthcheck:
      <<: *needed
      test: find /tmp/healthy -mmin -0.5 | grep -q . || { diloco doctor --quick && touch /tmp/healthy; }
    deploy:
      resources:
        limits: {memory: "${DILOCO_BROKER_MEMORY:-2g}"}

  syncer:
    <<: *supervised
    build:
      <<: *broker-image
      target: syncer
      args: *torch
    command: [--supervise, --log-file, "/results/${DILOCO_RUN:-run}/logs/syncer.jsonl", syncer, --stop-redis]
    stop_grace_period: 25h # the supervisor kills a syncer whose save makes no progress
    networks: [default, store]
    environment:
      <<: [*client, *settings]
      DILOCO_KEY: /keys/syncer/key
      DILOCO_INIT:
      DILOCO_KEEP_GB:
      DILOCO_SERVE_FINISHED:
      DILOCO_STORAGE:
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_SESSION_TOKEN:
      AWS_REGION:
      AWS_ENDPOINT_URL:
      DILOCO_REDIS: redis://redis:6379/0?password_file=/keys/redis-client/password
      DILOCO_DIRECTORY: /results/${DILOCO_RUN:-run}
    volumes:
      - failures:/failures
      - keys-syncer:/keys/syncer:ro
      - keys-redis-client:/keys/redis-client:ro
      - ${DILOCO_RESULTS:-results}:/results
    depends_on:
      broker: {condition: service_healthy}
      # Wait for Redis, whose data can reveal outdated storage. If it fails, train without it.
      redis: {condition: service_healthy, required: false}
    healthcheck: *needed
    deploy:
      resources:
        limits: {memory: "${DILOCO_SYNCER_MEMORY:-0}"}

  learner:
    <<: *supervised
    build:
      <<: *broker-image
      target: learner
      args: *torch
    command: [--supervise, learner]
    networks: [default]
    environment:
      <<: *client
      DILOCO_KEY: /keys/learner/key
      DILOCO_DIRECTORY: /results/${DILOCO_RUN:-run}
      DILOCO_THREADS: ${DILOCO_THREADS:-1}
      DILOCO_DEVICE:
      DILOCO_SAVE_MODEL: "false" # the syncer saves it in the same volume
      DILOCO_NOTICE_SECONDS:
      DILOCO_ORPHAN_TIMEOUT_SECONDS:
    volumes:
      - failures:/failures
      - keys-learner:/keys/learner:ro
      - ${DILOCO_RESULTS:-results}:/results
    depends_on:
      broker: {condition: service_healthy}
      syncer: {condition: service_healthy}
    healthcheck: *round-trip
    deploy:
      replicas: ${DILOCO_LEARNERS:-2}
      resources:
        limits: {memory: "${DILOCO_LEARNER_MEMORY:-0}"}

  evaluator:
    <<: *supervised
    build:
      <<: *broker-image
      target: learner
      args: *torch
    command: [--supervise, --log-file, "/results/${DILOCO_RUN:-run}/logs/evaluator.jsonl", evaluator, --report]
    networks: [default]
    environment:
      <<: *client
      DILOCO_KEY: /keys/observer/key
      DILOCO_DIRECTORY: /results/${DILOCO_RUN:-run}
      DILOCO_EVAL_EVERY:
    volumes:
      - failures:/failures
      - keys-observer:/keys/observer:ro
      - ${DILOCO_RESULTS:-results}:/results
    depends_on:
      broker: {condition: service_healthy}
      syncer: {condition: service_healthy}
    healthcheck: *round-trip

  # Writes its URL with a random token to /tmp/*.url, unless DILOCO_DASHBOARD_TOKEN is set.
  # The port is below those that `diloco up` uses, because a busy port would make `docker compose up` fail.
  dashboard:
    <<: *supervised
    build:
      <<: *broker-image
      target: syncer
      args: *torch
    command: [--supervise, dashboard, "/results/${DILOCO_RUN:-run}", --host, 0.0.0.0, --exit-when-finished]
    networks: [dashboard, store]
    ports: ["127.0.0.1:${DILOCO_DASHBOARD_PORT:-8540}:${DILOCO_DASHBOARD_PORT:-8540}"]
    environment:
      DILOCO_DASHBOARD_PORT: ${DILOCO_DASHBOARD_PORT:-8540}
      DILOCO_DASHBOARD_TOKEN:
      DILOCO_REDIS: redis://redis:6379/0?password_file=/keys/redis-client/password
    volumes:
      - failures:/failures
      - keys-redis-client:/keys/redis-client:ro
      - ${DILOCO_RESULTS:-results}:/results:ro
    depends_on:
      syncer: {condition: service_healthy}
    healthcheck:
      <<: *round-trip
      test: [CMD, python, -c, "import socket; socket.create_connection(('127.0.0.1', ${DILOCO_DASHBOARD_PORT:-8540}))"]
    deploy:
      resources:
        limits: {memory: 512m}

networks:
  # The broker's network: learners, and clients that connect through the published port.
  default: {}
  # For the dashboard's published port, which an internal network cannot have.
  dashboard: {}
  # Only Redis and its clients, the syncer and the dashboard. Redis cannot reach the outside.
  store:
    internal: true

volumes:
  results: {}
  redis: {}
  failures: {}
  keys-broker: {}
  keys-syncer: {}
  keys-learner: {}
  keys-observer: {}
  keys-redis: {}
  keys-redis-client: {}
