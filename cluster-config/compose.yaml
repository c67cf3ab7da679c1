# Three nodes on one machine, each in a container of its own. docs/operations/compose.md shows how to start them.
name: tidings

x-settings: &settings
  TIDINGS_NODE__DATA_DIR: /data
  TIDINGS_NODE__DRAIN_TIMEOUT: ${TIDINGS_NODE__DRAIN_TIMEOUT:-10s}
  TIDINGS_CLUSTER__NODES: n1=n1:7271,n2=n2:7271,n3=n3:7271
  TIDINGS_CLUSTER__CERTS: /certs/{node}
  TIDINGS_INSTANCES__LISTEN: 0.0.0.0:7272
  TIDINGS_HTTP__ADDRESS: 0.0.0.0
  TIDINGS_HTTP__TOKEN: ${TIDINGS_HTTP__TOKEN:?set it to a secret of at least 16 characters}

x-node: &node
  image: tidings
  pull_policy: never
  # Your own program: copy it into the image, and name it here.
  command: [tidings, serve]
  depends_on:
    certs: {condition: service_completed_successfully}
  restart: unless-stopped
  # 20 s more than node.drain_timeout, after which the node ends within 2 s.
  stop_grace_period: ${TIDINGS_NODE__DRAIN_TIMEOUT:-10s}20s
  healthcheck:
    test: [CMD, tidings, status, --until-healthy, --server, "http://127.0.0.1:7270", --timeout, 3s, --output, none]
    interval: 10s
    timeout: 5s
    # A node reads its whole log before it is ready.
    start_period: 30m
    start_interval: 1s

services:
  # Makes the certificates by which the nodes know each other, and ends. Existing certificates stay.
  # Only this container sees ca.key and the keys of all nodes.
  certs:
    image: tidings
    build:
      context: ../target/release
      dockerfile: ../../packaging/Dockerfile
    # A new volume belongs to root.
    user: root
    command: [sh, -c, "tidings node certs create && chown -R 1000:1000 /certs"]
    environment: *settings
    volumes: [certs:/certs, n1-certs:/certs/n1, n2-certs:/certs/n2, n3-certs:/certs/n3]

  n1:
    <<: *node
    environment: {<<: *settings, TIDINGS_NODE__ID: 1}
    volumes: [n1-certs:/certs/n1:ro, n1:/data]
    ports: ["127.0.0.1:7270:7270"]

  n2:
    <<: *node
    environment: {<<: *settings, TIDINGS_NODE__ID: 2}
    volumes: [n2-certs:/certs/n2:ro, n2:/data]
    ports: ["127.0.0.1:7280:7270"]

  n3:
    <<: *node
    environment: {<<: *settings, TIDINGS_NODE__ID: 3}
    volumes: [n3-certs:/certs/n3:ro, n3:/data]
    ports: ["127.0.0.1:7290:7270"]

volumes:
  certs:
  n1:
  n1-certs:
  n2:
  n2-certs:
  n3:
  n3-certs:
