# Unit tests for the overview in dashboard.json; run `make rules`. A panel without a sample shows "No data" in red.
rule_files:
  - ../../target/checked/overview.json

evaluation_interval: 15s

tests:
  # Both instances are idle until 2m and busy until 4m. Then b is killed, and a at 5m. Each later leaves service discovery.
  - interval: 15s
    input_series:
      - {series: 'up{job="claimlock", instance="a"}', values: '1x20 0x3 stale'}
      - {series: 'up{job="claimlock", instance="b"}', values: '1x16 0 0 stale'}
      - {series: 'claimlock_build_info{job="claimlock", instance="a", version="1"}', values: '1x20 stale'}
      - {series: 'claimlock_store_up{job="claimlock", instance="a"}', values: '1x20 stale'}
      # Without staleness markers, as after some remote writes.
      - {series: 'claimlock_build_info{job="claimlock", instance="b", version="1"}', values: '1x16'}
      - {series: 'claimlock_store_up{job="claimlock", instance="b"}', values: '1x12 0x3'}
      - series: 'grpc_server_handled_total{job="claimlock", instance="a", grpc_service="claimlock.v1.CoordinationService", grpc_code="OK"}'
        values: '0x8 45+45x11 stale'
      - series: 'grpc_server_handled_total{job="claimlock", instance="b", grpc_service="claimlock.v1.CoordinationService", grpc_code="Unavailable"}'
        values: '0x8 15+15x7 stale'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a", grpc_service="claimlock.v1.CoordinationService", grpc_type="unary", le="1"}'
        values: '0x8 45+45x11 stale'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a", grpc_service="claimlock.v1.CoordinationService", grpc_type="unary", le="+Inf"}'
        values: '0x8 45+45x11 stale'
    promql_expr_test:
      - eval_time: 2m # Idle.
        expr: &overview round(overview, 0.01)
        exp_samples:
          - {labels: '{panel="Instances"}', value: 2}
          - {labels: '{panel="Redis availability"}', value: 1}
          - {labels: '{panel="Request rate"}', value: 0}
          - {labels: '{panel="Error rate"}', value: 0}
          - {labels: '{panel="p99 latency"}', value: 0}
          - {labels: '{panel="Versions", version="1"}', value: 2}
      - eval_time: 4m # Busy, and b has lost Redis.
        expr: *overview
        exp_samples:
          - {labels: '{panel="Instances"}', value: 2}
          - {labels: '{panel="Redis availability"}', value: 0.5}
          - {labels: '{panel="Request rate"}', value: 4}
          - {labels: '{panel="Error rate"}', value: 0.25}
          - {labels: '{panel="p99 latency"}', value: 0.99}
          - {labels: '{panel="Versions", version="1"}', value: 2}
      - eval_time: 4m15s # The first failed scrape of b.
        expr: *overview
        exp_samples:
          - {labels: '{panel="Instances"}', value: 1}
          - {labels: '{panel="Instances down"}', value: 1}
          - {labels: '{panel="Redis availability"}', value: 1}
          - {labels: '{panel="Request rate"}', value: 3}
          - {labels: '{panel="Error rate"}', value: 0}
          - {labels: '{panel="p99 latency"}', value: 0.99}
          - {labels: '{panel="Versions", version="1"}', value: 1}
      - eval_time: 5m15s # The first failed scrape of a, and b is no longer listed.
        expr: *overview
        exp_samples:
          - {labels: '{panel="Instances"}', value: 0}
          - {labels: '{panel="Instances down"}', value: 1}
      - eval_time: 6m15s # Neither is listed.
        expr: *overview
        exp_samples:
          - {labels: '{panel="Instances"}', value: 0}
