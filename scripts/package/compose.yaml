# A cluster of three nodes on one machine, for trying it out. From the root of the repository:
#
#   docker-compose -f scripts/package/compose.yaml up --detach
#   docker-compose -f scripts/package/compose.yaml exec dq1 dq-server status --server dq1:9000 --wait 60
#
# Programs on the host connect to the proxy at 127.0.0.1:9010, as those of docs/CLIENTS.md do. Containers that mount the volume
# `secret` can connect to dq1:9000, dq2:9000 and dq3:9000. Other machines need addresses that they can reach.
x-node: &node
  image: dq
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    secret: { condition: service_completed_successfully }

x-options: &options
  DQ_PEERS: dq1:9000,dq2:9000,dq3:9000
  DQ_SECRET_FILE: /secret/secret
  DQ_METRICS: 0.0.0.0:9100
  DQ_LOG_FORMAT: json

services:
  # Creates the cluster's secret at the first start.
  secret:
    image: dq
    # The other services use the image that this one builds.
    build:
      context: ../..
      dockerfile: scripts/package/Containerfile
    command: [secret, /data/secret]
    healthcheck: { disable: true }
    volumes: ["secret:/data"]
  dq1:
    <<: *node
    hostname: dq1
    environment: { <<: *options, DQ_ADDRESS: "dq1:9000" }
    volumes: ["dq1:/data", "secret:/secret:ro"]
  dq2:
    <<: *node
    hostname: dq2
    environment: { <<: *options, DQ_ADDRESS: "dq2:9000" }
    volumes: ["dq2:/data", "secret:/secret:ro"]
  dq3:
    <<: *node
    hostname: dq3
    environment: { <<: *options, DQ_ADDRESS: "dq3:9000" }
    volumes: ["dq3:/data", "secret:/secret:ro"]
  proxy:
    <<: *node
    # A published port does not arrive at the container's loopback address, so the proxy needs --insecure. Every container that you
    # add to this network can use it.
    command: [proxy, --insecure, --listen, "0.0.0.0:9010", --advertise, "127.0.0.1:9010", --server, "dq1:9000,dq2:9000,dq3:9000"]
    environment: { DQ_SECRET_FILE: /secret/secret }
    volumes: ["secret:/secret:ro"]
    # Only on loopback, because whoever can connect can read and erase every database.
    ports: ["127.0.0.1:9010:9010"]

volumes:
  secret:
  dq1:
  dq2:
  dq3:
