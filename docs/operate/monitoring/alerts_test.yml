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
              summary: "n3 is unreachable"
              remedy: >-
                Restart the node. If its disk is lost, remove it with `atoll cluster leave --dead`.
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
              summary: "Some partitions have lost the majority of their replicas"
              remedy: "Restart the nodes or repair the links that `atoll status` reports as down."
  - interval: 1m
    input_series:
      - series: 'atoll_partitions_without_write_majority{node="n3"}'
        values: '0 12x5'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollNoWriteMajority
        exp_alerts: []
      - eval_time: 3m
        alertname: AtollNoWriteMajority
        exp_alerts:
          - exp_labels: {severity: page}
            exp_annotations:
              summary: "Some partitions have no majority of writable replicas"
              remedy: "Free disk space on the nodes that `atoll status` reports as read-only."
  - interval: 1m
    input_series:
      - series: 'atoll_writable{node="n3"}'
        values: '1 0x5'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollNodeReadOnly
        exp_alerts: []
      - eval_time: 3m
        alertname: AtollNodeReadOnly
        exp_alerts:
          - exp_labels: {node: n3, severity: page}
            exp_annotations:
              summary: "n3 is read-only"
              remedy: "Free disk space on the node or enlarge its disk."
  - interval: 1m
    input_series:
      - series: 'atoll_requests_unmet_total{node="n3"}'
        values: '0+60x20'
      - series: 'atoll_requests_total{node="n3",op="read"}'
        values: '0+600x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollHighQuorumFailureRate
        exp_alerts: []
      - eval_time: 15m
        alertname: AtollHighQuorumFailureRate
        exp_alerts:
          - exp_labels: {node: n3, severity: page}
            exp_annotations:
              summary: "More than 1% of the requests on n3 miss their quorum or time out"
              remedy: "Run `atoll status` to find unreachable or slow nodes."
  - interval: 1m
    input_series:
      - series: 'atoll_hints{node="n3",peer="n1"}'
        values: '0 7x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollHintsPending
        exp_alerts: []
      - eval_time: 15m
        alertname: AtollHintsPending
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "n3 has had undelivered hints for more than 10 minutes"
              remedy: "Restart the nodes or repair the links that `atoll status` reports as down."
  - interval: 1m
    input_series:
      - series: 'atoll_compared_age_seconds{node="n3"}'
        values: '1 301x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollAntiEntropyLagging
        exp_alerts: []
      - eval_time: 10m
        alertname: AtollAntiEntropyLagging
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "Anti-entropy on n3 is more than 5 minutes behind"
              remedy: "Run `atoll repair status --all` to list the affected partitions."
  - interval: 1m
    input_series:
      - series: 'atoll_unverified_partitions{node="n3"}'
        values: '0 5x30'
      - series: 'atoll_quarantined_ranges{node="n3"}'
        values: '0x30'
      - series: 'atoll_unverified_keys{node="n3"}'
        values: '0x30'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollUnverifiedData
        exp_alerts: []
      - eval_time: 20m
        alertname: AtollUnverifiedData
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "n3 has had unverified or quarantined data for 15 minutes"
              remedy: >-
                Restart the other replicas. If they are lost, see `atoll repair run --accept-loss`.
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
              summary: "The disk of n3 is predicted to fill within 24 hours"
              remedy: "Enlarge the disk, or add nodes with `atoll cluster invite`."
  - interval: 1m
    input_series:
      - series: 'atoll_certificate_expiry_timestamp_seconds{node="n3"}'
        values: '86400x120'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollCertificateExpiring
        exp_alerts: []
      - eval_time: 90m
        alertname: AtollCertificateExpiring
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "The certificate of n3 expires within 14 days"
              remedy: "Renew the certificate with `atoll cluster renew`."
  - interval: 1m
    input_series:
      - series: 'atoll_clock_offset_seconds{node="n3"}'
        values: '0 -0.3x20'
    alert_rule_test:
      - eval_time: 0m
        alertname: AtollClockSkew
        exp_alerts: []
      - eval_time: 10m
        alertname: AtollClockSkew
        exp_alerts:
          - exp_labels: {node: n3, severity: ticket}
            exp_annotations:
              summary: "The clock of n3 is more than 250 ms from the cluster median"
              remedy: >-
                Check time synchronization. By default, a node rejects lww writes at 500 ms.
