rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'atoll_up{node="n3"}'
        values: '1 0x5'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollNodeDown
        exp_alerts: []
      - eval_time: 3m
        alertname: AtollNodeDown
        exp_alerts:
          - exp_labels: {node: n3, severity: page}
            exp_annotations:
              summary: "n3 does not answer"
              remedy: "Start it again. If its disk is gone: atoll cluster leave --dead"
  - interval: 1m
    input_series:
      - series: 'atoll_partitions_without_majority{node="n3"}'
        values: '0 12x5'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollNoMajority
        exp_alerts: []
      - eval_time: 3m
        alertname: AtollNoMajority
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "some partitions have too few owners for requests with a quorum"
              remedy: "Bring the nodes back that are down: atoll status names them"
  - interval: 1m
    input_series:
      - series: 'atoll_writable{node="n3"}'
        values: '1 0x5'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollNotWritable
        exp_alerts: []
      - eval_time: 3m
        alertname: AtollNotWritable
        exp_alerts:
          - exp_labels: {node: n3, severity: page}
            exp_annotations:
              summary: "n3 takes no writes"
              remedy: "Its disk is nearly full: delete something, or give it room"
  - interval: 1m
    input_series:
      - series: 'atoll_requests_unmet_total{node="n3"}'
        values: '0+60x20'
      - series: 'atoll_requests_total{node="n3",op="read"}'
        values: '0+600x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollRequestsUnmet
        exp_alerts: []
      - eval_time: 15m
        alertname: AtollRequestsUnmet
        exp_alerts:
          - exp_labels: {node: n3, severity: page}
            exp_annotations:
              summary: "more than one in a hundred requests at n3 was not answered as asked"
              remedy: "atoll status says who is away or slow"
  - interval: 1m
    input_series:
      - series: 'atoll_hints{node="n3",peer="n1"}'
        values: '0 7x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollHintsWait
        exp_alerts: []
      - eval_time: 15m
        alertname: AtollHintsWait
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "n3 has kept writes for other nodes for more than ten minutes"
              remedy: "Bring those nodes back: atoll status names them"
  - interval: 1m
    input_series:
      - series: 'atoll_compared_age_seconds{node="n3"}'
        values: '1 301x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollNotCompared
        exp_alerts: []
      - eval_time: 10m
        alertname: AtollNotCompared
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "n3 has not known for five minutes whether it holds the same as the others"
              remedy: "atoll repair status shows which partitions"
  - interval: 1m
    input_series:
      - series: 'atoll_partitions_in_doubt{node="n3"}'
        values: '0 5x30'
      - series: 'atoll_quarantined_ranges{node="n3"}'
        values: '0x30'
      - series: 'atoll_keys_in_doubt{node="n3"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollInDoubt
        exp_alerts: []
      - eval_time: 20m
        alertname: AtollInDoubt
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "n3 has lost something and could not be compared with all others for a quarter of an hour"
              remedy: "Bring the other owners back, or decide that what is left is all: atoll repair run --accept-loss"
  - interval: 1m
    input_series:
      - series: 'atoll_disk_free_bytes{node="n3"}'
        values: '1000000-1000x300'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollDiskFullSoon
        exp_alerts: []
      - eval_time: 2h
        alertname: AtollDiskFullSoon
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "the disk of n3 is full within a day, if it goes on like this"
              remedy: "Give it room, or add nodes: atoll cluster token"
  - interval: 1m
    input_series:
      - series: 'atoll_certificate_expiry_timestamp_seconds{node="n3"}'
        values: '86400x120'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollCertificateEnds
        exp_alerts: []
      - eval_time: 90m
        alertname: AtollCertificateEnds
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "the certificate of n3 ends within two weeks"
              remedy: "atoll cluster renew"
  - interval: 1m
    input_series:
      - series: 'atoll_clock_offset_seconds{node="n3"}'
        values: '0 -0.3x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollClockOff
        exp_alerts: []
      - eval_time: 10m
        alertname: AtollClockOff
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "the clock of n3 is a quarter of a second from the others"
              remedy: "Mend its time synchronization: at half a second it takes no more writes for lww buckets"
