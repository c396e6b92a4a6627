# A whole deployment on one host. Start it with `docker compose up`. Each secret is a file in ./secrets.
# `zzol-relay init --compose` writes this file with new secrets.
x-relay: &relay
  build: {context: ../.., dockerfile: docs/deploy/Dockerfile}
  environment: &environment
    ZZOL_DATABASE_URL_FILE: /run/secrets/database_url
    # A proxy on the host connects through the gateway of Docker's network. These are Docker's default address pools.
    FORWARDED_ALLOW_IPS: &proxies 127.0.0.1,172.16.0.0/12,192.168.0.0/16
  # redis.env sets ZZOL_REDIS_URL. To use another Redis, override that variable under "environment".
  env_file: [./secrets/redis.env]
  secrets: [database_url]
  restart: unless-stopped
  stop_grace_period: 15s

# Your own Python backend. docs/deploy/README.md shows how to build its image.
x-game: &game
  image: game
  profiles: [app]
  env_file: [./secrets/redis.env, ./secrets/app.env]
  restart: unless-stopped
  depends_on:
    migrate: {condition: service_completed_successfully}
    redis: {condition: service_healthy}

services:
  mariadb:
    image: mariadb:11.4
    command: [--innodb-flush-log-at-trx-commit=1, --binlog-format=ROW]
    environment:
      MARIADB_DATABASE: game
      MARIADB_USER: app
      MARIADB_PASSWORD_FILE: /run/secrets/database_password
      MARIADB_RANDOM_ROOT_PASSWORD: "1"
    secrets: [database_password]
    volumes: [mariadb:/var/lib/mysql]
    # For a backend that runs on the host.
    ports: ["127.0.0.1:3307:3306"]
    healthcheck:
      test: [CMD, healthcheck.sh, --connect, --innodb_initialized]
      interval: 5s
      retries: 20

  redis:
    image: redis:7.4
    # redis_config contains "requirepass PASSWORD". A command-line option would expose the password in the process list.
    command: [redis-server, /run/secrets/redis_config, --appendonly, "yes", --appendfsync, everysec,
              --maxmemory, 1gb, --maxmemory-policy, noeviction]
    secrets: [redis_config, redis_password]
    volumes: [redis:/data]
    # For a backend that runs on the host.
    ports: ["127.0.0.1:6380:6379"]
    healthcheck:
      test: [CMD-SHELL, "REDISCLI_AUTH=$$(cat /run/secrets/redis_password) redis-cli ping | grep -q PONG"]
      interval: 5s
      retries: 20

  server:
    <<: *relay
    command: [--log-json, serve, --config, /etc/zzol-relay/relay.toml, --migrate]
    environment:
      <<: *environment
      ZZOL_TOKEN_KEY_FILE: /run/secrets/token_key
      ZZOL_API_KEY_FILE: /run/secrets/api_key
      ZZOL_DASHBOARD_PASSWORD_FILE: /run/secrets/dashboard_password
    secrets: [database_url, token_key, api_key, dashboard_password]
    volumes: ["./relay.toml:/etc/zzol-relay/relay.toml:ro"]
    # Reachable only from this host. Put a reverse proxy in front to terminate TLS.
    ports: ["127.0.0.1:8000:8000"]
    stop_grace_period: 30s
    depends_on:
      mariadb: {condition: service_healthy}
      redis: {condition: service_healthy}

  # If your Python backend embeds the relay, run these services instead of "server": docker compose up worker dashboard
  migrate:
    <<: *relay
    profiles: [embedded, app]
    command: [migrate]
    restart: "no"
    depends_on:
      mariadb: {condition: service_healthy}

  worker:
    <<: *relay
    profiles: [embedded]
    command: [--log-json, worker, --probe-port, "9100", --probe-host, 0.0.0.0]
    deploy: {replicas: 2}
    depends_on:
      migrate: {condition: service_completed_successfully}
      redis: {condition: service_healthy}

  dashboard:
    <<: *relay
    profiles: [embedded]
    command: [dashboard, --host, 0.0.0.0]
    environment:
      <<: *environment
      ZZOL_DASHBOARD_PASSWORD_FILE: /run/secrets/dashboard_password
    secrets: [database_url, dashboard_password]
    # Reachable only from this host. Put a reverse proxy in front to terminate TLS.
    ports: ["127.0.0.1:8550:8550"]
    depends_on:
      migrate: {condition: service_completed_successfully}

  # To also run your backend and its consumers in Compose: docker compose up app1 app2 consumers dashboard
  # app1 and app2 are separate services so that they have fixed ports and can be restarted one at a time.
  app1: &app
    <<: *game
    entrypoint: [uvicorn]
    command: ["game.app:app", --host, 0.0.0.0, --port, "8000", --ws-max-size, "131072",
              --ws-per-message-deflate, "false", --timeout-graceful-shutdown, "10"]
    environment:
      FORWARDED_ALLOW_IPS: *proxies
    # Reachable only from this host. Put a reverse proxy in front to terminate TLS.
    ports: ["127.0.0.1:8001:8000"]
    # A TCP check is enough, because uvicorn listens only after your application has started.
    healthcheck:
      test: [CMD, python3, -c, "import socket; socket.create_connection(('127.0.0.1', 8000), 3)"]
      interval: 5s
      retries: 20
    # Each client uses a file descriptor.
    ulimits: {nofile: 65536}
    stop_grace_period: 35s

  app2:
    <<: *app
    ports: ["127.0.0.1:8002:8000"]

  # These processes are also workers, so they replace the "worker" service.
  consumers:
    <<: *game
    entrypoint: [zzol-relay]
    command: [--log-json, worker, "game.consumers:relay", --probe-port, "9100", --probe-host, 0.0.0.0]
    deploy: {replicas: 2}
    stop_grace_period: 15s

volumes:
  mariadb: {}
  redis: {}

secrets:
  database_url: {file: ./secrets/database_url}
  database_password: {file: ./secrets/database_password}
  redis_password: {file: ./secrets/redis_password}
  redis_config: {file: ./secrets/redis_config}
  token_key: {file: ./secrets/token_key}
  api_key: {file: ./secrets/api_key}
  dashboard_password: {file: ./secrets/dashboard_password}
