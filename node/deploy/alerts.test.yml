# Tests of alerts.yml, for `promtool test rules alerts.test.yml`. Each compares all alerts that fire at a given time.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a restart is no alert, but a node that stays down is
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1 0 1 1 1 1 }
      - { series: 'up{job="quorate", instance="n2"}', values: 1 0 0 0 0 0 }
      - { series: 'up{job="other", instance="n3"}', values: 0 0 0 0 0 0 }
    promql_expr_test:
      - expr: &firing count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="QuorateDown", instance="n2"}', value: 1 }]

  - name: one node without a leader is unhealthy, and all of them are an outage
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x8 }
      - { series: 'quorate_node_healthy{job="quorate", instance="n1"}', values: 0+0x8 }
      - { series: 'quorate_meta_has_leader{job="quorate", instance="n1"}', values: 0+0x8 }
      - { series: 'quorate_meta_has_leader{job="quorate", instance="n2"}', values: 1+0x4 0+0x3 }
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: [{ labels: '{alertname="QuorateUnhealthy", instance="n1"}', value: 1 }]
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="QuorateUnhealthy", instance="n1"}', value: 1 }
          - { labels: '{alertname="QuorateNoLeader"}', value: 1 }

  - name: one slow sync is no alert, but a slow disk and a brief withdrawal are
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x8 }
      - { series: 'quorate_disk_sync_seconds{job="quorate", instance="n1"}', values: 0 0 3 0+0x5 }
      - { series: 'quorate_disk_sync_seconds{job="quorate", instance="n2"}', values: 0.5+0x8 }
      - { series: 'quorate_disk_blocked_read_seconds{job="quorate", instance="n3"}', values: 1+60x8 }
      - { series: 'quorate_node_withdrawn{job="quorate", instance="n4"}', values: 0 1 0+0x6 }
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="QuorateDiskSlow", instance="n2"}', value: 1 }
          - { labels: '{alertname="QuorateDiskSlow", instance="n3"}', value: 1 }
          - { labels: '{alertname="QuorateWithdrawn", instance="n4"}', value: 1 }

  - name: hints are an alert only while none are delivered
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x20 }
      - { series: 'quorate_hints_pending{instance="n1", target="3"}', values: 50+0x20 }
      - { series: 'quorate_hints_delivered_total{instance="n1", target="3"}', values: 0+9x20 }
      - { series: 'quorate_hints_pending{instance="n2", target="3"}', values: 50+9x20 }
      - { series: 'quorate_hints_delivered_total{instance="n2", target="3"}', values: 7+0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: [{ labels: '{alertname="QuorateHintsNotDelivered", instance="n2"}', value: 1 }]

  - name: the first write that was not forwarded is an alert, and earlier ones are none
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x30 }
      - { series: 'quorate_gateway_subscription_gaps_total{job="quorate", instance="n1"}', values: _x12 1+0x18 }
      - { series: 'up{job="quorate", instance="n2"}', values: 1+0x30 }
      - { series: 'quorate_gateway_subscription_dropped_total{job="quorate", instance="n2"}', values: 5+0x26 6+0x3 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="QuorateWritesNotForwarded", instance="n1"}', value: 1 }]
      - expr: *firing
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="QuorateWritesNotForwarded", instance="n2"}', value: 1 }]

  - name: the first refused point is an alert, and points refused long ago are none
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x30 }
      - { series: 'quorate_gateway_refused_points_total{job="quorate", instance="n1", reason="limit"}', values: _x12 1+0x18 }
      - { series: 'up{job="quorate", instance="n2"}', values: 1+0x30 }
      - { series: 'quorate_gateway_refused_points_total{job="quorate", instance="n2", reason="expired"}', values: 5+0x26 6+0x3 }
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="QuoratePointsRefused", instance="n1"}', value: 1 }]
      - expr: *firing
        eval_time: 30m
        exp_samples: [{ labels: '{alertname="QuoratePointsRefused", instance="n2"}', value: 1 }]

  - name: the first loss of a listener is an alert, and NaN is none
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x30 }
      - { series: 'quorate_gateway_udp_dropped_total{job="quorate", instance="n1", reason="refused"}', values: _x12 1+0x18 }
      - { series: 'quorate_gateway_udp_dropped_total{job="quorate", instance="n1", reason="not_finite"}', values: 0+1x30 }
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples: [{ labels: '{alertname="QuorateListenerLosing", instance="n1"}', value: 1 }]
      - expr: *firing
        eval_time: 30m
        exp_samples: []

  - name: failed requests count by their share, and the sender's own errors do not
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x10 }
      - { series: 'quorate_gateway_requests_total{instance="n1", status="204"}', values: 0+90x10 }
      - { series: 'quorate_gateway_requests_total{instance="n1", status="503"}', values: 0+10x10 }
      - { series: 'quorate_gateway_requests_total{instance="n2", status="400"}', values: 0+990x10 }
      - { series: 'quorate_gateway_requests_total{instance="n2", status="503"}', values: 0+10x10 }
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
        exp_samples: [{ labels: '{alertname="QuorateGatewayFailing", instance="n1"}', value: 1 }]

  - name: rejected writes are an alert, and mistaken queries are none
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x12 }
      - { series: 'quorate_gateway_requests_total{instance="n1", endpoint="write_v2", status="401"}', values: 0+6x12 }
      - { series: 'quorate_gateway_requests_total{instance="n2", endpoint="query", status="400"}', values: 0+6x12 }
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="QuorateWritesRejected", instance="n1"}', value: 1 }]

  - name: a filling disk, a slow clock and an expiring certificate
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x70 }
      - { series: 'quorate_disk_free_bytes{instance="n1"}', values: 1000-1x70 }
      - { series: 'quorate_disk_free_bytes{instance="n2"}', values: 9000-1x70 }
      - { series: 'quorate_clock_offset_seconds{instance="n1"}', values: 1+0x70 }
      - { series: 'quorate_clock_offset_seconds{instance="n2"}', values: -3+0x70 }
      - { series: 'quorate_tls_certificate_expiry_timestamp_seconds{instance="n1"}', values: 1300000+0x70 }
      - { series: 'quorate_tls_certificate_expiry_timestamp_seconds{instance="n2"}', values: 1200000+0x70 }
    promql_expr_test:
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="QuorateDiskFillingUp", instance="n1"}', value: 1 }
          - { labels: '{alertname="QuorateClockWrong", instance="n2"}', value: 1 }
          - { labels: '{alertname="QuorateCertificateExpiring", instance="n2"}', value: 1 }

  - name: a jump of the clocks is an alert only if it leads to a wrong time
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="n1"}', values: 1+0x8 }
      - { series: 'quorate_information{instance="n1", kind="clock_jump"}', values: 1+0x8 }
      - { series: 'quorate_clock_median_seconds{instance="n1"}', values: 0+60x8 }
      - { series: 'quorate_clock_median_seconds{instance="n2"}', values: 7200+60x8 }
      - { series: 'quorate_notice{instance="n3", kind="disk_low"}', values: 1+0x8 }
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="QuorateClusterClockWrong", instance="n2"}', value: 1 }
          - { labels: '{alertname="QuorateNotice", instance="n3"}', value: 1 }

  - name: a continuous query that keeps failing
    interval: 1m
    input_series:
      - { series: 'up{job="quorate", instance="g1"}', values: 1+0x8 }
      - { series: 'quorate_gateway_continuous_query_failing{instance="g1", name="a"}', values: 1+0x8 }
      - { series: 'quorate_gateway_continuous_query_failing{instance="g2", name="b"}', values: 1 1 0+0x6 }
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
        exp_samples: [{ labels: '{alertname="QuorateContinuousQueryBehind", instance="g1"}', value: 1 }]
