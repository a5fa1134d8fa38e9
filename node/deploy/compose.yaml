# An example of three Atoll nodes on one host. Copy this file and `atolld` into a directory made by
# `atoll cluster init`. See "Docker Compose" in docs/operate/deploy.md.
name: atoll

x-node: &node
  # Any image whose C library is compatible with your build of atolld.
  image: debian:stable-slim
  # Set ATOLLD_OPTIONS=--first-start for the first start only.
  command: atolld run --config /atoll/node.toml ${ATOLLD_OPTIONS:-}
  # The owner of the node directories, which contain private keys.
  user: ${ATOLL_USER:?set ATOLL_USER to UID:GID}
  init: true
  restart: on-failure:5
  stop_grace_period: 30s

services:
  n1:
    <<: *node
    volumes: ["./atolld:/usr/local/bin/atolld:ro", "./n1:/atoll"]
    networks:
      ring:
        ipv4_address: 172.28.74.11
  n2:
    <<: *node
    volumes: ["./atolld:/usr/local/bin/atolld:ro", "./n2:/atoll"]
    networks:
      ring:
        ipv4_address: 172.28.74.12
  n3:
    <<: *node
    volumes: ["./atolld:/usr/local/bin/atolld:ro", "./n3:/atoll"]
    networks:
      ring:
        ipv4_address: 172.28.74.13

networks:
  ring:
    ipam:
      config:
        - subnet: 172.28.74.0/24
