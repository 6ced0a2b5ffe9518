# One broker, one outer, up to four regions of workers behind their relays, an evaluator, a follower and the dashboard:
#
#   docker compose up --build --attach progress                   the demo, with its progress in plain text
#   docker compose logs --no-log-prefix                           every event, as JSON
#   FLAGS="--model distilbert/distilgpt2 --data ./my-data" docker compose up
#                                                                 any training flag of `isles up`; see docs/guides/compose.md
#   FLAGS="--tokens 10M -- python train.py" docker compose up     your own script; see docs/guides/compose-project.md
#   echo US=3 >> .env; docker compose up --detach                 workers per region: US, EU, ASIA and AU
#                                                                 (before Compose 2.30, add --no-recreate)
#   docker compose up --scale worker-us=3 --scale worker-eu=2     the same, but only until the next `up`
#   docker compose run --rm wait                                  wait until the model and summary are in ./results
#   docker compose run --rm plan                                  before `up`: will this run pay? See docs/guides/sizing.md
#   docker compose logs dashboard                                 the dashboard's address, with its token
#   docker compose exec broker isles finish                       end the run early, on all machines
#   NEXT_RUN=lower-rate docker compose up                         keep the stored run, and start another with this name
#   docker compose down [--volumes]                               with --volumes the run is gone for good
#
# Two services run once at each start. `keys` checks FLAGS, and gives each service its own key and its share of FLAGS.
# `prepare` checks the inputs, and applies changed settings to a stored run. If `up` fails, `docker compose logs keys
# prepare` says why. No variable must be set. TORCH_SOURCE and PYTHON_IMAGE are the Dockerfile's build arguments. This
# file needs Docker Compose 2.20 or newer.
name: isles

x-build-args: &build-args
  PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim}
  TORCH_SOURCE: ${TORCH_SOURCE:-}

x-entrypoint: &entrypoint [python, -P, -m, isles.ops.compose.container, isles]

# Compose replaces a container whose labels change. Unlike a variable, a label cannot be read from inside.
x-labels: &labels
  isles.flags: ${FLAGS:-}
  isles.run: ${TOKENS:-},${EPOCHS:-},${LEARNING_RATE:-},${INTERVAL_STEPS:-},${BANDWIDTH_MBIT:-}
  isles.next-run: ${NEXT_RUN:-}

x-process: &process
  image: isles-train # built once, by the service outer
  pull_policy: never # no registry has the images
  entrypoint: *entrypoint
  init: true # as a container's first process, Python would ignore a stop while it starts
  labels: *labels
  networks: [isles]
  stop_grace_period: 60s # time to hand in what a worker has and to commit it
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: &logging
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  depends_on:
    broker:
      condition: service_healthy
    outer:
      condition: service_started

x-relay: &relay
  <<: *process
  image: isles-broker
  command: [broker, --store, /data, --bind, "tcp://0.0.0.0"]
  mem_limit: 2g # enough for full transfer windows
  restart: unless-stopped
  healthcheck: # the process alone: without its link a relay goes on serving its region
    test: [CMD-SHELL, "! grep -qs '^State:.T' /proc/[0-9]*/status"]
    interval: 10s

# An empty variable leaves its setting at the default. Local paths are relative to INPUT_DIR.
x-task-environment: &task-environment
  HF_TOKEN: ${HF_TOKEN:-}
  HOST_INPUT_DIR: ${INPUT_DIR:-.} # an adapter names its base model as the host does
  ISLES_RUN__TASK: ${TASK:-}
  ISLES_TASK__MODEL: ${MODEL:-}
  ISLES_TASK__REVISION: ${REVISION:-}
  ISLES_TASK__DATA: ${DATA:-}
  ISLES_TASK__EVAL_DATA: ${EVAL_DATA:-}
  ISLES_TASK__LAYOUT: ${LAYOUT:-}
  ISLES_TASK__TEXT_COLUMN: ${TEXT_COLUMN:-}
  ISLES_TASK__PROMPT_COLUMN: ${PROMPT_COLUMN:-}
  ISLES_TASK__COMPLETION_COLUMN: ${COMPLETION_COLUMN:-}
  ISLES_TASK__LABEL_COLUMN: ${LABEL_COLUMN:-}
  ISLES_TASK__CHAT_TEMPLATE: ${CHAT_TEMPLATE:-}
  ISLES_TASK__LORA_RANK: ${LORA_RANK:-}
  ISLES_TASK__LORA_ALPHA: ${LORA_ALPHA:-}
  ISLES_TASK__LORA_DROPOUT: ${LORA_DROPOUT:-}
  ISLES_TASK__LORA_TARGET_MODULES: ${LORA_TARGET_MODULES:-}
  ISLES_TASK__LORA_MODULES_TO_SAVE: ${LORA_MODULES_TO_SAVE:-}
  ISLES_TASK__LOAD_IN_4BIT: ${LOAD_IN_4BIT:-}
  ISLES_TASK__FROM_SCRATCH: ${FROM_SCRATCH:-}
  ISLES_TASK__DTYPE: ${DTYPE:-}
  ISLES_TASK__CONTEXT: ${CONTEXT:-}
  ISLES_TASK__BATCH_SIZE: ${BATCH_SIZE:-}
  ISLES_TASK__LEARNING_RATE: ${LEARNING_RATE:-}
  ISLES_TASK__GRADIENT_CHECKPOINTING: ${GRADIENT_CHECKPOINTING:-}
  ISLES_TASK__TRUST_REMOTE_CODE: ${TRUST_REMOTE_CODE:-}

x-worker-environment: &worker-environment
  <<: *task-environment
  ISLES_RUN__EPOCHS: ${EPOCHS:-}
  ISLES_RUN__TOKENS: ${TOKENS:-}
  ISLES_SYNC__INTERVAL_STEPS: ${INTERVAL_STEPS:-}
  ISLES_SYNC__BANDWIDTH_MBIT: ${BANDWIDTH_MBIT:-}
  ISLES_TASK__OPTIMIZER: ${OPTIMIZER:-}
  ISLES_WORKER__GRADIENT_ACCUMULATION: ${GRADIENT_ACCUMULATION:-}
  ISLES_WORKER__MEMORY_LIMIT: ${MEMORY_LIMIT:-}
  ISLES_WORKER__MICRO_BATCH_SIZE: ${MICRO_BATCH_SIZE:-}
  ISLES_WORKER__PRECISION: ${PRECISION:-}
  ISLES_WORKER__THREADS: ${THREADS:-}

x-input: &input
  type: bind
  source: ${INPUT_DIR:-.}
  target: /input
  read_only: true

x-data: &data
  type: bind
  source: ${DATA_DIR:-/dev/null}
  target: /dataset
  read_only: true

# `keys` points the link /masks/data to the host's path of DATA_DIR, so that a script's config may name that path.
x-data-in-place: &data-in-place
  <<: *data
  target: /masks/data

# A script's working directory is in this volume, at the path at which `prepare` installs its editable packages.
x-script: &script checkpoints:/checkpoints

# These two hide a .env in INPUT_DIR, to which `keys` points the link /masks/env.
x-masks: &masks masks:/masks
x-mask: &mask /dev/null:/masks/env:ro

# The socket of the service `progress`.
x-progress: &progress progress:/progress:ro

x-results: &results
  type: bind
  source: ${RESULT_DIR:-./results}
  target: /results
  bind: {create_host_path: true, selinux: z}

x-result-environment: &result-environment
  COMPOSE_PROJECT_NAME: ${COMPOSE_PROJECT_NAME:-}
  COMPOSE_RESULT_DIR: ${RESULT_DIR:-./results}
  ISLES_OPERATOR__KEY: /keys/follower.key

x-compute: &compute
  <<: *process
  shm_size: 2g # data loader processes pass batches through shared memory

x-worker: &worker
  <<: *compute
  command: [worker] # replicas share their service's key; the broker gives each an id, kept with its checkpoint
  mem_limit: ${WORKER_MEMORY:-0} # 0 = no limit: the need depends on the model
  restart: unless-stopped # its supervisor stays when the run has finished or the worker is given up

x-keys: &keys
  image: isles-broker
  pull_policy: never
  entrypoint: *entrypoint
  init: true
  user: root # volumes begin as root's; this gives them away
  network_mode: none
  mem_limit: 256m
  cap_drop: [ALL]
  cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
  security_opt: ["no-new-privileges:true"]
  logging: *logging
  restart: "no"

x-keys-environment: &keys-environment
  <<: *worker-environment
  HF_TOKEN: ""
  FLAGS: ${FLAGS:-}
  RESULT_DIR: ${RESULT_DIR:-./results}
  HOST_DATA_DIR: ${DATA_DIR:-} # with the next two, it tells which links in INPUT_DIR lead into DATA_DIR
  HOST_HOME: ${HOME:-}
  HOST_PWD: ${PWD:-}

# For `keys`, which reads .env. Under SELinux, `z` labels the clone for all containers. Another INPUT_DIR keeps its labels.
x-project: &project .:/project:ro,z

services:
  keys:
    <<: *keys
    command:
      - keys
      - deliver
      - --keys=/keys/broker
      - --owner=10001 # the user of the images
      - operator=operator@relay-us@relay-eu@relay-asia@relay-au:/keys/outer # also in the broker's folder
      - outer=outer:/keys/outer
      - relay-us=relay:/keys/relay-us
      - relay-eu=relay:/keys/relay-eu
      - relay-asia=relay:/keys/relay-asia
      - relay-au=relay:/keys/relay-au
      - worker-us=worker@relay-us:/keys/worker-us
      - worker-eu=worker@relay-eu:/keys/worker-eu
      - worker-asia=worker@relay-asia:/keys/worker-asia
      - worker-au=worker@relay-au:/keys/worker-au
      - evaluator=operator:/keys/evaluator
      - follower=operator:/keys/follower
      - dashboard=operator:/keys/dashboard
    environment:
      <<: *keys-environment
      COMPOSE_PROJECT_NAME: ${COMPOSE_PROJECT_NAME:-}
      REPLICAS: ${US:-1} ${EU:-1} ${ASIA:-0} ${AU:-0} # only here, so that a new count replaces no running worker
      REGIONS: us=${US:-1} eu=${EU:-1} asia=${ASIA:-} au=${AU:-}
      ISLES_BROKER__HEALTH_PORT: &health-port "7799" # here too, so that FLAGS may override it
      ISLES_EVALUATOR__DEVICE: ${EVAL_DEVICE:-}
      ISLES_EVALUATOR__SAVE_EVERY: ${SAVE_EVERY:-}
    volumes:
      - keys-broker:/keys/broker
      - keys-outer:/keys/outer
      - keys-relay-us:/keys/relay-us
      - keys-relay-eu:/keys/relay-eu
      - keys-relay-asia:/keys/relay-asia
      - keys-relay-au:/keys/relay-au
      - keys-worker-us:/keys/worker-us
      - keys-worker-eu:/keys/worker-eu
      - keys-worker-asia:/keys/worker-asia
      - keys-worker-au:/keys/worker-au
      - keys-evaluator:/keys/evaluator
      - keys-follower:/keys/follower
      - keys-dashboard:/keys/dashboard
      - keys-prepare:/keys/prepare
      - checkpoints:/checkpoints # names the clone that owns the run
      - *project
      - *input
      - *data
      - *masks
      - *progress
      - *results

  prepare:
    <<: *process
    command: [prepare]
    environment:
      <<: *worker-environment # a budget in epochs needs the data
      COMPOSE_PROJECT_NAME: ${COMPOSE_PROJECT_NAME:-}
      NEXT_RUN: ${NEXT_RUN:-}
    volumes: ["store:/data", "checkpoints:/checkpoints", "keys-prepare:/keys:ro", "cache:/cache", "results:/saved",
              *progress, *results, *input, *data, *masks, *mask]
    depends_on:
      keys:
        condition: service_completed_successfully
      progress: # so that it is the first to start, and the last to stop
        condition: service_started
    mem_limit: ${WORKER_MEMORY:-0}
    restart: "no"

  broker:
    image: isles-broker
    pull_policy: never
    entrypoint: *entrypoint
    init: true
    labels: *labels
    build:
      context: .
      target: broker
      args: *build-args
    command: [broker]
    environment:
      ISLES_BROKER__STORE: /data
      ISLES_BROKER__BIND: tcp://0.0.0.0
      ISLES_BROKER__PORT: "7700"
      ISLES_BROKER__HEALTH_PORT: *health-port
      ISLES_BROKER__KEYS: /keys
      ISLES_OPERATOR__KEY: /keys/operator.key # for `docker compose exec broker isles status`
    volumes: ["store:/data", "keys-broker:/keys", *progress]
    networks: [isles]
    depends_on:
      prepare:
        condition: service_completed_successfully
    mem_limit: 2g # enough for full transfer windows
    restart: unless-stopped
    stop_grace_period: 30s
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    logging: *logging
    healthcheck:
      test: # loading isles takes too long on a busy machine, so that is left for a health port that FLAGS has moved
        - CMD-SHELL
        - >-
          python -I -S -c "import socket; s = socket.create_connection(('127.0.0.1', 7799));
          s.sendall(b'GET /healthz HTTP/1.0\r\n\r\n'); assert b' 200 ' in s.makefile('rb').readline()"
          || isles status --broker tcp://127.0.0.1:7700 --timeout 20 --json
      interval: 10s
      timeout: 30s
      start_period: 60s
      retries: 3

  outer:
    <<: *process
    build:
      context: .
      target: train
      args: *build-args
    command: [outer]
    stop_grace_period: 3600s # it checkpoints every fragment, and exits by itself once that makes no progress
    depends_on:
      broker:
        condition: service_healthy
    environment:
      ISLES_OUTER__BROKER: tcp://broker:7700
      ISLES_OUTER__KEY: /keys/outer.key
      ISLES_OPERATOR__KEY: /keys/operator.key # for `docker compose exec outer isles check`
    volumes: ["keys-outer:/keys:ro", *progress]
    mem_limit: ${OUTER_MEMORY:-0} # 0 = no limit; under a limit, it shrinks its caches and spills to disk
    restart: unless-stopped

  relay-us:
    <<: *relay
    environment:
      ISLES_BROKER__UPSTREAM: tcp://broker:7700
      ISLES_BROKER__UPSTREAM_KEY: /keys/relay-us.key
      ISLES_BROKER__REGION: us
    volumes: ["relay-us:/data", "keys-relay-us:/keys:ro", *progress]

  relay-eu:
    <<: *relay
    environment:
      ISLES_BROKER__UPSTREAM: tcp://broker:7700
      ISLES_BROKER__UPSTREAM_KEY: /keys/relay-eu.key
      ISLES_BROKER__REGION: eu
    volumes: ["relay-eu:/data", "keys-relay-eu:/keys:ro", *progress]

  relay-asia:
    <<: *relay
    deploy:
      replicas: 0${ASIA:+1} # one, if the variable is set; at 0 it only waits
    environment:
      ISLES_BROKER__UPSTREAM: tcp://broker:7700
      ISLES_BROKER__UPSTREAM_KEY: /keys/relay-asia.key
      ISLES_BROKER__REGION: asia
    volumes: ["relay-asia:/data", "keys-relay-asia:/keys:ro", *progress]

  relay-au:
    <<: *relay
    deploy:
      replicas: 0${AU:+1} # one, if the variable is set; at 0 it only waits
    environment:
      ISLES_BROKER__UPSTREAM: tcp://broker:7700
      ISLES_BROKER__UPSTREAM_KEY: /keys/relay-au.key
      ISLES_BROKER__REGION: au
    volumes: ["relay-au:/data", "keys-relay-au:/keys:ro", *progress]

  worker-us:
    <<: *worker
    depends_on: [relay-us] # which waits for all the others
    deploy:
      replicas: ${US:-1}
    environment:
      <<: *worker-environment
      ISLES_WORKER__RELAY: tcp://relay-us:7700
      ISLES_WORKER__BROKER: tcp://broker:7700 # while the relay is silent
      ISLES_WORKER__CHECKPOINT_DIR: /data
      ISLES_WORKER__KEY: /keys/worker-us.key
      ISLES_WORKER__REGION: us
    volumes: ["checkpoints:/data", "keys-worker-us:/keys:ro", "cache:/cache", *script,
              *progress, *results, *input, *data, *masks, *mask, *data-in-place]

  worker-eu:
    <<: *worker
    depends_on: [relay-eu] # which waits for all the others
    deploy:
      replicas: ${EU:-1}
    environment:
      <<: *worker-environment
      ISLES_WORKER__RELAY: tcp://relay-eu:7700
      ISLES_WORKER__BROKER: tcp://broker:7700 # while the relay is silent
      ISLES_WORKER__CHECKPOINT_DIR: /data
      ISLES_WORKER__KEY: /keys/worker-eu.key
      ISLES_WORKER__REGION: eu
    volumes: ["checkpoints:/data", "keys-worker-eu:/keys:ro", "cache:/cache", *script,
              *progress, *results, *input, *data, *masks, *mask, *data-in-place]

  worker-asia:
    <<: *worker
    depends_on: [relay-asia] # which waits for all the others
    deploy:
      replicas: ${ASIA:-0}
    environment:
      <<: *worker-environment
      ISLES_WORKER__RELAY: tcp://relay-asia:7700
      ISLES_WORKER__BROKER: tcp://broker:7700 # while the relay is silent
      ISLES_WORKER__CHECKPOINT_DIR: /data
      ISLES_WORKER__KEY: /keys/worker-asia.key
      ISLES_WORKER__REGION: asia
    volumes: ["checkpoints:/data", "keys-worker-asia:/keys:ro", "cache:/cache", *script,
              *progress, *results, *input, *data, *masks, *mask, *data-in-place]

  worker-au:
    <<: *worker
    depends_on: [relay-au] # which waits for all the others
    deploy:
      replicas: ${AU:-0}
    environment:
      <<: *worker-environment
      ISLES_WORKER__RELAY: tcp://relay-au:7700
      ISLES_WORKER__BROKER: tcp://broker:7700 # while the relay is silent
      ISLES_WORKER__CHECKPOINT_DIR: /data
      ISLES_WORKER__KEY: /keys/worker-au.key
      ISLES_WORKER__REGION: au
    volumes: ["checkpoints:/data", "keys-worker-au:/keys:ro", "cache:/cache", *script,
              *progress, *results, *input, *data, *masks, *mask, *data-in-place]

  evaluator:
    <<: *compute
    command: [evaluate]
    environment:
      <<: *task-environment
      ISLES_EVALUATOR__BROKER: tcp://broker:7700
      ISLES_EVALUATOR__KEY: /keys/evaluator.key
      ISLES_EVALUATOR__DEVICE: ${EVAL_DEVICE:-}
      ISLES_EVALUATOR__SAVE_EVERY: ${SAVE_EVERY:-}
      ISLES_EVALUATOR__SAVE_DIR: /data/models
      ISLES_OPERATOR__KEY: /keys/evaluator.key # for `docker compose run evaluator export`
    volumes: ["results:/data", "keys-evaluator:/keys:ro", "cache:/cache", *progress, *input, *data, *masks, *mask]
    mem_limit: ${WORKER_MEMORY:-0}
    restart: unless-stopped

  follower:
    <<: *process
    command: [follow, --stay, --output, /results, --broker, "tcp://broker:7700"]
    environment:
      <<: [*task-environment, *result-environment]
    volumes: ["results:/data:ro", "keys-follower:/keys:ro", "cache:/cache",
              *progress, *results, *input, *data, *masks, *mask]
    mem_limit: ${WORKER_MEMORY:-0} # the export loads the model
    restart: unless-stopped # it stays after the end, since a larger budget or a rollback reopens the run

  # Plain text for `up --attach progress`. The others cannot have `attach: false`, which would hide them from `logs` too.
  progress:
    <<: *process
    image: isles-broker
    attach: false
    command: [progress]
    labels: {}
    networks: []
    network_mode: none
    logging: {driver: none} # its text must stay out of the JSON of `docker compose logs`
    volumes: ["progress:/progress"]
    depends_on: []
    healthcheck: {disable: true}
    mem_limit: 256m
    restart: unless-stopped

  wait:
    <<: *process
    image: isles-broker
    profiles: [wait] # only for `docker compose run --rm wait`
    command: [wait, --output, /results, --broker, "tcp://broker:7700"]
    environment: *result-environment
    volumes: ["results:/data:ro", "keys-follower:/keys:ro", *script, *results]
    depends_on: [] # so that it replaces no running container
    healthcheck: {disable: true}
    mem_limit: 512m
    restart: "no"

  plan-keys: # for `plan`, with its own volumes, so that a running run notices nothing
    <<: *keys
    profiles: [plan]
    command: [plan-keys]
    environment:
      <<: *keys-environment
      REGIONS: us=${US:-1} eu=${EU:-1} asia=${ASIA:-} au=${AU:-}
    volumes: ["keys-plan:/keys", "masks-plan:/masks", *project, *input, *data]

  plan:
    <<: *compute
    profiles: [plan] # only for `docker compose run --rm plan [--sites N] [--details]`
    entrypoint: [python, -P, -m, isles.ops.compose.container, isles, trial]
    command: []
    environment: *worker-environment
    volumes: ["keys-plan:/keys:ro", "masks-plan:/masks", "cache:/cache", *input, *data, *mask, *data-in-place]
    depends_on:
      plan-keys:
        condition: service_completed_successfully
    logging: {driver: none} # its text must stay out of the JSON of `docker compose logs`
    healthcheck: {disable: true}
    mem_limit: 0 # no limit: it holds all workers
    restart: "no"

  tail: # has its own container, so that it outlives every other
    <<: *process
    image: isles-broker
    profiles: [tail] # only for `docker compose logs --follow | docker compose run --rm -T tail`
    entrypoint: [isles, tail]
    command: []
    networks: []
    network_mode: none
    logging: {driver: none} # its output must not become its input
    depends_on: []
    healthcheck: {disable: true}
    mem_limit: 512m
    restart: "no"

  rollback:
    <<: *process
    profiles: [rollback] # only for `docker compose run --rm rollback [--to ROUND|best]`
    entrypoint: [isles, rollback, /store, --output, /results, --output, /data,
                 --shown-as, "docker compose -p ${COMPOSE_PROJECT_NAME:-isles} run --rm rollback"]
    command: []
    volumes: ["store:/store", "results:/data", *results]
    depends_on: []
    healthcheck: {disable: true}
    mem_limit: ${OUTER_MEMORY:-0} # it recomputes the versions of an outer that was killed
    restart: "no"

  dashboard:
    <<: *process
    image: isles-broker
    command: [dashboard, --host, 0.0.0.0, --port, "7780", --broker, "tcp://broker:7700"]
    environment:
      ISLES_OPERATOR__KEY: /keys/dashboard.key
      ISLES_DASHBOARD__TOKEN: ${DASHBOARD_TOKEN:-} # if empty, one is made and logged
      DASHBOARD_ADDRESS: ${DASHBOARD_ADDRESS:-127.0.0.1:7780}
    ports: ["${DASHBOARD_ADDRESS:-127.0.0.1:7780}:7780"]
    volumes: ["keys-dashboard:/keys:ro", *progress]
    mem_limit: 512m
    restart: unless-stopped
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:7780/healthz')"]
      interval: 30s

  # These three run only on a region's own machine, where docker-compose.region.yml extends them.
  region-keys:
    <<: *keys
    deploy: &elsewhere {replicas: 0}
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER, SETGID, SETUID] # it tries the inputs as the workers' user
    environment:
      <<: *keys-environment
      ISLES_WORKER__AWAIT_RUN: "true" # as for the workers, so that FLAGS may override it
    volumes: [*project, *progress, *results, *input, *data, *masks]

  relay:
    <<: *relay
    deploy: *elsewhere
    depends_on: []
    volumes: [*progress]

  worker:
    <<: *worker
    deploy: *elsewhere
    depends_on: []
    environment:
      <<: *worker-environment
      ISLES_WORKER__INVITE: /keys/worker.key
    volumes: ["checkpoints:/data", "cache:/cache", *script,
              *progress, *results, *input, *data, *masks, *mask, *data-in-place]

networks:
  isles:

volumes:
  store:
  checkpoints:
  cache:
  results:
  relay-us:
  relay-eu:
  relay-asia:
  relay-au:
  keys-broker:
  keys-outer:
  keys-relay-us:
  keys-relay-eu:
  keys-relay-asia:
  keys-relay-au:
  keys-worker-us:
  keys-worker-eu:
  keys-worker-asia:
  keys-worker-au:
  keys-evaluator:
  keys-follower:
  keys-dashboard:
  keys-prepare:
  keys-plan:
  masks:
  masks-plan:
  progress:
