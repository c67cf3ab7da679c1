# A service that runs as instances, beside the nodes of compose.yaml. It is a project of its own, so it starts,
# scales and stops without the nodes. docs/operations/compose.md makes its credential.
name: welcome

services:
  welcome:
    image: welcome
    pull_policy: never
    build:
      context: ../target/release
      dockerfile_inline: |
        FROM debian:stable-slim
        RUN apt-get update && apt-get install -y --no-install-recommends curl && rm -r /var/lib/apt/lists
        COPY welcome /usr/local/bin/
        USER 1000:1000
        CMD ["welcome"]
    environment:
      TIDINGS_CONNECT: n1:7272,n2:7272,n3:7272
      TIDINGS_CREDENTIAL: ${WELCOME_CREDENTIAL:?set it to the output of tidings credential create}
      TIDINGS_HTTP__PORT: 8080
      TIDINGS_NODE__DRAIN_TIMEOUT: ${WELCOME_DRAIN_TIMEOUT:-10s}
    deploy: {replicas: 2}
    read_only: true
    cap_drop: [ALL]
    # An instance exits when it has reached no leader for a minute.
    restart: unless-stopped
    # 20 s more than node.drain_timeout, after which the instance ends within 2 s.
    stop_grace_period: ${WELCOME_DRAIN_TIMEOUT:-10s}20s
    healthcheck:
      test: [CMD, curl, --fail, --silent, "http://127.0.0.1:8080/readyz"]
      interval: 10s
      timeout: 5s
      start_period: 1m
      start_interval: 1s

networks:
  default: {name: tidings_default, external: true}
