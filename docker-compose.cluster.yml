# Keep the run in PostgreSQL and S3, with an active and a standby broker and two outers.
#
#   docker compose -f docker-compose.yml -f docker-compose.cluster.yml up --build
#
# The brokers' ports are published on BIND, by default loopback; do not add docker-compose.public.yml. Only the brokers
# and `prepare` share a network with the two engines. Their password is made at the first start, unless you set
# STORE_PASSWORD.
name: isles-cluster # its own volumes: checkpoints belong to one store

x-brokers: &brokers tcp://broker:7700,tcp://broker-2:7700
x-password: &password password:/password:ro

x-store: &store
  AWS_ACCESS_KEY_ID: isles
  AWS_SECRET_ACCESS_KEY_FILE: /password/text
  PGPASSFILE: /password/pgpass
  ISLES_BROKER__INDEX: postgresql://isles@postgres:5432/isles
  ISLES_BROKER__BLOBS: s3://isles/run?endpoint=http://s3:8333
x-engines: &engines
  postgres: {condition: service_healthy}
  s3: {condition: service_healthy}

x-broker: &broker
  environment:
    <<: *store
    ISLES_BROKER__STORE: /cache # disposable
    ISLES_BROKER__HEALTH_PORT: "7703"
    ISLES_WORKER__BROKER: ${BIND:-127.0.0.1}:7700,${BIND:-127.0.0.1}:7710 # the addresses in invites
  networks: [isles, store]
  volumes: [*password]
  depends_on: *engines
  healthcheck: # a standby is healthy too
    test: [CMD, python, -c, "import urllib.request as u; u.urlopen('http://127.0.0.1:7703/healthz')"]

x-engine: &engine
  networks: [store]
  depends_on:
    password: {condition: service_completed_successfully}
  restart: unless-stopped
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

services:
  password: # runs once at each start. A database keeps its first password, which until 0.12.0 had a fixed default.
    image: isles-broker
    pull_policy: never
    user: root
    network_mode: none
    environment: {GIVEN: "${STORE_PASSWORD:-}"}
    volumes: ["password:/password", "postgres:/postgres:ro"]
    entrypoint: [sh, -ec]
    command:
      - |
        cd /password
        umask 077
        if [ ! -e /postgres/PG_VERSION ] && { [ -n "$$GIVEN" ] || [ ! -s made ]; }; then
          printf %s "$${GIVEN:-$$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')}" > made
        fi
        if [ -s made ]; then made=$$(cat made); else made=isles-local; fi
        text=$${GIVEN:-$$made}
        printf '%s\n' "$$text" | sed 's/[\\:]/\\&/g; s/^/*:*:*:*:/' > pgpass.new
        printf %s "$$text" > text.new
        chown 10001 pgpass.new text.new && sync && mv pgpass.new pgpass && mv text.new text && sync
    healthcheck: {disable: true}
    restart: "no"

  postgres:
    <<: *engine
    image: ${POSTGRES_IMAGE:-postgres:17}
    environment: {POSTGRES_USER: isles, POSTGRES_PASSWORD_FILE: /password/text}
    volumes: ["postgres:/var/lib/postgresql/data", *password]
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, isles]
      interval: 5s
      start_period: 120s

  s3:
    <<: *engine
    image: ${S3_IMAGE:-chrislusf/seaweedfs:4.18}
    user: root
    entrypoint: [sh, -ec, 'key=$$(cat /password/text); AWS_SECRET_ACCESS_KEY=$$key exec weed "$$@"', weed]
    command: [server, -s3, -dir=/data, -ip=127.0.0.1, -s3.ip.bind=0.0.0.0, -volume.max=0, -master.volumeSizeLimitMB=256, -master.telemetry=false]
    environment: {AWS_ACCESS_KEY_ID: isles}
    volumes: ["s3:/data", *password]
    healthcheck: # also creates the bucket
      test:
        - CMD-SHELL
        - ask() { echo "$$1" | weed shell -master=127.0.0.1:9333; };
          ask s3.bucket.list | grep -qw isles || { ask "s3.bucket.create -name isles"; exit 1; }
      interval: 10s
      start_period: 120s

  prepare:
    environment: *store
    volumes: [*password]
    networks: [isles, store]
    depends_on: *engines

  broker:
    <<: *broker
    ports: ["${BIND:-127.0.0.1}:7700-7702:7700-7702"]

  broker-2:
    <<: *broker
    extends: {file: docker-compose.yml, service: broker}
    image: isles-broker-2 # two builds cannot write one tag; the layers are shared
    ports: ["${BIND:-127.0.0.1}:7710-7712:7700-7702"]

  outer:
    deploy: {replicas: 2}
    environment: {ISLES_OUTER__BROKER: *brokers}

  relay-us: &relay
    environment: {ISLES_BROKER__UPSTREAM: *brokers}
  relay-eu: *relay
  relay-asia: *relay
  relay-au: *relay

  worker-us: &worker
    environment: {ISLES_WORKER__BROKER: *brokers}
  worker-eu: *worker
  worker-asia: *worker
  worker-au: *worker

  evaluator:
    environment: {ISLES_EVALUATOR__BROKER: *brokers}

  follower:
    command: [follow, --stay, --output, /results, --broker, *brokers]

  wait:
    command: [wait, --output, /results, --broker, *brokers]

  rollback:
    entrypoint: [isles, rollback, "postgresql://isles@postgres:5432/isles", --output, /results, --output, /data]
    environment: *store
    volumes: [*password]
    networks: [isles, store]
    depends_on: *engines

  dashboard:
    command: [dashboard, --host, 0.0.0.0, --port, "7780", --broker, *brokers]

networks:
  store: {internal: true}

volumes:
  password:
  postgres:
  s3:
