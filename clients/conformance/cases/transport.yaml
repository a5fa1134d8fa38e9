# Lost responses, foreign responses, limits and TLS.
cluster: {arguments: [], tls_gateway: true}
setup:
  - {op: connect, urls: [$proxy], token: $token, options: {timeout: 60000, discover: false}, as: client}
  - {op: create_bucket, bucket: register, spec: {kind: register, properties: &patient {timeout: 10s}}}
  - {op: create_bucket, bucket: counter, spec: {kind: counter, properties: *patient}}
  - {op: create_bucket, bucket: map, spec: {kind: map, properties: *patient}}
  - {op: create_bucket, bucket: strong, spec: {kind: strong, properties: *patient}}
  - {op: create_bucket, bucket: logs, spec: {kind: strong, sorted: true, properties: *patient}}
cases:
  - name: a write whose response is lost is applied once
    steps:
      - {op: get, bucket: register, key: k, as: absent}
      - &lose {faults: [lose, lose]}
      - {op: put, bucket: register, key: k, value: v, options: {previous: absent}}
      - {op: get, bucket: register, key: k, expect: {values: [v]}}
      - *lose
      - {op: increment, bucket: counter, key: k, number: 5, expect: {sum: 5}}
      - *lose
      - {op: update, bucket: map, key: k, changes: [{key: a, increment: 5}, {key: b, put: x}]}
      - {op: get, bucket: map, key: k, expect: {fields: [{number: 5}, {values: [x]}]}}
      - *lose
      - {op: put, bucket: strong, key: k, value: "1", options: {if_absent: true}}
      - *lose
      - {op: increment, bucket: strong, key: k, number: 2, expect: {sum: 3}}
      - *lose
      - {op: transact, bucket: strong, changes: [{key: k, increment: 2}], expect: [{sum: 5}]}
      - {op: get, bucket: register, key: batched, as: absent}
      - *lose
      - {op: batch, bucket: register, changes: [{key: batched, put: a, options: {previous: absent}}]}
      - {op: get, bucket: register, key: batched, expect: {values: [a]}}
      - *lose
      - {op: append, bucket: logs, key: k, value: once}
      - {op: read_log, bucket: logs, key: k, expect: {length: 1}}
      - *lose
      - {op: lock, bucket: strong, key: lock, options: {wait: 0}, as: lease}
      - *lose
      - {op: release, lease: lease}

  - name: an increment in a batch is not repeated after a lost response
    steps:
      - {faults: [lose]}
      - {op: batch, bucket: counter, changes: [{key: b, increment: 1}], error: {class: Batch, failures: [{effect: unknown}]}}
      - {op: get, bucket: counter, key: b, expect: {number: 1}}

  - name: an error reports the effect of all attempts
    steps:
      - faults: [lose, &revoked {status: 401, body: '{"type": "urn:atoll:unknown-token", "title": "unknown token", "status": 401}'}]
      - {op: put, bucket: register, key: e, value: v, error: {class: Authentication, effect: unknown}}
      - faults: [{status: 503, body: '{"type": "urn:atoll:busy", "title": "busy", "status": 503, "transient": true}'}, *revoked]
      - {op: put, bucket: register, key: e, value: v, error: {class: Authentication, effect: not applied}}
      - faults: [lose, *revoked]
      - {op: get, bucket: register, key: e, error: {class: Authentication, effect: not applied}}
      - {op: connect, urls: [$closed], token: $token, options: {timeout: 300}, as: nowhere}
      - {op: put, client: nowhere, key: e, value: v, error: {class: {one_of: [Connection, Timeout]}, effect: not applied}}

  - name: a timeout names the error of an earlier attempt
    steps:
      - {op: connect, urls: [$proxy], token: $token, options: {timeout: 4000, discover: false}, as: brief}
      - faults: [{status: 503, body: '{"type": "urn:atoll:busy", "title": "busy", "detail": "n2 is down", "status": 503, "transient": true}'}, hang]
      - {op: get, client: brief, bucket: register, key: e, error: {class: Timeout, message: {contains: n2 is down}}}

  - name: the response of a proxy is never taken for a result
    steps:
      - faults: [{status: 200, body: <h1>Please log in</h1>}]
      - {op: put, bucket: register, key: p, value: v, error: {class: Proxy, effect: unknown}}
      - faults: [{status: 200, body: '{"ok": true}'}]
      - {op: get, bucket: register, key: p, error: {class: Proxy, effect: not applied}}
      - faults: [{status: 413, body: <h1>Too Large</h1>}]
      - {op: put, bucket: register, key: p, value: v, error: {class: Proxy, effect: not applied}}
      - faults: [{status: 502, body: <h1>Bad Gateway</h1>}, {status: 200, body: '{"schema":"atoll.'}, {status: 200, body: ""}]
      - {op: put, bucket: register, key: p, value: v}

  - name: a gateway without binary batches is reported as too old
    steps:
      - faults:
          - status: 400
            body: >-
              {"type": "urn:atoll:bad-request", "title": "bad request", "status": 400,
              "detail": "invalid batch; expected a JSON object"}
      - {op: put, bucket: register, key: p, value: v, error: {class: UpgradeRequired, effect: not applied}}

  - name: a required upgrade is not retried, and an index build is reported and awaited
    steps:
      - faults:
          - status: 409
            body: >-
              {"type": "urn:atoll:upgrade-required", "title": "upgrade required", "status": 409}
      - op: alter_bucket
        bucket: register
        indexes: {whole: ""}
        error: {class: UpgradeRequired, effect: not applied}
      - {op: alter_bucket, bucket: register, indexes: {whole: ""}, expect: true}
      - faults:
          - status: 200
            body: >-
              {"schema": "atoll.bucket/v1", "name": "b", "id": "1", "kind": "lww", "n": 3,
              "sorted": false, "feed": false, "properties": {}, "builds": [
              {"node": "n1", "index": "secondary", "name": "whole", "state": "building",
              "percent": 40, "rows": 7},
              {"node": "n2", "index": "secondary", "state": "removing", "percent": 0, "rows": 0}]}
      - op: bucket_info
        bucket: register
        expect:
          builds:
            - {node: n1, index: secondary, name: whole, state: building, percent: 40, rows: 7}
            - {node: n2, name: null, state: removing}
      - {op: put, bucket: register, key: indexed, value: wanted}
      - faults:
          - status: 503
            body: >-
              {"type": "urn:atoll:index-building", "title": "index building", "status": 503,
              "transient": true}
      - {op: find, bucket: register, index: whole, eq: [wanted], expect: [{key: indexed}]}

  - name: streams resume after a connection ends within an event
    steps:
      - {op: append, bucket: logs, key: cut, value: a}
      - {op: append, bucket: logs, key: cut, value: b}
      - {op: append, bucket: logs, key: cut, value: c}
      - {faults: [cut, cut, cut]}
      - {op: follow_log, bucket: logs, key: cut, as: follower}
      - {op: next, stream: follower, expect: {values: [a]}}
      - {op: next, stream: follower, expect: {values: [b]}}
      - {op: next, stream: follower, expect: {values: [c]}}

  - name: responses and events are bounded
    steps:
      - {op: connect, urls: [$proxy], token: $token, options: {max_response_bytes: 50000}, as: small}
      - {op: batch, bucket: register, changes: {times: 8, each: {key: "v#", put: {times: 10000, each: x}}}}
      - {op: get_many, client: small, bucket: register, keys: {times: 8, each: {key: "v#"}}, expect: {length: 8}}
      - {op: put, bucket: strong, key: large, value: {times: 200000, each: x}}
      - {op: get, client: small, bucket: strong, key: large, error: {class: ResponseTooLarge}}
      - {op: watch, client: small, bucket: strong, key: large, as: watch}
      - {op: next, stream: watch, error: {class: ResponseTooLarge}}

  - name: a lease that cannot be renewed is lost
    steps:
      - {op: lock, bucket: strong, key: lost, options: {ttl: 2000}, as: lease}
      - {faults: {times: 1000, each: {status: 502, body: ""}}}
      - {op: wait_lost, lease: lease, number: 60000, expect: true}
      - {op: release, lease: lease, error: {class: LockLost}}

  - name: a client skips an address that does not respond
    steps:
      - {op: connect, urls: [$closed, $gateway], token: $token, as: second}
      - {op: put, client: second, bucket: register, key: s, value: v}
      - {op: gateway, client: second, expect: $gateway}

  - name: TLS verifies the certificate, and a client never moves to plain HTTP
    steps:
      - {op: connect, urls: [$tls], token: $token, as: distrustful}
      - {op: put, client: distrustful, bucket: register, key: t, value: v, error: {class: Tls, effect: not applied}}
      - {op: connect, urls: [$tls], token: $token, options: {ca: $ca, timeout: 3000}, as: secure}
      - {op: put, client: secure, bucket: register, key: t, value: v}
      - {atoll: testnet kill n1}
      - {op: get, client: secure, bucket: register, key: t, error: {class: {one_of: [Unavailable, Timeout]}}}
      - {op: gateway, client: secure, expect: $tls}
      - {atoll: testnet start n1}
