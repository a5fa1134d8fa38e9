# Concurrent calls that share a request. Each keeps its own result, error, deadline and cancellation.
cluster: {arguments: []}
setup:
  - {op: connect, urls: [$proxy], token: $token, options: {timeout: 60000, discover: false}, as: client}
  - {op: connect, urls: [$proxy], token: $token, options: {timeout: 60000, discover: false, max_connections: 1}, as: one}
  - {op: create_bucket, bucket: register, spec: {kind: register, properties: &patient {timeout: 10s}}}
  - {op: create_bucket, bucket: counter, spec: {kind: counter, properties: *patient}}
  - {op: create_bucket, bucket: strong, spec: {kind: strong, properties: *patient}}
cases:
  - name: a call that fails affects no other of its batch
    steps:
      - {op: put, client: one, bucket: strong, key: taken, value: text}
      - {op: put, client: one, bucket: strong, key: read, value: "\xff\0"}
      - together:
          written: {op: put, client: one, bucket: strong, key: free, value: v, options: {if_absent: true}}
          refused: {op: put, client: one, bucket: strong, key: taken, value: v, options: {if_absent: true}, error: {class: ConditionFailed, effect: not applied}}
          invalid: {op: get, client: one, bucket: strong, key: invalid, options: {r: 9}, error: {class: InvalidRequest}}
          mistaken: {op: enable, client: one, bucket: strong, key: flag, error: {class: WrongKind}}
          read: {op: get, client: one, bucket: strong, key: read, expect: {values: ["\xff\0"], guarantee: linearizable}}
      - {finish: [written, refused, invalid, mistaken, read]}

  - name: each read of a batch has its own values and receipt
    steps:
      - {op: batch, bucket: register, changes: [{key: a, put: apple}, {key: b, put: ""}, {key: c, put: cherry}]}
      - together:
          a: {op: get, client: one, bucket: register, key: a, expect: {values: [apple], guarantee: eventual}}
          b: {op: get, client: one, bucket: register, key: b, expect: {values: [""], guarantee: eventual}}
          c: {op: get, client: one, bucket: register, key: c, options: {strict: true}, expect: {values: [cherry], guarantee: strict}}
          d: {op: get, client: one, bucket: register, key: d, expect: {values: [], guarantee: eventual}}
      - {finish: [a, b, c, d]}

  - name: a value that is too large affects no other call of its batch
    steps:
      - {op: connect, urls: [$proxy], token: $token, options: {discover: false, max_connections: 1, max_response_bytes: 50000}, as: small}
      - {op: batch, bucket: register, changes: [{key: large, put: {times: 200000, each: x}}, {key: x, put: x}, {key: y, put: y}]}
      - together:
          large: {op: get, client: small, bucket: register, key: large, error: {class: ResponseTooLarge}}
          x: {op: get, client: small, bucket: register, key: x, expect: {values: [x]}}
          y: {op: get, client: small, bucket: register, key: y, expect: {values: [y]}}
      - {finish: [large, x, y]}

  - name: a call that times out delays no other of its batch
    steps:
      - {op: connect, urls: [$proxy], token: $token, options: {timeout: 8000, discover: false, max_connections: 1}, as: brief}
      - {hold: [slow]}
      - together:
          slow: {op: put, client: brief, bucket: register, key: slow, value: v, error: {class: Timeout, effect: unknown}}
          fast: {op: put, client: brief, bucket: register, key: fast, value: v}
      - {finish: [fast, slow]}
      - {op: get, client: brief, bucket: register, key: fast, expect: {values: [v]}}

  - name: a call that is cancelled leaves the others of its batch running
    steps:
      - {hold: [cancelled, kept]}
      - together:
          cancelled: {op: begin_put, client: one, bucket: register, key: cancelled, value: v, as: pending}
          kept: {op: put, client: one, bucket: register, key: kept, value: v}
      - {finish: [cancelled]}
      - {op: cancel, lease: pending, expect: true}
      # A repetition of the other call would fail.
      - {faults: [{status: 403, body: forbidden}]}
      - {hold: []}
      - {finish: [kept]}

  - name: writes are applied once if the gateway dies in the middle of their batch
    steps:
      - {op: get, client: one, bucket: strong, key: any}
      - {faults: [cut]}
      - together:
          a: {op: increment, client: one, bucket: strong, key: sum-a, number: 5, expect: {sum: 5}}
          b: {op: increment, client: one, bucket: strong, key: sum-b, number: 6, expect: {sum: 6}}
          c: {op: put, client: one, bucket: strong, key: new-c, value: v, options: {if_absent: true}}
          d: {op: put, client: one, bucket: strong, key: new-d, value: v, options: {if_absent: true}}
      - {finish: [a, b, c, d]}
      - {op: get_many, bucket: strong, keys: [{key: sum-a}, {key: sum-b}], expect: [{values: ["5"]}, {values: ["6"]}]}
      - {faults: [cut]}
      - together:
          a: {op: increment, client: one, bucket: counter, key: a, number: 5, expect: {sum: 5}}
          b: {op: increment, client: one, bucket: counter, key: b, number: 6, expect: {sum: 6}}
          c: {op: increment, client: one, bucket: counter, key: c, number: 7, expect: {sum: 7}}
      - {finish: [a, b, c]}

  - name: a client whose context is too old for a busy strong key still writes it once
    steps:
      - {op: get, client: one, bucket: strong, key: busy}
      - {op: batch, bucket: strong, changes: {times: 100, each: {key: busy, put: "0"}}}
      - {op: increment, client: one, bucket: strong, key: busy, number: 1, expect: {sum: 1}}
