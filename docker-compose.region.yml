# One region on its own machine: a relay and its workers, for a run whose broker is elsewhere. It opens no port.
#
#   echo COMPOSE_FILE=docker-compose.region.yml >> .env           add :docker-compose.gpu.yml for GPUs
#   echo WORKERS=4 >> .env; docker compose up --build --detach
#
# This folder needs one file *.invite from `isles invite --with-relay`. See docs/guides/regions.md.
name: isles-region

x-build: &build
  context: .
  args:
    PYTHON_IMAGE: ${PYTHON_IMAGE:-python:3.15-slim}
    TORCH_SOURCE: ${TORCH_SOURCE:-}

services:
  keys: # runs once at each start: checks FLAGS, and gives the relay and the workers their parts of the invite
    extends: {file: docker-compose.yml, service: region-keys}
    deploy: {replicas: 1}
    command: [region]
    environment:
      REPLICAS: ${WORKERS:-1}
    volumes: ["keys-relay:/keys/relay", "keys-worker:/keys/worker"]

  relay:
    extends: {file: docker-compose.yml, service: relay}
    build: {<<: *build, target: broker}
    deploy: {replicas: 1}
    depends_on:
      keys: {condition: service_completed_successfully}
      progress: {condition: service_started}
    environment:
      ISLES_BROKER__UPSTREAM_KEY: /keys/relay.key # `keys` adds the invite's address and region
    volumes: ["relay:/data", "keys-relay:/keys:ro"]

  worker:
    extends: {file: docker-compose.yml, service: worker}
    build: {<<: *build, target: train}
    deploy:
      replicas: ${WORKERS:-1}
    depends_on: [relay]
    environment:
      ISLES_WORKER__RELAY: tcp://relay:7700 # the invite's broker is the fallback
      ISLES_WORKER__AWAIT_RUN: "true" # home defines the run
    volumes: ["keys-worker:/keys:ro", "/dev/null:/masks/invite:ro"] # which hides the invite, like .env

  progress:
    extends: {file: docker-compose.yml, service: progress}

  tail:
    extends: {file: docker-compose.yml, service: tail}

  # Home's services do not run here, but docker-compose.gpu.yml names them.
  worker-us: &absent {image: isles-train, profiles: [home]}
  worker-eu: *absent
  worker-asia: *absent
  worker-au: *absent
  evaluator: *absent
  plan: *absent

networks:
  isles:

volumes:
  checkpoints:
  cache:
  relay:
  keys-relay:
  keys-worker:
  masks:
  progress:
