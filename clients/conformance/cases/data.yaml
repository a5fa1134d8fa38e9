# Every kind of request on a healthy cluster. The proxy validates all of this traffic.
cluster: {arguments: [--nodes=3]}
setup:
  # The proxy can take seconds to validate a large batch. With discovery, a client would then leave it.
  - {op: connect, urls: [$proxy], token: $token, options: {timeout: 60000, discover: false}, as: client}
  - {op: create_bucket, bucket: register, spec: {kind: register, properties: &patient {timeout: 10s}}}
  - {op: create_bucket, bucket: lww, spec: {kind: lww, properties: {timeout: 10s, value-bytes-max: "100"}}}
  - {op: create_bucket, bucket: counter, spec: {kind: counter, properties: *patient}}
  - {op: create_bucket, bucket: set, spec: {kind: set, properties: *patient}}
  - {op: create_bucket, bucket: flag, spec: {kind: flag, properties: *patient}}
  - {op: create_bucket, bucket: max, spec: {kind: max, properties: *patient}}
  - {op: create_bucket, bucket: map, spec: {kind: map, properties: *patient}}
  - {op: create_bucket, bucket: strong, spec: {kind: strong, properties: *patient}}
  - {op: create_bucket, bucket: orders, spec: {kind: strong, sorted: true, properties: *patient}}
  - {op: create_bucket, bucket: rows, spec: {kind: register, sorted: true, index: value, properties: *patient}}
  - {op: create_bucket, bucket: feed, spec: {kind: lww, feed: true, properties: *patient}}
cases:
  - name: a batch can be sent as JSON
    steps:
      - http: "POST /v1/buckets/{bucket}/many"
        bucket: register
        body: {change: [{key: json, put: v}], get: [json]}
        expect: {changed: {length: 1}, found: [{values: [{text: v}]}]}

  - name: keys and values can contain any bytes
    steps:
      - {op: get, bucket: register, key: "..", expect: {values: []}}
      - {op: put, bucket: register, key: "..", value: "\0\xff\n"}
      - {op: put, bucket: register, key: "\xff\0/ &?#%+", value: ""}
      - {op: get_one, bucket: register, key: "..", expect: "\0\xff\n"}
      - {op: get, bucket: register, key: "\xff\0/ &?#%+", expect: {values: [""]}}
      - {op: keys, bucket: register, options: {prefix: "\xff\0"}, expect: ["\xff\0/ &?#%+"]}
      - {op: delete, bucket: register, key: "..", expect: {skipped: false}}
      - {op: delete, bucket: register, key: never, expect: {skipped: true}}
      - {op: get, bucket: register, key: "..", expect: {values: []}}

  - name: the options of a request override the defaults, and appear in its receipt
    steps:
      - {op: put, bucket: register, key: o, value: v, options: {w: all, strict: true}, expect: {guarantee: strict, replicas: 3}}
      - {op: get, bucket: register, key: o, defaults: {r: 1, ttl: 5000}, expect: {guarantee: eventual}}
      - {op: get, bucket: register, key: o, defaults: {r: 1}, options: {r: quorum, strict: true}, expect: {guarantee: strict}}
      - {op: get, bucket: register, key: o, options: {via: n2, trace: true}, expect: {coordinator: n2, traced: true}}
      - {op: get, bucket: register, key: o, options: {max_staleness: 5000}, expect: {guarantee: bounded, bounded: true}}
      - {op: get_many, bucket: register, keys: [{key: o}], options: {via: n3, trace: true}, expect: [{coordinator: n3, traced: true}]}
      - {op: key_page, bucket: register, options: {r: 1, via: n2}, expect: {guarantee: eventual, coordinator: n2}}
      - {op: key_page, bucket: register, options: {r: quorum, strict: true}, expect: {guarantee: strict}}
      - {op: key_page, bucket: register, options: {max_staleness: 5000}, expect: {guarantee: bounded, bounded: true}}
      - {op: get, bucket: register, key: o, options: {r: 4}, error: {class: InvalidRequest, title: bad quorum}}
      - {op: get, bucket: register, key: o, options: {ttl: 5000}, error: {class: InvalidRequest}}
      - {op: get, bucket: register, key: o, options: {datacenter: mars}, error: {class: InvalidRequest, title: bad datacenter}}

  - name: the general options work on every resource
    steps:
      - {op: transact, bucket: strong, defaults: &general {via: n2, timeout: 20000, datacenter: dc1}, changes: [{key: g, put: "1"}]}
      - {op: snapshot, bucket: strong, defaults: *general, keys: [{key: g}], expect: [{values: ["1"]}]}
      - {op: watch, bucket: strong, defaults: *general, key: g, as: watch}
      - {op: next, stream: watch, expect: {values: ["1"], coordinator: n2}}
      - {op: lock, bucket: strong, defaults: *general, key: general, as: lease}
      - {op: release, lease: lease}
      - {op: append, bucket: orders, defaults: *general, key: general, value: a}
      - {op: read_log, bucket: orders, defaults: *general, key: general, expect: {length: 1}}
      - {op: changes, bucket: feed, defaults: *general, expect: {changes: [], guarantee: strict}}
      - {op: increment, bucket: counter, defaults: *general, key: g, number: 1, expect: {coordinator: n2}}
      - {op: transact, bucket: strong, options: {via: n9}, changes: [{key: g, put: "2"}], error: {title: no such node, effect: not applied}}
      - {http: "POST /v1/buckets/{bucket}?via=n3&timeout=5s&datacenter=dc1", bucket: max, body: {properties: {r: "2"}}}
      - {http: "GET /v1/buckets?via=n3&timeout=5s"}

  - name: concurrent puts become siblings, which modify resolves
    steps:
      - {op: get, bucket: register, key: s, as: absent}
      - {op: put, bucket: register, key: s, value: b, options: {previous: absent}}
      - {op: put, bucket: register, key: s, value: a, options: {previous: absent}, as: written}
      - {op: get, bucket: register, key: s, expect: {values: [a, b]}}
      - {op: get_one, bucket: register, key: s, error: {class: Siblings}}
      - {http: "GET /v1/buckets/{bucket}/keys/s", bucket: register, status: 300}
      - {op: put, bucket: register, key: s, value: A, options: {previous: written}}
      - {op: modify, bucket: register, key: s, value: c}
      - {op: get, bucket: register, key: s, expect: {values: [Abc]}}
      - {http: "GET /v1/buckets/{bucket}/keys/s", bucket: register, headers: {If-None-Match: "*"}, status: 304}
      - {op: modify, bucket: register, key: s}
      - {op: get, bucket: register, key: s, expect: {values: []}}

  - name: concurrent modifications of a strong key lose no update
    steps:
      - concurrently: {times: 8, each: {op: modify, bucket: strong, key: m, value: x}}
      - {op: get, bucket: strong, key: m, expect: {values: [xxxxxxxx], guarantee: linearizable}}

  - name: a removal with a context removes only what was observed
    steps:
      - {op: get, bucket: register, key: late, as: absent}
      - {op: put, bucket: register, key: late, value: v}
      - {op: delete, bucket: register, key: late, options: {previous: absent}, expect: {skipped: true}}
      - {op: batch, bucket: register, changes: [{key: late, delete: true, options: {previous: absent}}], expect: [{skipped: true}]}
      - {op: get, bucket: register, key: late, expect: {values: [v]}}
      - {op: add, bucket: set, key: late, elements: [a]}
      - {op: get, bucket: set, key: late, options: {sort: a}, expect: {enabled: true}, as: element}
      - {op: add, bucket: set, key: late, elements: [a]}
      - {op: remove, bucket: set, key: late, elements: [a], options: {previous: element}}
      - {op: get, bucket: set, key: late, expect: {elements: [a]}, as: whole}
      - {op: remove, bucket: set, key: late, elements: [a], options: {previous: whole}, error: {class: InvalidRequest, effect: not applied}}
      - {op: enable, bucket: flag, key: late}
      - {op: get, bucket: flag, key: late, as: flag}
      - {op: enable, bucket: flag, key: late}
      - {op: disable, bucket: flag, key: late, options: {previous: flag}}
      - {op: get, bucket: flag, key: late, expect: {enabled: true}}
      - {op: get, bucket: map, key: late, as: empty}
      - {op: update, bucket: map, key: late, changes: [{key: a, increment: 1}]}
      - {op: update, bucket: map, key: late, changes: [{key: a, drop: counter}, {key: b, increment: 2}], options: {previous: empty}}
      - {op: get, bucket: map, key: late, expect: {fields: [{name: a, number: 1}, {name: b, number: 2}]}}

  - name: counters, maxima and flags keep 64-bit integers
    steps:
      - {op: increment, bucket: counter, key: c, number: "9007199254740993", expect: {sum: "9007199254740993"}}
      - {op: increment, bucket: counter, key: c, number: -1, options: {ttl: 3600000, keep_ttl: true}}
      - {op: get, bucket: counter, key: c, expect: {number: "9007199254740992", expires: true}}
      - {op: raise, bucket: max, key: m, number: "9223372036854775807"}
      - {op: raise, bucket: max, key: m, number: 7}
      - {op: get, bucket: max, key: m, expect: {number: "9223372036854775807"}}
      - {op: enable, bucket: flag, key: f}
      - {op: disable, bucket: flag, key: f}
      - {op: get, bucket: flag, key: f, expect: {enabled: false}}

  - name: sets and ranges span several pages
    steps:
      - {op: add, bucket: set, key: big, elements: {times: 1100, each: "e#"}}
      - {op: remove, bucket: set, key: big, elements: [e0007, missing]}
      - {op: range, bucket: set, key: big, expect: {length: 1099}}
      - {op: range, bucket: set, key: big, options: {limit: 1001}, expect: {length: 1001}}
      - {op: count_rows, bucket: set, key: big, options: {strict: true}, expect: {count: 1099, guarantee: strict}}

  - name: maps nest all kinds of fields
    steps:
      - op: update
        bucket: map
        key: ann
        changes:
          - {key: name, put: "\xff"}
          - {key: tags, add: [a, b]}
          - {key: inner, update: [{key: best, raise: 7}, {key: "on", enable: true}, {key: visits, increment: 2}]}
      - {op: update, bucket: map, key: ann, changes: [{key: tags, remove: [a]}, {key: name, put: Ann}]}
      - op: get
        bucket: map
        key: ann
        expect:
          fields:
            - {name: inner, fields: [{number: 7}, {enabled: true}, {number: 2}]}
            - {name: name, values: [Ann]}
            - {name: tags, elements: [b]}

  - name: a method for another kind fails
    steps:
      - {op: put, bucket: counter, key: k, value: v, error: &kind {class: WrongKind, effect: not applied}}
      - {op: increment, bucket: register, key: k, number: 1, error: *kind}
      - {op: modify, bucket: counter, key: k, value: v, error: *kind}
      - {op: put, bucket: register, key: k, value: v, options: {if_absent: true}, error: *kind}
      - {op: lock, bucket: register, key: k, error: *kind}
      - {op: watch, bucket: register, key: k, as: watch}
      - {op: next, stream: watch, error: *kind}

  - name: a session reads its own writes with R = W = 1
    steps:
      - {op: session, bucket: register, defaults: {r: 1, w: 1}, as: session}
      - {op: put, session: session, key: own, value: "1", options: {via: n1}}
      - {op: get, session: session, key: own, options: {via: n2}, expect: {values: ["1"]}}
      - {op: put, session: session, key: own, value: "2", options: {via: n3}}
      - {op: get, session: session, key: own, options: {via: n1}, expect: {values: ["2"]}}
      - {op: put, bucket: register, key: own, value: other, options: {w: all}}
      - {op: put, session: session, key: own, value: "3", options: {w: all}}
      - {op: get, session: session, key: own, options: {r: all}, expect: {values: ["3", other]}}
      - {op: get_many, session: session, keys: [{key: own}], error: {class: InvalidRequest}}
      - {op: session, bucket: strong, as: strong}
      - {op: get, session: strong, key: own}
      - {op: put, session: strong, key: own, value: "1"}
      - {op: session, bucket: counter, defaults: {r: 1, w: 1}, as: counter}
      - {op: get, session: counter, key: own}
      - {op: increment, session: counter, key: own, number: 1}
      - {op: increment, session: counter, key: own, number: 2}
      - {op: get, session: counter, key: own, expect: {number: 3}}

  - name: rows are written, read in both directions, counted and deleted
    steps:
      - {op: batch_rows, bucket: rows, key: room, changes: [{key: "", put: "9"}, {key: a b, put: "8"}, {key: a+, put: "7"}, {key: "\xff", put: "6"}]}
      - {op: get, bucket: rows, key: room, options: {sort: ""}, expect: {values: ["9"]}}
      - {op: range, bucket: rows, key: room, options: {reverse: true, limit: 2, strict: true}, expect: [{sort: "\xff", guarantee: strict}, {sort: a+}]}
      - {op: range, bucket: rows, key: room, options: {start: a, stop: "\xff", trace: true}, expect: [{values: ["8"], traced: true}, {values: ["7"]}]}
      - {op: range, bucket: rows, key: room, options: {by_value: true, stop: "8"}, expect: [{sort: "\xff"}, {sort: a+}]}
      - {op: modify, bucket: rows, key: room, value: "!", options: {sort: a+}}
      - {op: get_many, bucket: rows, keys: [{key: room, sort: a+}], expect: [{values: ["7!"]}]}
      - {op: delete_range, bucket: rows, key: room, error: {class: InvalidRequest}}
      - {op: delete_range, bucket: rows, key: room, options: {prefix: a, strict: true}, expect: {count: 2, guarantee: strict}}
      - {op: delete_range, bucket: rows, key: room, options: {all: true}, expect: {count: 2}}

  - name: an index finds keys by exact values, bounds and prefixes in both directions
    steps:
      - op: create_bucket
        bucket: sales
        spec:
          kind: lww
          properties: *patient
          indexes: &indexes
            recent: /status,/created
            total: /total:number
            paid: /paid:boolean,/total:number
      - {op: bucket_info, bucket: sales, expect: {indexes: *indexes}}
      - op: batch
        bucket: sales
        changes:
          - {key: a, put: &a '{"status": "open", "created": "2026-12", "total": 100}'}
          - {key: b, put: '{"status": "open", "created": "2026-11", "total": 9.5, "paid": true}'}
          - {key: c, put: '{"status": "open", "created": "2027-01", "total": -3, "paid": false}'}
          - {key: "\xff", put: '{"status": "a b+&", "created": "2026-12", "total": 0}'}
          - {key: empty, put: '{"status": "", "created": "2026-12", "total": 1e30}'}
          - {key: other, put: not JSON}
      - &recent
        op: find
        bucket: sales
        index: recent
        eq: [open]
        expect: [{key: b, sort: null}, {key: a, values: [*a]}, {key: c}]
      - {<<: *recent, options: {reverse: true, limit: 2}, expect: [{key: c}, {key: a}]}
      - {<<: *recent, options: {start: 2026-12, stop: 2027-01}, expect: [{key: a}]}
      - {<<: *recent, options: {prefix: "2026"}, expect: [{key: b}, {key: a}]}
      - {<<: *recent, eq: [open, 2026-12], expect: [{key: a}]}
      - {<<: *recent, eq: [open, open], expect: []}
      - {<<: *recent, eq: [a b+&], options: {keys_only: true}, expect: [{key: "\xff", values: []}]}
      - {<<: *recent, eq: [""], expect: [{key: empty}]}
      - &total
        op: find
        bucket: sales
        index: total
        expect: [{key: c}, {key: "\xff"}, {key: b}, {key: a}, {key: empty}]
      - {<<: *total, options: {start: 0, stop: 100}, expect: [{key: "\xff"}, {key: b}]}
      - {<<: *total, options: {start: -3.5, stop: 0}, expect: [{key: c}]}
      - {<<: *total, options: {start: "1e29"}, expect: [{key: empty}]}
      - {<<: *total, eq: [9.5], expect: [{key: b}]}
      - {<<: *total, index: paid, eq: [false], expect: [{key: c}]}
      - {<<: *total, index: paid, eq: [true, 9.5], expect: [{key: b}]}
      - {<<: *total, eq: [many], error: {class: InvalidRequest, title: bad range}}

  - name: a query takes request options and the defaults that apply, and has a receipt
    steps:
      - op: create_bucket
        bucket: words
        spec: {kind: lww, indexes: &whole {whole: ""}, properties: *patient}
      - {op: put, bucket: words, key: k, value: v, options: {w: all}}
      - &words
        op: find_page
        bucket: words
        index: whole
        defaults: {r: 1, w: 2, ttl: 5000, max_staleness: 5000, trace: true, via: n2}
        expect: {guarantee: eventual, coordinator: n2, rows: [{key: k, guarantee: eventual}]}
      - {<<: *words, options: {r: quorum, strict: true}, expect: {guarantee: strict}}
      - {<<: *words, options: {max_staleness: 5000}, error: {class: InvalidRequest}}
      - {op: session, bucket: words, as: session}
      - {<<: *words, session: session, error: {class: InvalidRequest}}

  - name: a query spans several pages, and refuses the token of another query
    steps:
      - op: create_bucket
        bucket: paged
        spec: {kind: lww, sorted: true, indexes: *whole, properties: *patient}
      - {op: batch_rows, bucket: paged, key: a, changes: {times: 600, each: {key: "#", put: "a#"}}}
      - {op: batch_rows, bucket: paged, key: b, changes: {times: 500, each: {key: "#", put: "b#"}}}
      - &all {op: find, bucket: paged, index: whole, expect: {length: 1100}}
      - {<<: *all, options: {limit: 1001, keys_only: true}, expect: {length: 1001}}
      - &page
        op: find_page
        bucket: paged
        index: whole
        options: {start: a0598, stop: b0001, reverse: true, limit: 2}
        expect: {rows: [{key: b, sort: "0000", values: [b0000]}, {key: a, sort: "0599"}]}
        as: first
      - {<<: *page, cursor: $first.next, as: last, expect: {rows: [{sort: "0598"}], next: null}}
      - <<: *page
        cursor: $first.next
        options: {prefix: a}
        error: {class: InvalidRequest, title: bad page}

  - name: a row that was found is written back with its context or revision
    steps:
      - op: create_bucket
        bucket: tasks
        spec: {kind: register, indexes: *whole, properties: *patient}
      - {op: put, bucket: tasks, key: k, value: open}
      - {op: find_first, bucket: tasks, index: whole, eq: [open], as: found}
      - {op: put, bucket: tasks, key: k, value: unseen, options: {previous: found}}
      - {op: put, bucket: tasks, key: k, value: done, options: {previous: found}}
      - {op: find, bucket: tasks, index: whole, expect: {times: 2, each: {values: [done, unseen]}}}
      - op: create_bucket
        bucket: jobs
        spec: {kind: strong, indexes: *whole, properties: *patient}
      - {op: put, bucket: jobs, key: k, value: open}
      - {op: find_first, bucket: jobs, index: whole, eq: [open], expect: {values: [open]}, as: job}
      - &take {op: put, bucket: jobs, key: k, value: taken, options: {previous: job}}
      - {<<: *take, error: {class: ConditionFailed}}

  - name: an index is added to existing data, replaced and dropped
    steps:
      - {op: create_bucket, bucket: people, spec: {kind: map, properties: *patient}}
      - op: update
        bucket: people
        key: ann
        changes: [{key: city, put: Oslo}, {key: work, put: '{"city": "Bergen"}'}]
      - &oslo {op: find, bucket: people, index: city, eq: [Oslo], error: {class: IndexNotFound}}
      - {op: alter_bucket, bucket: people, indexes: {city: city, job: work/title}, expect: true}
      - op: find
        bucket: people
        index: city
        eq: [Oslo]
        expect: [{key: ann, fields: [{name: city, values: [Oslo]}, {name: work}]}]
      - {op: alter_bucket, bucket: people, indexes: {city: work/city}, expect: true}
      - {op: find, bucket: people, index: city, eq: [Oslo], expect: []}
      - {op: find, bucket: people, index: city, eq: [Bergen], expect: [{key: ann}]}
      - {op: alter_bucket, bucket: people, indexes: {city: null}, expect: true}
      - {op: bucket_info, bucket: people, expect: {indexes: {city: null, job: work/title}}}
      - *oslo
      - op: alter_bucket
        bucket: people
        indexes: {wide: "work/a,work/b,work/c,work/d"}
        error: {class: InvalidRequest, title: bad bucket}

  - name: batches are split, keep the order of a key and report failed writes
    steps:
      - {op: batch, bucket: lww, changes: {times: 260, each: {key: "k#", put: "#"}}, expect: {length: 260}}
      - {op: get_many, bucket: lww, keys: {times: 260, each: {key: "k#"}}, expect: {times: 260, each: {values: ["#"]}}}
      - op: batch
        bucket: lww
        changes: [{key: k0000, put: old}, {key: big, put: {times: 101, each: x}}, {key: k0000, put: new}]
        error: {class: Batch, failures: [{class: TooLarge, effect: not applied}]}
      - {op: get_one, bucket: lww, key: k0000, expect: new}
      - {op: batch, bucket: missing, changes: [{key: a, put: b}], error: {class: BucketNotFound}}

  - name: conditions make a strong write a compare-and-set
    steps:
      - {op: get, bucket: strong, key: seat, as: free}
      - {op: put, bucket: strong, key: seat, value: "\xff", options: {previous: free}, as: taken}
      - {op: put, bucket: strong, key: seat, value: ben, options: {previous: free}, error: &unmet {class: ConditionFailed, effect: not applied}}
      - {op: put, bucket: strong, key: seat, value: ben, options: {if_absent: true}, error: *unmet}
      - {op: delete, bucket: strong, key: seat, options: {previous: free}, error: *unmet}
      - {op: get, bucket: strong, key: seat, expect: {revision: $taken.revision}}
      - {op: increment, bucket: strong, key: seat, number: 1, error: {class: NotANumber}}
      - {op: put, bucket: strong, key: seat, value: "5", options: {if_value: "\xff"}}
      - {op: increment, bucket: strong, key: seat, number: -5, options: {if_at_least: 5}, expect: {sum: 0}}
      - {op: increment, bucket: strong, key: seat, number: -5, options: {if_at_least: 5}, error: *unmet}

  - name: a transaction across buckets applies once, or names the entry that failed
    steps:
      - {op: put, bucket: strong, key: pen, value: "1"}
      - &order
        op: transact
        bucket: orders
        options: {idempotency_key: order 1}
        changes:
          - {key: ann, sort: "1", put: pen, options: {if_absent: true}}
          - {key: pen, bucket: strong, increment: -1, options: {if_at_least: 1}}
          - {key: closed, bucket: strong, options: {if_absent: true}}
        expect: [{guarantee: linearizable}, {sum: 0}, {}]
        as: ordered
      - *order
      - op: transact
        bucket: orders
        changes: [{key: ben, sort: "2", put: pen}, {key: pen, bucket: strong, increment: -1, options: {if_at_least: 1}}]
        error: {class: ConditionFailed, effect: not applied, entry: {index: 1, bucket: strong, key: pen, revision: $ordered.1.revision}}
      - op: snapshot
        bucket: orders
        keys: [{key: ann, sort: "1"}, {key: ben, sort: "2"}, {key: pen, bucket: strong}]
        expect: [{values: [pen], guarantee: linearizable}, {values: []}, {values: ["0"]}]

  - name: a watch yields the current state and then each change
    steps:
      - {op: watch, bucket: strong, key: color, as: watch}
      - {op: next, stream: watch, expect: {values: []}}
      - {op: put, bucket: strong, key: color, value: "\xff", as: first}
      - {op: next, stream: watch, expect: {values: ["\xff"], revision: $first.revision, guarantee: linearizable}}
      - {op: put, bucket: strong, key: color, value: ""}
      - {op: watch, bucket: strong, key: color, options: {since: $first.revision}, as: resumed}
      - {op: next, stream: resumed, expect: {values: [""]}}

  - name: a feed resumes at its cursor and follows changes
    steps:
      - {op: put, bucket: feed, key: "a\xff", value: "1", options: {w: all}}
      - {op: put, bucket: feed, key: b, value: "2", options: {w: all}}
      - {op: changes, bucket: feed, options: {prefix: a}, as: prefixed}
      - {op: changes, bucket: feed, cursor: $prefixed.cursor, error: {class: InvalidRequest}}
      - {op: changes, bucket: feed, options: {limit: 1}, as: all}
      - {op: follow_changes, bucket: feed, cursor: $all.cursor, as: follower}
      - {op: delete, bucket: feed, key: "a\xff"}
      - eventually: {op: next, stream: follower, expect: {changes: [{key: "a\xff", deleted: true}]}}

  - name: a log is appended to once, read, followed and trimmed
    steps:
      - &append {op: append, bucket: orders, key: log, value: a, options: {idempotency_key: a}, expect: {offset: 1, guarantee: linearizable}}
      - *append
      - {op: append, bucket: orders, key: log, value: "\xff", as: second}
      - {op: read_log, bucket: orders, key: log, expect: [{values: [a]}, {values: ["\xff"], offset: $second.offset}]}
      - {op: follow_log, bucket: orders, key: log, options: {after: 1}, as: follower}
      - {op: next, stream: follower, expect: {values: ["\xff"], guarantee: linearizable}}
      - {op: append, bucket: orders, key: log, value: c, as: third}
      - {op: next, stream: follower, expect: {values: [c]}}
      - {op: trim, bucket: orders, key: log, number: $third.offset, expect: {count: 2}}
      - {op: read_log, bucket: orders, key: log, options: {after: 1}, error: {class: PositionTrimmed}}
      - {op: read_log, bucket: orders, key: log, options: {after: 1000}, error: {class: PositionLost}}

  - name: a lock excludes others, is renewed and fences earlier holders
    steps:
      - {op: lock, bucket: strong, key: mutex, options: {holder: ann, ttl: 6000}, as: ann, expect: {guarantee: linearizable}}
      - {op: lock, bucket: strong, key: mutex, options: {wait: 0}, error: {class: LockHeld, holder: ann}}
      - {op: lock, bucket: strong, key: mutex, options: {wait: 11000}, error: {class: LockHeld}}
      - {op: holder, bucket: strong, key: mutex, expect: ann}
      - {op: release, lease: ann}
      - {op: holder, bucket: strong, key: mutex, expect: null}
      - {op: lock, bucket: strong, key: mutex, as: ben}
      - {op: put, bucket: strong, key: guarded, value: ben, defaults: {token: $ben.token}}
      - {op: put, bucket: strong, key: guarded, value: ann, defaults: {token: $ann.token}, error: {class: StaleToken}}
      - {op: batch, bucket: strong, changes: [{key: guarded, put: ann}], defaults: {token: $ann.token}, error: {class: InvalidRequest}}
      - {op: release, lease: ben}

  - name: buckets are created, altered and dropped with the right token
    steps:
      - &create {op: create_bucket, bucket: shop, spec: {kind: counter, n: 2, properties: {w: all}}}
      - *create
      - {op: create_bucket, bucket: shop, spec: {kind: set}, error: {class: BucketExists}}
      - {op: alter_bucket, bucket: shop, properties: {w: null, r: "1"}, expect: true}
      - {op: bucket_info, bucket: shop, expect: {kind: counter, n: 2, listed: true, properties: {r: "1", w: null}}}
      - {op: connect, urls: [$proxy], token: $reader, as: read-only}
      - {op: drop_bucket, client: read-only, bucket: shop, error: {class: PermissionDenied}}
      - {op: connect, urls: [$proxy], token: wrong, as: stranger}
      - {op: put, client: stranger, bucket: lww, key: k, value: v, error: {class: Authentication, effect: not applied}}
      - {op: drop_bucket, bucket: shop}
      - {op: get, bucket: shop, key: k, error: {class: BucketNotFound}}

  - name: the resources that the libraries do not use match their schemas
    steps:
      - {http: GET /v1/status}
      - {http: GET /v1/ring}
      - {http: GET /metrics}
      - {http: GET /livez}
      - {http: GET /readyz}
      - {http: GET /openapi.json}
      - {http: "GET /v1/explain/{bucket}/k", bucket: register, expect: {replicas: [{owner: true}, {owner: true}, {owner: true}]}}
      - {http: "GET /v1/explain/{bucket}/k?cached", bucket: strong}
      - {http: "GET /v1/buckets/{bucket}/keys", bucket: flag, headers: {Accept: application/x-ndjson}}
      - {http: "GET /v1/buckets/{bucket}/rows/big?keys-only", bucket: set}
      - {http: "POST /v1/buckets/{bucket}", bucket: flag, body: {feed: true}}
      - {http: "GET /v1/buckets/{bucket}", bucket: flag}
