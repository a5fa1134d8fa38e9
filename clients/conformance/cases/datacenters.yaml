# Two datacenters with a gateway in each node: n1 and n2 in eu, n3 and n4 in us.
cluster: {arguments: ["--datacenters=eu=2,us=2", --rtt=20ms], embedded_gateways: true}
setup:
  - {op: connect, urls: [$proxy], token: $token, as: client}
  - {atoll: "cluster grant embedded-gateway manage '*'"}
  - eventually: {op: create_bucket, bucket: register, spec: {kind: register}}
  - {op: create_bucket, bucket: pinned, spec: {kind: strong, datacenters: [eu]}}
cases:
  - name: a request can name a datacenter
    steps:
      - {op: put, bucket: register, key: k, value: v, options: {w: each-quorum}, expect: {datacenter: eu}}
      - {op: get, bucket: register, key: k, options: {r: local-quorum, strict: true, datacenter: us}, expect: {datacenter: us, guarantee: local-strict}}
      - {op: bucket_info, bucket: pinned}
      - {http: GET /v1/status}
      - {http: "GET /v1/explain/{bucket}/k", bucket: register}

  - name: a client moves to its own datacenter, and keeps its local levels without a gateway there
    steps:
      - {op: connect, urls: [$n1], token: $token, options: {datacenter: us}, as: american}
      - {op: get, client: american, bucket: register, key: k, options: {r: local-one}, expect: {datacenter: us}}
      - {op: gateway, client: american, expect: {one_of: [$n3, $n4]}}
      - {op: connect, urls: [$n1], token: $token, options: {datacenter: us, discover: false}, as: remote}
      - {op: get, client: remote, bucket: register, key: k, options: {r: local-one}, expect: {datacenter: us}}
      - {op: put, client: remote, bucket: pinned, key: k, value: v}

  - name: a client leaves its datacenter only if it is allowed to
    steps:
      - {op: connect, urls: [$n3], token: $token, options: {timeout: 4000}, as: staying}
      - {op: connect, urls: [$n3], token: $token, options: {remote_failover: true}, as: leaving}
      - &stay {op: get, client: staying, bucket: register, key: k, options: {r: local-one}, expect: {datacenter: us}}
      - {op: get, client: leaving, bucket: register, key: k, options: {r: local-one}, expect: {datacenter: us}}
      - {atoll: testnet kill n3}
      - *stay
      - {op: gateway, client: staying, expect: $n4}
      - {atoll: testnet kill n4}
      - {op: get, client: leaving, bucket: register, key: k, options: {r: local-one}, expect: {datacenter: eu}}
      - {op: get, client: staying, bucket: register, key: k, options: {r: local-one}, error: {class: {one_of: [Unavailable, Connection, Timeout]}}}
