# A control plane on PostgreSQL, with workers, all on one machine.
#   ./secrets.sh && docker compose up --build --detach
# Then, on this machine:
#   export LAKESHORE_URL=http://127.0.0.1:8080 LAKESHORE_CLIENT_TOKEN=$(cat secrets/producer_token)
# For workers with GPUs, see gpus.yaml.
# To delete old finished jobs, run this nightly from cron, once for each namespace (--namespace team):
#   docker compose run --rm setup lakeshore prune --older-than 30d --store-file /run/secrets/store
# To create a member's personal token:
#   docker compose run --rm setup lakeshore token create --user alice --store-file /run/secrets/store
# Port 8080 is published on loopback only. Other machines connect through a TLS proxy (../nginx/lakeshore.conf). Set
# LAKESHORE_HOST to the name that they use.
name: lakeshore

x-lakeshore: &lakeshore
  image: lakeshore
  build:
    context: ../..
    dockerfile: deploy/compose/Dockerfile
    args:
      PYTHON: ${LAKESHORE_PYTHON:-3.12}
      PACKAGES: ${LAKESHORE_PACKAGES:-}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

services:
  postgres:
    image: postgres:17
    environment:
      POSTGRES_USER: lakeshore
      POSTGRES_DB: lakeshore
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres_password
      POSTGRES_INITDB_ARGS: --data-checksums --encoding=UTF8
    secrets: [postgres_password]
    volumes: ["postgres:/var/lib/postgresql/data"]
    networks: [store]
    shm_size: 256m
    healthcheck:
      test: [CMD, pg_isready, --username=lakeshore, --dbname=lakeshore]
      interval: 5s
      timeout: 3s
      retries: 12
    stop_grace_period: 60s
    restart: unless-stopped
    deploy:
      resources:
        limits: {cpus: "2", memory: 2g}

  # Creates the tables and registers the tokens of the other services. It is safe to run again.
  setup:
    <<: *lakeshore
    command:
      - sh
      - -ec
      - |
        lakeshore db migrate --store-file /run/secrets/store
        lakeshore token create --store-file /run/secrets/store --role worker --token-file /run/secrets/worker_token
        lakeshore token create --store-file /run/secrets/store --role producer --token-file /run/secrets/producer_token
    secrets: [store, worker_token, producer_token]
    networks: [store]
    depends_on:
      postgres: {condition: service_healthy}
    restart: on-failure

  server:
    <<: *lakeshore
    command:
      - lakeshore
      - serve
      - --host=0.0.0.0
      - --port=8080
      - --insecure
      - --allow-host=server
      - --allow-host=${LAKESHORE_HOST:-cp.example.com}
      - --store-file=/run/secrets/store
      - --admin-token-file=/run/secrets/admin_token
      - --storage=/var/lib/lakeshore/storage
      - --log=json
    secrets: [store, admin_token]
    volumes: ["storage:/var/lib/lakeshore"]
    networks: [store, front]
    ports: ["127.0.0.1:${LAKESHORE_PORT:-8080}:8080"]
    healthcheck:
      test:
        - CMD
        - python
        - -c
        - "import urllib.request; urllib.request.urlopen('http://127.0.0.1:8080/readyz', timeout=3)"
      interval: 10s
      timeout: 5s
      retries: 3
      start_period: 30s
    depends_on:
      setup: {condition: service_completed_successfully}
    stop_grace_period: 30s # the server shuts down within 20 s
    restart: unless-stopped
    deploy:
      resources:
        limits: {cpus: "2", memory: 1g}

  # Workers are not on the database's network, so job code cannot reach the database. It can reach the internet and,
  # on a cloud instance, the metadata address with the instance's credentials. To block that address (see Docker,
  # "Packet filtering and firewalls"): iptables -I DOCKER-USER -d 169.254.169.254 -p tcp --dport 80 -j DROP
  worker:
    <<: *lakeshore
    command:
      - lakeshore
      - worker
      - start
      - --queue=${LAKESHORE_QUEUE:-default}
      - --url=http://server:8080
      - --token-file=/run/secrets/worker_token
      - --insecure
      - --root=/var/lib/lakeshore
      - --grace=60
      - --allow-pickled # required for notebook cells; anyone who can submit can run code here regardless
    secrets: [worker_token]
    # The first volume is also the home directory, with the caches of libraries. /tmp is on disk, because a tmpfs counts
    # as memory and is mounted with noexec, which breaks torch.compile.
    volumes: [/var/lib/lakeshore, /tmp]
    tmpfs: []
    shm_size: ${LAKESHORE_WORKER_MEMORY:-8g} # data loaders need far more than the default of 64 MB
    networks: [front]
    depends_on:
      server: {condition: service_healthy}
    stop_grace_period: 75s # longer than --grace
    restart: unless-stopped
    deploy:
      replicas: ${LAKESHORE_WORKERS:-2}
      resources:
        limits:
          memory: ${LAKESHORE_WORKER_MEMORY:-8g}

networks:
  store:
    internal: true
  front: {}

volumes:
  postgres:
  storage:

secrets:
  postgres_password: {file: secrets/postgres_password}
  store: {file: secrets/store}
  admin_token: {file: secrets/admin_token}
  worker_token: {file: secrets/worker_token}
  producer_token: {file: secrets/producer_token}
