# Prometheus alert rules for a Quorate cluster. List this file under `rule_files` in prometheus.yml.
#
# The first two rules expect a scrape job named "quorate". A critical alert means that a node does not do its work, or that
# points are refused. A warning can usually wait for working hours. alerts.test.yml has the tests.
groups:
  - name: quorate-availability
    rules:
      - alert: QuorateDown
        expr: up{job="quorate"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer scrapes."
          description: Run `quorate status` to see whether the other nodes reach it.
      - alert: QuorateNotScraped
        expr: absent(up{job="quorate"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus has no scrape job named "quorate".
          description: Add the job, or change its name in these rules.
      - alert: QuorateUnhealthy
        expr: quorate_node_healthy == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} cannot do its work."
          description: The node's /health and `quorate status` name the reason.
      - alert: QuorateNoLeader
        expr: max by (job) (quorate_meta_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: No node knows a metadata leader.
          description: Writes that need a new field or shard group fail. Start the nodes that are down.
      - alert: QuorateWithdrawn
        # A node returns by itself, often before QuorateUnhealthy fires.
        expr: max_over_time(quorate_node_withdrawn[10m]) == 1
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has withdrawn within the last ten minutes, because its disk failed or stalled."
          description: Check that disk, and stop no other node until `quorate status` is healthy.
      - alert: QuorateDiskSlow
        expr: quantile_over_time(0.5, quorate_disk_sync_seconds[5m]) > 0.25 or quantile_over_time(0.5, quorate_disk_blocked_read_seconds[5m]) > 0.25
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Syncs or reads wait for the disk of {{ $labels.instance }}."
          description: Read the kernel's log on that host, and look for other programs that use the disk.
      - alert: QuorateNotice
        expr: quorate_notice == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has the notice {{ $labels.kind }}."
          description: The text of the notice in `quorate status` names the command that helps.

  - name: quorate-replicas
    rules:
      - alert: QuorateCopiesMissing
        expr: quorate_shard_copies_missing > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards of {{ $labels.instance }} have fewer copies than their policy asks for."
          description: Add a node, and keep the remaining replicas up.
      - alert: QuorateHintsNotDelivered
        # Under load, a queue that is being delivered may never be empty.
        expr: quorate_hints_pending > 0 unless increase(quorate_hints_delivered_total[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot deliver its hints to node {{ $labels.target }}."
          description: Start that node, or replace it if it is gone for good. `quorate hints ls` shows the queues.
      - alert: QuorateRepairNotFinishing
        expr: quorate_marks_open > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has had open repair marks for an hour."
          description: A replica may lack points. `quorate status` shows which node the repair waits for.
      - alert: QuorateVerificationOverdue
        # The timestamp is 0 until the first pass ends, so the start of the process counts too.
        expr: |
          time() - quorate_shard_verify_pass_timestamp_seconds > 14 * 86400
          and time() - process_start_time_seconds > 14 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has not verified all its shards for two weeks."
          description: Damage on its disk could go unnoticed. Read the node's log.

  - name: quorate-hosts
    rules:
      - alert: QuorateDiskFillingUp
        expr: predict_linear(quorate_disk_free_bytes[6h], 86400) < 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "At the present rate, the disk of {{ $labels.instance }} is full within a day."
          description: A node with a full disk refuses writes. Add space, or shorten a retention policy.
      - alert: QuorateClockWrong
        expr: abs(quorate_clock_offset_seconds) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the others by {{ $value | humanizeDuration }}."
          description: Check the time synchronisation of that host.
      - alert: QuorateClusterClockWrong
        # The nodes cannot tell a jump of all their clocks from a night without power. The clock of Prometheus can.
        expr: abs(quorate_clock_median_seconds - timestamp(quorate_clock_median_seconds)) > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster's time on {{ $labels.instance }} differs from that of Prometheus by {{ $value | humanizeDuration }}."
          description: Check the time synchronisation of all hosts. A cluster that stays up to a month ahead for a day deletes data too early.
      - alert: QuorateCertificateExpiring
        expr: quorate_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within two weeks."
          description: Renew it. The node takes the new certificate without a restart.

  - name: quorate-gateways
    rules:
      - alert: QuorateGatewayFailing
        expr: |
          sum by (job, instance) (rate(quorate_gateway_requests_total{status=~"5.."}[5m]))
          / sum by (job, instance) (rate(quorate_gateway_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of its requests."
          description: Senders that do not retry are losing points. Run `quorate status`.
      - alert: QuorateContinuousQueryBehind
        expr: quorate_gateway_continuous_query_failing == 1 or quorate_gateway_continuous_query_lag_seconds > 600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The continuous query {{ $labels.name }} of {{ $labels.database }} fails or is behind."
          description: Run `quorate cq ls` for its error. Its missed runs are made up for while their source lasts.
      - alert: QuorateWritesNotForwarded
        # The counters appear with the first loss, which `increase` alone would miss.
        expr: |
          increase(quorate_gateway_subscription_dropped_total[10m]) > 0
          or increase(quorate_gateway_subscription_gaps_total[10m]) > 0
          or (
            quorate_gateway_subscription_dropped_total > 0 unless quorate_gateway_subscription_dropped_total offset 10m
            or quorate_gateway_subscription_gaps_total > 0 unless quorate_gateway_subscription_gaps_total offset 10m
          ) and up offset 10m
        labels: { severity: warning }
        annotations:
          summary: "A subscription on {{ $labels.instance }} has missed writes, or may have."
          description: The writes are stored, but stream tasks have not seen them. The notice in `quorate status` gives the cause.
      - alert: QuoratePointsRefused
        # The counter appears with the first refused point, which `increase` alone would miss.
        expr: |
          increase(quorate_gateway_refused_points_total[10m]) > 0
          or (
            quorate_gateway_refused_points_total > 0
            unless quorate_gateway_refused_points_total offset 10m
            and on (job, instance) up offset 10m == 1
          )
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has refused points permanently ({{ $labels.reason }})."
          description: These points are lost. `quorate status` and the gateway's log name the database, a sender and the reason.
      - alert: QuorateListenerLosing
        # Senders use NaN to say that they have no value. A counter appears with its first loss.
        expr: |
          increase(quorate_gateway_udp_dropped_total{reason!="not_finite"}[10m]) > 0
          or (
            quorate_gateway_udp_dropped_total{reason!="not_finite"} > 0
            unless quorate_gateway_udp_dropped_total offset 10m
            and on (job, instance) up offset 10m == 1
          )
        labels: { severity: critical }
        annotations:
          summary: "A listener for UDP, Graphite or collectd of {{ $labels.instance }} has dropped data ({{ $labels.reason }})."
          description: The data is lost, and its senders do not know. `quorate status` and the log name the cause and a sender.
      - alert: QuorateWritesRejected
        expr: rate(quorate_gateway_requests_total{endpoint=~"write.*|prometheus|otlp", status=~"4.."}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps answering {{ $labels.status }} to writes on {{ $labels.endpoint }}."
          description: A sender is losing points. The gateway's log names it, its database and the reason.
      - alert: QuorateGatewayCertificateExpiring
        expr: quorate_gateway_tls_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The HTTPS certificate of {{ $labels.instance }} expires within two weeks."
          description: Replace its files. The gateway takes the new certificate without a restart.
