# Failures of nodes that each run a gateway. A client is given only the address of n1.
cluster: {arguments: [--nodes=3], embedded_gateways: true}
setup:
  - &connect {op: connect, urls: [$n1], token: $token, as: client}
  - {atoll: "cluster grant embedded-gateway manage '*'"}
  - eventually: {op: create_bucket, bucket: register, spec: {kind: register}}
  - {op: create_bucket, bucket: counter, spec: {kind: counter}}
  - {op: create_bucket, bucket: strong, spec: {kind: strong}}
  - {op: create_bucket, bucket: logs, spec: {kind: strong, sorted: true}}
  - {op: create_bucket, bucket: map, spec: {kind: map}}
  - {op: create_bucket, bucket: set, spec: {kind: set}}
cases:
  - name: no request fails in a rolling restart, and counts end exact
    steps:
      - *connect
      - {op: lock, bucket: strong, key: lock, as: lease}
      - {op: watch, bucket: strong, key: watched, as: watch}
      - {op: next, stream: watch}
      - &start
        start:
          counted: {op: increment, bucket: counter, key: k, number: 1}
          added: {op: increment, bucket: strong, key: k, number: 1}
          appended: {op: append, bucket: logs, key: k, value: v}
          written: {op: put, bucket: register, key: k, value: v}
          batched: {op: batch, bucket: register, changes: [{key: a, put: v}, {key: b, put: v}]}
          read: {op: get, bucket: register, key: k}
      - &progress {progress: 5}
      - {atoll: testnet restart n1}
      - *progress
      - {atoll: testnet restart n2}
      - *progress
      - {atoll: testnet restart n3}
      - *progress
      - {stop: true}
      - &counted {eventually: {op: get, bucket: counter, key: k, options: {r: all}, expect: {number: $counted}}}
      - &added {op: get, bucket: strong, key: k, expect: {values: [$added]}}
      - {op: read_log, bucket: logs, key: k, expect: {length: $appended}}
      - {op: put, bucket: strong, key: watched, value: after}
      - {op: next, stream: watch, expect: {values: [after]}}
      - {op: release, lease: lease}

  - name: no request fails when the client's node is killed
    steps:
      - *connect
      - &reset {op: delete, bucket: counter, key: k, options: {w: all}}
      - &reset-strong {op: delete, bucket: strong, key: k}
      - *start
      - *progress
      - {atoll: testnet kill n1}
      - *progress
      - &moved {op: gateway, expect: {one_of: [$n2, $n3]}}
      - {atoll: testnet start n1}
      - *progress
      - {stop: true}
      - *counted
      - *added

  - name: no request fails when the client's node is paused
    steps:
      - *connect
      - *reset
      - *reset-strong
      - {op: lock, bucket: strong, key: lock, as: lease}
      - *start
      - *progress
      - {atoll: testnet pause n1}
      - *progress
      - *moved
      - {op: release, lease: lease}
      - {atoll: testnet resume n1}
      - *progress
      - {stop: true}
      - *counted
      - *added

  - name: no request fails when the client's node is isolated from the others
    steps:
      - *connect
      - *reset
      - *reset-strong
      - *start
      - *progress
      - {atoll: testnet fault add isolate n1}
      - *progress
      - {atoll: testnet heal}
      - *progress
      - {stop: true}
      - *counted
      - *added

  - name: with R = W = 1 and a node down, a client removes what it has read
    steps:
      - *connect
      - {op: update, bucket: map, key: ann, changes: [{key: a, increment: 1}, {key: b, increment: 1}], options: {w: all}}
      - {op: add, bucket: set, key: ann, elements: [a, b], options: {w: all}}
      - {atoll: testnet kill n3}
      - {op: get, bucket: map, key: ann, defaults: &one {r: 1, w: 1}, as: cart}
      - {op: update, bucket: map, key: ann, defaults: *one, changes: [{key: a, drop: counter}], options: {previous: cart}}
      - {op: get, bucket: set, key: ann, defaults: *one, options: {sort: a}, as: element}
      - {op: remove, bucket: set, key: ann, defaults: *one, elements: [a], options: {previous: element}}
      - {op: session, bucket: map, defaults: *one, as: carts}
      - {op: get, session: carts, key: ann}
      - {op: update, session: carts, key: ann, changes: [{key: b, drop: counter}]}
      - {op: session, bucket: set, defaults: *one, as: sets}
      - {op: get, session: sets, key: ann, options: {sort: b}}
      - {op: remove, session: sets, key: ann, elements: [b]}
      - {op: get, bucket: map, key: ann, options: {r: all, downgrade_after: 100}, expect: {guarantee: downgraded}}
      - {op: connect, urls: [$proxy], token: $token, options: {timeout: 3000, discover: false}, as: hasty}
      - {op: put, client: hasty, bucket: register, key: all, value: v, options: {w: all, timeout: 200}, error: {class: {one_of: [Unavailable, Timeout]}}}
      - {http: GET /v1/status, expect: {healthy: false}}
      - {http: "GET /v1/explain/{bucket}/k", bucket: map}
      - {atoll: testnet start n3}
      - eventually: {op: get, bucket: map, key: ann, options: {r: all}, expect: {fields: []}}
      - eventually: {op: get, bucket: set, key: ann, options: {r: all}, expect: {elements: []}}
