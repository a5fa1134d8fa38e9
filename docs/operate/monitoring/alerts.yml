# Prometheus alerting rules for the metrics that Atoll's HTTP gateway exports.
groups:
  - name: atoll
    rules:
      - alert: AtollNodeDown
        expr: atoll_up == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is unreachable"
          remedy: >-
            Restart the node. If its disk is lost, remove it with `atoll cluster leave --dead`.
      - alert: AtollNoMajority
        expr: max without (node) (atoll_partitions_without_majority) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Some partitions have lost the majority of their replicas"
          remedy: "Restart the nodes or repair the links that `atoll status` reports as down."
      - alert: AtollNoWriteMajority
        expr: max without (node) (atoll_partitions_without_write_majority) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Some partitions have no majority of writable replicas"
          remedy: "Free disk space on the nodes that `atoll status` reports as read-only."
      - alert: AtollNodeReadOnly
        expr: atoll_writable == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} is read-only"
          remedy: "Free disk space on the node or enlarge its disk."
      - alert: AtollHighQuorumFailureRate
        expr: >-
          rate(atoll_requests_unmet_total[5m])
          > 0.01 * sum without (op) (rate(atoll_requests_total[5m]))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "More than 1% of the requests on {{ $labels.node }} miss their quorum or time out"
          remedy: "Run `atoll status` to find unreachable or slow nodes."
      - alert: AtollHintsPending
        expr: sum without (peer) (atoll_hints) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has had undelivered hints for more than 10 minutes"
          remedy: "Restart the nodes or repair the links that `atoll status` reports as down."
      - alert: AtollAntiEntropyLagging
        expr: atoll_compared_age_seconds > 300
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Anti-entropy on {{ $labels.node }} is more than 5 minutes behind"
          remedy: "Run `atoll repair status --all` to list the affected partitions."
      - alert: AtollUnverifiedData
        expr: atoll_unverified_partitions + atoll_unverified_keys + atoll_quarantined_ranges > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has had unverified or quarantined data for 15 minutes"
          remedy: >-
            Restart the other replicas. If they are lost, see `atoll repair run --accept-loss`.
      - alert: AtollDiskFullSoon
        expr: predict_linear(atoll_disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ $labels.node }} is predicted to fill within 24 hours"
          remedy: "Enlarge the disk, or add nodes with `atoll cluster invite`."
      - alert: AtollCertificateExpiring
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The certificate of {{ $labels.node }} expires within 14 days"
          remedy: "Renew the certificate with `atoll cluster renew`."
      - alert: AtollClockSkew
        expr: abs(atoll_clock_offset_seconds) > 0.25
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The clock of {{ $labels.node }} is more than 250 ms from the cluster median"
          remedy: >-
            Check time synchronization. By default, a node rejects lww writes at 500 ms.
