# A cluster of three nodes on one machine, for trying it out. From the root of the repository:
#
#   docker-compose -f scripts/package/compose.yaml up --detach
#   docker-compose -f scripts/package/compose.yaml exec dq1 dq-server status --server dq1:9000 --wait 60
#
# Programs on the host connect to the proxy at 127.0.0.1:9010, as those of docs/CLIENTS.md do. Containers in the same network
# connect to dq1:9000, dq2:9000 and dq3:9000, or run a proxy of their own. Other machines need addresses that they can reach,
# and certificates.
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
  proxy:
    <<: *node
    pull_policy: never
    depends_on: [dq1]
    # A published port does not arrive at the container's loopback address. With a certificate, the proxy accepts no other,
    # so run it in your program's own network then.
    command: [proxy, --listen, "0.0.0.0:9010", --advertise, "127.0.0.1:9010", --server, "dq1:9000,dq2:9000,dq3:9000"]
    # Only on loopback, because whoever can connect can read and erase every database.
    ports: ["127.0.0.1:9010:9010"]

volumes:
  dq1:
  dq2:
  dq3:
