# A local stack without TLS or authentication: docker compose -f deploy/compose/compose.yaml up --build
name: claimlock

services:
  claimlock:
    image: claimlock:slim
    pull_policy: build
    build:
      context: ../..
      target: slim
    environment:
      CLAIMLOCK_STRICT: "true"
      # Anyone who can connect is an administrator, so the ports below are published only on loopback.
      CLAIMLOCK_INSECURE: "true"
      CLAIMLOCK_NO_CREDENTIALS: "true"
      CLAIMLOCK_REDIS_URL: redis://valkey:6379
      CLAIMLOCK_LEDGER_URL: postgres://claimlock@postgres:5432/claimlock?sslmode=disable
      CLAIMLOCK_LEDGER_PASSWORD: &password ${POSTGRES_PASSWORD:-claimlock}
      OTEL_EXPORTER_OTLP_ENDPOINT: http://jaeger:4318
    ports:
      - 127.0.0.1:7420:7420
      - 127.0.0.1:7421:7421
    read_only: true
    # Longer than --drain-grace.
    stop_grace_period: 15s
    depends_on:
      valkey: {condition: service_healthy}
      postgres: {condition: service_healthy}
      jaeger: {condition: service_started}

  valkey:
    image: docker.io/valkey/valkey:9
    command: [valkey-server, --appendonly, "yes", --maxmemory-policy, noeviction]
    volumes:
      - valkey:/data
    healthcheck:
      test: [CMD, valkey-cli, -e, ping]
      interval: 2s
      retries: 30

  postgres:
    image: docker.io/library/postgres:17
    environment:
      POSTGRES_USER: claimlock
      POSTGRES_PASSWORD: *password
    volumes:
      - postgres:/var/lib/postgresql/data
    healthcheck:
      # Over TCP, because the temporary server that initializes the database listens only on a Unix socket.
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, claimlock]
      interval: 2s
      retries: 30

  # Keeps traces in memory and shows them at http://localhost:16686.
  jaeger:
    image: cr.jaegertracing.io/jaegertracing/jaeger:2.15.0
    ports:
      - 127.0.0.1:16686:16686
      - 127.0.0.1:4318:4318

volumes:
  valkey:
  postgres:
