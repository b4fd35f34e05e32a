# Three nodes, Prometheus and Grafana. From the root of the repository:
#
#   export RESPKV_CLUSTER_SECRET=$(openssl rand -hex 32)
#   export RESPKV_REQUIREPASS=$(openssl rand -hex 16)
#   chmod a+r conf/prometheus.yml conf/alerts.yml    # Prometheus runs as another user
#   docker compose -f conf/compose.yaml up --build --wait
#   docker compose -f conf/compose.yaml exec n1 /opt/respkv/bin/respkv shell    # or redis-cli -a "$RESPKV_REQUIREPASS"
#
# Keep both values for later Compose commands. To admit clients without a password, set RESPKV_REQUIREPASS to the empty
# string, and RESPKV_PROTECTED_MODE to `no`. The ports are published to this machine only. The cluster view announces the
# names n1, n2 and n3, which resolve only inside the `respkv` network; from outside, use the standalone view.
name: respkv

x-node: &node
  build:  # without `image`, each node gets its own tag; concurrent builds of one tag can fail
    context: ..
    dockerfile: conf/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s  # a stopping node waits up to 20 s for commands in flight
  healthcheck:  # requests /readyz; `docker compose up --wait` returns once the cluster serves
    test: [CMD, /opt/respkv/bin/python, -m, respkv.health]
    interval: 5s
    timeout: 5s
    start_period: 24h  # ends with the first success; loading much data and catching up can take hours
  networks: [respkv]
  ulimits:
    nofile: 65536

x-environment: &environment
  RESPKV_CLUSTER_ID: compose
  RESPKV_CLUSTER_SECRET: ${RESPKV_CLUSTER_SECRET:?set it as shown at the top of conf/compose.yaml}
  RESPKV_REQUIREPASS: ${RESPKV_REQUIREPASS?set it as shown at the top of conf/compose.yaml}
  RESPKV_PROTECTED_MODE: ${RESPKV_PROTECTED_MODE:-}
  RESPKVCLI_AUTH: ${RESPKV_REQUIREPASS:-}  # for `docker compose exec ... respkv shell`
  RESPKV_CLUSTER_SHARDS: "3"  # spreads the load, but commands that span shards are slower
  RESPKV_CLUSTER_NODES: n1=n1:6379,n2=n2:6379,n3=n3:6379
  RESPKV_METRICS_PORT: "9121"

services:
  n1:
    <<: *node
    environment: {<<: *environment, RESPKV_NODE: n1}
    ports: ["127.0.0.1:6379:6379"]
    volumes: [n1:/data]
  n2:
    <<: *node
    environment: {<<: *environment, RESPKV_NODE: n2}
    ports: ["127.0.0.1:6380:6379"]
    volumes: [n2:/data]
  n3:
    <<: *node
    environment: {<<: *environment, RESPKV_NODE: n3}
    ports: ["127.0.0.1:6381:6379"]
    volumes: [n3:/data]

  prometheus:
    image: prom/prometheus:v3.5.0
    networks: [respkv]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro

  grafana:
    image: grafana/grafana:12.1.0
    networks: [respkv]
    ports: ["127.0.0.1:3000:3000"]

volumes:
  n1:
  n2:
  n3:

networks:
  respkv:
