# A cluster of three nodes on one machine, for trying it out. From the root of the repository:
#
#   podman compose -f scripts/package/compose.yaml up --build --detach
#   podman compose -f scripts/package/compose.yaml exec dq1 dq-server status --server dq1:9000
#
# Applications in the same network connect to dq1:9000, dq2:9000 and dq3:9000. Other machines need addresses that they can
# reach, and certificates.
x-node: &node
  image: dq
  restart: unless-stopped
  stop_grace_period: 30s

x-options: &options
  DQ_PEERS: dq1:9000,dq2:9000,dq3:9000
  DQ_METRICS: 0.0.0.0:9100
  DQ_LOG_FORMAT: json

services:
  dq1:
    <<: *node
    # The other services use the image that this one builds.
    build:
      context: ../..
      dockerfile: scripts/package/Containerfile
    hostname: dq1
    environment: { <<: *options, DQ_ADDRESS: "dq1:9000" }
    volumes: ["dq1:/data"]
  dq2:
    <<: *node
    pull_policy: never
    depends_on: [dq1]
    hostname: dq2
    environment: { <<: *options, DQ_ADDRESS: "dq2:9000" }
    volumes: ["dq2:/data"]
  dq3:
    <<: *node
    pull_policy: never
    depends_on: [dq1]
    hostname: dq3
    environment: { <<: *options, DQ_ADDRESS: "dq3:9000" }
    volumes: ["dq3:/data"]

volumes:
  dq1:
  dq2:
  dq3:
