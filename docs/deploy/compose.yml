# A whole deployment on one host. Start it with `docker compose up`. Each secret is a file in ./secrets.
# `zzol-relay init --compose` writes this file with new secrets.
x-relay: &relay
  build: {context: ../.., dockerfile: docs/deploy/Dockerfile}
  environment: &environment
    ZZOL_DATABASE_URL_FILE: /run/secrets/database_url
    ZZOL_REDIS_URL: redis://redis:6379/0
  secrets: [database_url]
  restart: unless-stopped
  stop_grace_period: 15s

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
    command: [redis-server, --appendonly, "yes", --appendfsync, everysec, --maxmemory, 1gb, --maxmemory-policy, noeviction]
    volumes: [redis:/data]
    healthcheck:
      test: [CMD, redis-cli, ping]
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
    # Loopback of the host only; a proxy with TLS goes in front.
    ports: ["127.0.0.1:8000:8000"]
    stop_grace_period: 30s
    depends_on:
      mariadb: {condition: service_healthy}
      redis: {condition: service_healthy}

  # If your Python backend embeds the relay, you need these in place of the server: docker compose up worker dashboard
  migrate:
    <<: *relay
    profiles: [embedded]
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
    # Loopback of the host only; a proxy with TLS goes in front.
    ports: ["127.0.0.1:8550:8550"]
    depends_on:
      migrate: {condition: service_completed_successfully}

volumes:
  mariadb: {}
  redis: {}

secrets:
  database_url: {file: ./secrets/database_url}
  database_password: {file: ./secrets/database_password}
  token_key: {file: ./secrets/token_key}
  api_key: {file: ./secrets/api_key}
  dashboard_password: {file: ./secrets/dashboard_password}
