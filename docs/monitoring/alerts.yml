# Alerts for Atoll, as the metrics of its HTTP door tell them.
groups:
  - name: atoll
    rules:
      - alert: AtollNodeDown
        expr: atoll_up == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} does not answer"
          remedy: "Start it again. If its disk is gone: atoll cluster leave --dead"
      - alert: AtollNoMajority
        expr: max without (node) (atoll_partitions_without_majority) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "some partitions have too few owners for requests with a quorum"
          remedy: "Bring the nodes back that are down: atoll status names them"
      - alert: AtollNotWritable
        expr: atoll_writable == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.node }} takes no writes"
          remedy: "Its disk is nearly full: delete something, or give it room"
      - alert: AtollRequestsUnmet
        expr: rate(atoll_requests_unmet_total[5m]) > 0.01 * sum without (op) (rate(atoll_requests_total[5m]))
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "more than one in a hundred requests at {{ $labels.node }} was not answered as asked"
          remedy: "atoll status says who is away or slow"
      - alert: AtollHintsWait
        expr: sum without (peer) (atoll_hints) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has kept writes for other nodes for more than ten minutes"
          remedy: "Bring those nodes back: atoll status names them"
      - alert: AtollNotCompared
        expr: atoll_compared_age_seconds > 300
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has not known for five minutes whether it holds the same as the others"
          remedy: "atoll repair status shows which partitions"
      - alert: AtollInDoubt
        expr: atoll_partitions_in_doubt + atoll_keys_in_doubt + atoll_quarantined_ranges > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.node }} has lost something and could not be compared with all others for a quarter of an hour"
          remedy: "Bring the other owners back, or decide that what is left is all: atoll repair run --accept-loss"
      - alert: AtollDiskFullSoon
        expr: predict_linear(atoll_disk_free_bytes[6h], 86400) < 0
        for: 30m
        labels: {severity: ticket}
        annotations:
          summary: "the disk of {{ $labels.node }} is full within a day, if it goes on like this"
          remedy: "Give it room, or add nodes: atoll cluster token"
      - alert: AtollCertificateEnds
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "the certificate of {{ $labels.node }} ends within two weeks"
          remedy: "atoll cluster renew"
      - alert: AtollClockOff
        expr: abs(atoll_clock_offset_seconds) > 0.25
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "the clock of {{ $labels.node }} is a quarter of a second from the others"
          remedy: "Mend its time synchronization: at half a second it takes no more writes for lww buckets"
