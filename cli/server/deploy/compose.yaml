# Three Atoll nodes on one host, for development. Each serves HTTP, Redis and the console.
# Copy this file into a directory made by `atoll cluster init`. See docs/operate/deploy.md.
name: atoll

x-environment: &environment
  ATOLL_JOIN: atoll-1:7400,atoll-2:7400,atoll-3:7400
  ATOLL_BOOTSTRAP_EXPECT: "3"
  ATOLL_HTTP: 0.0.0.0:7480
  ATOLL_REDIS: 0.0.0.0:6379
  # The ports are published on loopback only. Otherwise, set ATOLL_GATEWAY_CERTIFICATE and _KEY.
  ATOLL_GATEWAY_PLAINTEXT: "true"

x-node: &node
  image: ${IMAGE:-atoll:0.2.0}
  # The owner of ./node, which holds private keys. Group 0 may write to the data volume.
  user: ${OWNER:?set OWNER to the output of id -u}:0
  environment: *environment
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  restart: unless-stopped
  stop_grace_period: 60s
  healthcheck:
    test: [CMD, atolld, probe, --ready]
    interval: 5s
    start_period: 2m

# A node advertises its host name, which must be the name of its service.
services:
  atoll-1:
    <<: *node
    hostname: atoll-1
    volumes: ["./node:/etc/atoll/node:ro", "data-1:/var/lib/atoll"]
    ports: ["127.0.0.1:7400:7400/udp", "127.0.0.1:7480:7480", "127.0.0.1:6379:6379"]
  atoll-2:
    <<: *node
    hostname: atoll-2
    volumes: ["./node:/etc/atoll/node:ro", "data-2:/var/lib/atoll"]
  atoll-3:
    <<: *node
    hostname: atoll-3
    volumes: ["./node:/etc/atoll/node:ro", "data-3:/var/lib/atoll"]

volumes:
  data-1:
  data-2:
  data-3:
