# Three nodes, what they share, and a load balancer, on one machine:
#
#   cp deploy/compose.env.example deploy/compose.env     and choose the secrets in it
#   alias muster-compose='docker compose --env-file deploy/compose.env -f deploy/compose.yaml'
#   muster-compose run --build --rm certificates         once
#   muster-compose up --build
#
# Clients connect to http://127.0.0.1:4000.

name: muster

x-node: &node
  image: muster:0.3.0
  build:
    context: ..
    dockerfile: deploy/Dockerfile
  command: ["serve"]
  restart: unless-stopped
  read_only: true
  cap_drop: ["ALL"]
  security_opt: ["no-new-privileges:true"]
  # More than drain.unready_ms and drain.timeout_ms together, plus 11 seconds to leave the cluster.
  stop_grace_period: 45s
  depends_on:
    postgres:
      condition: service_healthy
    valkey:
      condition: service_healthy
  volumes:
    - certificates:/etc/muster-cluster:ro
  tmpfs:
    # Nothing is kept here: what lasts is in PostgreSQL.
    - /var/lib/muster:uid=65532,gid=65532,mode=0700,size=64m

x-node-environment: &node-environment
  MUSTER_ADMIN_TOKEN: ${MUSTER_ADMIN_TOKEN:?see deploy/compose.env.example}
  MUSTER_HTTP_LISTEN: 0.0.0.0:4000
  # The network between load balancer and nodes is this file's own.
  MUSTER_HTTP_ALLOW_PLAINTEXT: "true"
  MUSTER_HTTP_METRICS_LISTEN: 0.0.0.0:9090
  MUSTER_HTTP_TRUSTED_PROXIES: '["172.30.0.0/24"]'
  # The load balancer asks each second, and believes the second no.
  MUSTER_DRAIN_UNREADY_MS: "4000"
  MUSTER_DRAIN_TIMEOUT_MS: "20000"
  MUSTER_STORE_URL: postgres://muster:${POSTGRES_PASSWORD:?see deploy/compose.env.example}@postgres:5432/muster
  MUSTER_CLUSTER_NAME: muster
  MUSTER_CLUSTER_LISTEN: 0.0.0.0:4100
  MUSTER_CLUSTER_PEERS: '["muster-1:4100", "muster-2:4100", "muster-3:4100"]'
  MUSTER_CLUSTER_CA: /etc/muster-cluster/ca.pem
  MUSTER_CLUSTER_REDIS_URL: redis://:${REDIS_PASSWORD:?see deploy/compose.env.example}@valkey:6379
  MUSTER_CLUSTER_SECRET: ${MUSTER_CLUSTER_SECRET:?see deploy/compose.env.example}

services:
  # Once: an authority and a certificate for each node. Where there are some it fails, and they stay. The authority's key
  # stays beside them, which is for one machine; elsewhere a node gets the three files it is told, and no more.
  certificates:
    profiles: ["setup"]
    image: muster:0.3.0
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command: ["cluster", "cert", "/etc/muster-cluster", "--node", "muster-1", "--node", "muster-2", "--node", "muster-3"]
    network_mode: none
    read_only: true
    cap_drop: ["ALL"]
    security_opt: ["no-new-privileges:true"]
    healthcheck:
      disable: true
    volumes:
      - certificates:/etc/muster-cluster

  muster-1:
    <<: *node
    hostname: muster-1
    environment:
      <<: *node-environment
      MUSTER_CLUSTER_NODE: muster-1
      MUSTER_CLUSTER_ADVERTISE: muster-1:4100
      MUSTER_CLUSTER_CERTIFICATE: /etc/muster-cluster/muster-1.pem
      MUSTER_CLUSTER_KEY: /etc/muster-cluster/muster-1-key.pem

  muster-2:
    <<: *node
    hostname: muster-2
    environment:
      <<: *node-environment
      MUSTER_CLUSTER_NODE: muster-2
      MUSTER_CLUSTER_ADVERTISE: muster-2:4100
      MUSTER_CLUSTER_CERTIFICATE: /etc/muster-cluster/muster-2.pem
      MUSTER_CLUSTER_KEY: /etc/muster-cluster/muster-2-key.pem

  muster-3:
    <<: *node
    hostname: muster-3
    environment:
      <<: *node-environment
      MUSTER_CLUSTER_NODE: muster-3
      MUSTER_CLUSTER_ADVERTISE: muster-3:4100
      MUSTER_CLUSTER_CERTIFICATE: /etc/muster-cluster/muster-3.pem
      MUSTER_CLUSTER_KEY: /etc/muster-cluster/muster-3-key.pem

  postgres:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: muster
      POSTGRES_DB: muster
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?see deploy/compose.env.example}
    healthcheck:
      test: ["CMD", "pg_isready", "--username=muster", "--dbname=muster", "--host=127.0.0.1"]
      interval: 2s
      timeout: 3s
      retries: 30
    volumes:
      - postgres:/var/lib/postgresql/data

  valkey:
    image: valkey/valkey:8
    restart: unless-stopped
    # What passes through is nobody's to keep: nothing goes to disk.
    command: ["sh", "-c", "exec valkey-server --save '' --appendonly no --requirepass \"$$PASSWORD\""]
    environment:
      PASSWORD: ${REDIS_PASSWORD:?see deploy/compose.env.example}
    healthcheck:
      test: ["CMD-SHELL", "REDISCLI_AUTH=\"$$PASSWORD\" valkey-cli ping | grep -q PONG"]
      interval: 2s
      timeout: 3s
      retries: 30

  balancer:
    image: haproxy:2.8
    restart: unless-stopped
    read_only: true
    ports:
      # This machine's own; for others, end TLS there first (see haproxy.cfg).
      - 127.0.0.1:4000:4000
      - 127.0.0.1:8404:8404
    environment:
      # Docker's own, for nodes that come back under other addresses.
      MUSTER_RESOLVER: 127.0.0.11:53
    volumes:
      - ./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro
    depends_on:
      - muster-1
      - muster-2
      - muster-3

networks:
  default:
    ipam:
      config:
        - subnet: 172.30.0.0/24

volumes:
  certificates:
  postgres:
