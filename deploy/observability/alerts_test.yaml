# Unit tests for alerts.yaml; run `make rules`.
rule_files:
  - alerts.yaml

evaluation_interval: 15s

tests:
  - name: a service that is gone
    interval: 15s
    input_series:
      - series: 'up{job="claimlock", instance="a:7421"}'
        values: '1x8 0x12'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockDown
        exp_alerts: []
      - eval_time: 4m
        alertname: ClaimlockDown
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              severity: critical
            exp_annotations:
              summary: "a:7421 cannot be scraped"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdown

  - name: one instance vanishes, and later the last one
    interval: 15s
    input_series:
      - series: 'up{job="claimlock", instance="a:7421"}'
        values: '1x4 stale'
      - series: 'up{job="claimlock", instance="b:7421"}'
        values: '1x16 stale'
      - series: 'up{job="other", instance="c:9100"}'
        values: '1x28'
    alert_rule_test:
      - eval_time: 5m
        alertname: ClaimlockAbsent
        exp_alerts: []
      - eval_time: 6m
        alertname: ClaimlockAbsent
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: critical
            exp_annotations:
              summary: "Prometheus finds no Claimlock instance"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockabsent

  - name: a redis that is gone
    interval: 15s
    input_series:
      - series: 'claimlock_store_up{job="claimlock", instance="a:7421"}'
        values: '1x8 0x12'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockStoreDown
        exp_alerts: []
      - eval_time: 3m
        alertname: ClaimlockStoreDown
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              severity: critical
            exp_annotations:
              summary: "Redis is unavailable to a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstoredown

  - name: a redis that is away for a moment
    interval: 15s
    input_series:
      - series: 'claimlock_store_up{job="claimlock", instance="a:7421"}'
        values: '1x8 0 1x12'
    alert_rule_test:
      - eval_time: 2m15s
        alertname: ClaimlockStoreDown
        exp_alerts: []
      - eval_time: 4m
        alertname: ClaimlockStoreDown
        exp_alerts: []

  - name: a ledger that is gone, and a service that has none
    interval: 15s
    input_series:
      - series: 'claimlock_ledger_up{job="claimlock", instance="a:7421"}'
        values: '1x8 0x12'
      - series: 'claimlock_store_up{job="claimlock", instance="b:7421"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockLedgerDown
        exp_alerts: []
      - eval_time: 3m
        alertname: ClaimlockLedgerDown
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              severity: critical
            exp_annotations:
              summary: "The PostgreSQL ledger is unavailable to a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgerdown

  - name: one call in fifty fails
    interval: 15s
    input_series:
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", grpc_code="OK"}'
        values: '0+98x60'
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", grpc_code="Unavailable"}'
        values: '0+2x60'
    alert_rule_test:
      - eval_time: 1m
        alertname: ClaimlockCallsFail
        exp_alerts: []
      - eval_time: 10m
        alertname: ClaimlockCallsFail
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: critical
            exp_annotations:
              summary: "2% of unary RPCs are failing"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockcallsfail

  - name: streams that are told to come back over another connection are not failures
    interval: 15s
    input_series:
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", grpc_code="OK"}'
        values: '0+10x60'
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="bidi_stream", grpc_service="claimlock.v1.CoordinationService", grpc_method="KeepAlive", grpc_code="Unavailable"}'
        values: '0+10x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ClaimlockCallsFail
        exp_alerts: []

  - name: callers who ask for what cannot be are not failures
    interval: 15s
    input_series:
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", grpc_code="OK"}'
        values: '0+50x60'
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", grpc_code="InvalidArgument"}'
        values: '0+50x60'
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", grpc_code="Canceled"}'
        values: '0+50x60'
    alert_rule_test:
      - eval_time: 10m
        alertname: ClaimlockCallsFail
        exp_alerts: []

  - name: a single defect
    interval: 15s
    input_series:
      - series: 'grpc_server_handled_total{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", grpc_code="Internal"}'
        values: '0x8 1x60'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockDefect
        exp_alerts: []
      - eval_time: 5m
        alertname: ClaimlockDefect
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              grpc_method: Claim
              severity: critical
            exp_annotations:
              summary: "a:7421 returned INTERNAL for Claim"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdefect
      - eval_time: 14m
        alertname: ClaimlockDefect
        exp_alerts: []

  - name: slow calls
    interval: 15s
    input_series:
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Complete", le="0.25"}'
        values: '0+90x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Complete", le="0.5"}'
        values: '0+100x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Complete", le="+Inf"}'
        values: '0+100x120'
    alert_rule_test:
      - eval_time: 5m
        alertname: ClaimlockSlow
        exp_alerts: []
      - eval_time: 20m
        alertname: ClaimlockSlow
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "RPC p99 latency is 475ms"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockslow

  - name: quick calls
    interval: 15s
    input_series:
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Complete", le="0.25"}'
        values: '0+100x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Complete", le="0.5"}'
        values: '0+100x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Complete", le="+Inf"}'
        values: '0+100x120'
    alert_rule_test:
      - eval_time: 20m
        alertname: ClaimlockSlow
        exp_alerts: []

  - name: calls that wait because they were asked to are not slow
    interval: 15s
    input_series:
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", le="0.25"}'
        values: '0+10x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", le="10"}'
        values: '0+100x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="Claim", le="+Inf"}'
        values: '0+100x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="WatchLock", le="0.25"}'
        values: '0+10x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="WatchLock", le="10"}'
        values: '0+100x120'
      - series: 'grpc_server_handling_seconds_bucket{job="claimlock", instance="a:7421", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method="WatchLock", le="+Inf"}'
        values: '0+100x120'
    alert_rule_test:
      - eval_time: 20m
        alertname: ClaimlockSlow
        exp_alerts: []

  - name: a slow redis
    interval: 15s
    input_series:
      - series: 'claimlock_store_duration_seconds_bucket{job="claimlock", instance="a:7421", script="claim", le="0.1"}'
        values: '0+90x120'
      - series: 'claimlock_store_duration_seconds_bucket{job="claimlock", instance="a:7421", script="claim", le="0.25"}'
        values: '0+100x120'
      - series: 'claimlock_store_duration_seconds_bucket{job="claimlock", instance="a:7421", script="claim", le="+Inf"}'
        values: '0+100x120'
    alert_rule_test:
      - eval_time: 5m
        alertname: ClaimlockStoreSlow
        exp_alerts: []
      - eval_time: 20m
        alertname: ClaimlockStoreSlow
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              severity: warning
            exp_annotations:
              summary: "Redis p99 latency is 235ms on a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstoreslow

  - name: a slow ledger
    interval: 15s
    input_series:
      - series: 'claimlock_ledger_duration_seconds_bucket{job="claimlock", instance="a:7421", statement="complete", le="0.25"}'
        values: '0+90x120'
      - series: 'claimlock_ledger_duration_seconds_bucket{job="claimlock", instance="a:7421", statement="complete", le="0.5"}'
        values: '0+100x120'
      - series: 'claimlock_ledger_duration_seconds_bucket{job="claimlock", instance="a:7421", statement="complete", le="+Inf"}'
        values: '0+100x120'
    alert_rule_test:
      - eval_time: 5m
        alertname: ClaimlockLedgerSlow
        exp_alerts: []
      - eval_time: 20m
        alertname: ClaimlockLedgerSlow
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              severity: warning
            exp_annotations:
              summary: "Ledger p99 latency is 475ms on a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgerslow

  - name: a sweep that takes its time holds nobody up
    interval: 15s
    input_series:
      - series: 'claimlock_ledger_duration_seconds_bucket{job="claimlock", instance="a:7421", statement="sweep", le="0.25"}'
        values: '0x120'
      - series: 'claimlock_ledger_duration_seconds_bucket{job="claimlock", instance="a:7421", statement="sweep", le="+Inf"}'
        values: '0+100x120'
    alert_rule_test:
      - eval_time: 20m
        alertname: ClaimlockLedgerSlow
        exp_alerts: []

  # The test clock starts at 0.
  - name: a ledger that was swept for ten minutes, and then no more
    interval: 1m
    input_series:
      - series: 'claimlock_ledger_up{job="claimlock", instance="a:7421"}'
        values: '1x60'
      - series: 'claimlock_ledger_up{job="claimlock", instance="b:7421"}'
        values: '1x60'
      - series: 'claimlock_ledger_clean_timestamp_seconds{job="claimlock", instance="a:7421"}'
        values: '0x60'
      - series: 'claimlock_ledger_clean_timestamp_seconds{job="claimlock", instance="b:7421"}'
        values: '0+60x10 600x50'
    alert_rule_test:
      - eval_time: 35m
        alertname: ClaimlockLedgerNotSwept
        exp_alerts: []
      - eval_time: 45m
        alertname: ClaimlockLedgerNotSwept
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "The backlog of expired ledger rows is not being cleared"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgernotswept

  - name: a ledger that was never swept
    interval: 1m
    input_series:
      - series: 'claimlock_ledger_up{job="claimlock", instance="a:7421"}'
        values: '1x60'
    alert_rule_test:
      - eval_time: 14m
        alertname: ClaimlockLedgerNotSwept
        exp_alerts: []
      - eval_time: 16m
        alertname: ClaimlockLedgerNotSwept
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "The backlog of expired ledger rows is not being cleared"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgernotswept

  - name: a ledger that is swept all the time
    interval: 1m
    input_series:
      - series: 'claimlock_ledger_up{job="claimlock", instance="a:7421"}'
        values: '1x60'
      - series: 'claimlock_ledger_clean_timestamp_seconds{job="claimlock", instance="a:7421"}'
        values: '0+60x60'
    alert_rule_test:
      - eval_time: 50m
        alertname: ClaimlockLedgerNotSwept
        exp_alerts: []

  # Starts a week and an hour before expiry to keep the test fast. One of two instances renews.
  - name: a certificate that was not renewed
    interval: 1m
    input_series:
      - series: 'claimlock_tls_certificate_expiry_timestamp_seconds{job="claimlock", instance="a:7421"}'
        values: '608400x120'
      - series: 'claimlock_tls_certificate_expiry_timestamp_seconds{job="claimlock", instance="b:7421"}'
        values: '608400x30 1818000x90'
    alert_rule_test:
      - eval_time: 70m
        alertname: ClaimlockCertificateExpires
        exp_alerts: []
      - eval_time: 80m
        alertname: ClaimlockCertificateExpires
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              severity: critical
            exp_annotations:
              summary: "The TLS certificate of a:7421 expires within 7 days or has expired"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockcertificateexpires

  - name: an uncertain claim
    interval: 15s
    input_series:
      - series: 'claimlock_claims_total{job="claimlock", instance="a:7421", outcome="uncertain"}'
        values: '0x8 1x60'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockClaimsUncertain
        exp_alerts: []
      - eval_time: 5m
        alertname: ClaimlockClaimsUncertain
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "Uncertain claims are blocking retries and must be resolved"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockclaimsuncertain

  - name: a backlog of uncertain claims that nears its expiry and then expires
    interval: 1m
    input_series:
      - series: 'claimlock_uncertain_claims{job="claimlock", instance="a:7421"}'
        values: '0x9 5x89 0x100'
      - series: 'claimlock_uncertain_next_expiry_seconds{job="claimlock", instance="a:7421"}'
        values: '0x9 300000x39 200000x49 0x100'
      - series: 'claimlock_uncertain_expired_total{job="claimlock", instance="a:7421"}'
        values: '0x99 5x100'
      - series: 'claimlock_uncertain_check_ok{job="claimlock", instance="a:7421"}'
        values: '1x120 0x80'
    alert_rule_test:
      - eval_time: 5m
        alertname: ClaimlockUncertainExpiring
        exp_alerts: []
      - eval_time: 30m
        alertname: ClaimlockUncertainExpiring
        exp_alerts: []
      - eval_time: 60m
        alertname: ClaimlockUncertainExpiring
        exp_alerts:
          - exp_labels: {job: claimlock, severity: critical}
            exp_annotations:
              summary: "An uncertain claim expires within 3 days; a retry would then run its work again"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainexpiring
      - eval_time: 90m
        alertname: ClaimlockUncertainBacklog
        exp_alerts:
          - exp_labels: {job: claimlock, severity: warning}
            exp_annotations:
              summary: "5 uncertain claims block their keys until they are resolved"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainbacklog
      - eval_time: 90m
        alertname: ClaimlockUncertainExpired
        exp_alerts: []
      - eval_time: 105m
        alertname: ClaimlockUncertainBacklog
        exp_alerts: []
      - eval_time: 105m
        alertname: ClaimlockUncertainExpired
        exp_alerts:
          - exp_labels: {job: claimlock, severity: critical}
            exp_annotations:
              summary: "Uncertain claims expired unresolved; their work may run twice"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainexpired
      - eval_time: 140m
        alertname: ClaimlockUncertainUnchecked
        exp_alerts: []
      - eval_time: 190m
        alertname: ClaimlockUncertainUnchecked
        exp_alerts:
          - exp_labels: {job: claimlock, severity: warning}
            exp_annotations:
              summary: "No instance can count all uncertain claims"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainunchecked
      - eval_time: 190m
        alertname: ClaimlockUncertainExpired
        exp_alerts: []

  - name: expiries that a new instance reports before its first scrape
    interval: 1m
    input_series:
      - series: 'claimlock_uncertain_expired_total{job="claimlock", instance="a:7421"}'
        values: '_x9 5x100'
    alert_rule_test:
      - eval_time: 15m
        alertname: ClaimlockUncertainExpired
        exp_alerts:
          - exp_labels: {job: claimlock, severity: critical}
            exp_annotations:
              summary: "Uncertain claims expired unresolved; their work may run twice"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainexpired
      - eval_time: 100m
        alertname: ClaimlockUncertainExpired
        exp_alerts: []

  - name: mismatches, and a few of them
    interval: 15s
    input_series:
      - series: 'claimlock_claims_total{job="claimlock", instance="a:7421", outcome="mismatch"}'
        values: '0+1x120'
    alert_rule_test:
      - eval_time: 1m
        alertname: ClaimlockClaimsMismatch
        exp_alerts: []
      - eval_time: 10m
        alertname: ClaimlockClaimsMismatch
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "Idempotency keys are being reused for different requests"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockclaimsmismatch

  - name: lost leases
    interval: 15s
    input_series:
      - series: 'claimlock_lease_lost_total{job="claimlock", instance="a:7421", reason="lease_over"}'
        values: '0+1x120'
    alert_rule_test:
      - eval_time: 1m
        alertname: ClaimlockLeasesLost
        exp_alerts: []
      - eval_time: 10m
        alertname: ClaimlockLeasesLost
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "Leases are expiring before their holders finish"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockleaseslost

  - name: tokens that were released are no lost leases
    interval: 15s
    input_series:
      - series: 'claimlock_lease_lost_total{job="claimlock", instance="a:7421", reason="released"}'
        values: '0+9x120'
      - series: 'claimlock_lease_lost_total{job="claimlock", instance="a:7421", reason="completed"}'
        values: '0+9x120'
    alert_rule_test:
      - eval_time: 10m
        alertname: ClaimlockLeasesLost
        exp_alerts: []

  - name: two versions
    interval: 15s
    input_series:
      - series: 'claimlock_build_info{job="claimlock", instance="a:7421", version="0.1.0"}'
        values: '1x300'
      - series: 'claimlock_build_info{job="claimlock", instance="b:7421", version="0.2.0"}'
        values: '1x300'
    alert_rule_test: &versions_differ
      - eval_time: 30m
        alertname: ClaimlockVersionsDiffer
        exp_alerts: []
      - eval_time: 70m
        alertname: ClaimlockVersionsDiffer
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: info
            exp_annotations:
              summary: "Instances are running different versions"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockversionsdiffer

  - name: two commits of one version
    interval: 15s
    input_series:
      - series: 'claimlock_commit_info{job="claimlock", instance="a:7421", commit="aaaa"}'
        values: '1x300'
      - series: 'claimlock_commit_info{job="claimlock", instance="b:7421", commit="bbbb"}'
        values: '1x300'
    alert_rule_test: *versions_differ

  - name: one shard stays down, one fails over and one is healthy
    interval: 15s
    input_series:
      - series: 'claimlock_store_shard_up{job="claimlock", instance="a:7421", primary="r1:6379"}'
        values: '1x8 0x12'
      - series: 'claimlock_store_shard_up{job="claimlock", instance="a:7421", primary="r2:6379"}'
        values: '1x8 0 0 stale'
      - series: 'claimlock_store_shard_up{job="claimlock", instance="a:7421", primary="r3:6379"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 2m30s
        alertname: ClaimlockShardDown
        exp_alerts: []
      - eval_time: 3m
        alertname: ClaimlockShardDown
        exp_alerts:
          - exp_labels:
              job: claimlock
              instance: a:7421
              primary: r1:6379
              severity: critical
            exp_annotations:
              summary: "Redis shard r1:6379 is unavailable to a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlocksharddown

  - name: discovery keeps failing on one instance, and recovers on another
    interval: 15s
    input_series:
      - series: 'claimlock_store_discovery_failing{job="claimlock", instance="a:7421"}'
        values: '1x12'
      - series: 'claimlock_store_discovery_failing{job="claimlock", instance="b:7421"}'
        values: '1x4 0x8'
    alert_rule_test:
      - eval_time: 1m
        alertname: ClaimlockDiscoveryFailing
        exp_alerts: []
      - eval_time: 3m
        alertname: ClaimlockDiscoveryFailing
        exp_alerts:
          - exp_labels: {job: claimlock, instance: "a:7421", severity: warning}
            exp_annotations:
              summary: "Redis discovery fails on a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdiscoveryfailing

  - name: two instances see one failover, and one restarts later
    interval: 15s
    input_series:
      - series: 'claimlock_store_primary_changes_total{job="claimlock", instance="a:7421"}'
        values: '0x8 1x60'
      - series: 'claimlock_store_primary_changes_total{job="claimlock", instance="b:7421"}'
        values: '0x8 1x30 0x30'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockPrimaryChanged
        exp_alerts: []
      - eval_time: 3m
        alertname: ClaimlockPrimaryChanged
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "A Redis primary failed over or restarted; recent writes may be lost"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockprimarychanged
      - eval_time: 15m
        alertname: ClaimlockPrimaryChanged
        exp_alerts: []

  - name: a first data loss, and later one that an instance reports at startup
    interval: 1m
    input_series:
      - series: 'claimlock_store_data_losses_total{job="claimlock", instance="a:7421"}'
        values: '0x19 1x60'
      - series: 'claimlock_store_data_losses_total{job="claimlock", instance="b:7421"}'
        values: '_x40 1x40'
    alert_rule_test:
      - eval_time: 19m
        alertname: ClaimlockDataLost
        exp_alerts: []
      - eval_time: 20m
        alertname: ClaimlockDataLost
        exp_alerts: &data_lost
          - exp_labels:
              job: claimlock
              severity: critical
            exp_annotations:
              summary: "Redis lost data; without a ledger, new claims are refused until the loss is acknowledged"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdatalost
      - eval_time: 39m
        alertname: ClaimlockDataLost
        exp_alerts: []
      - eval_time: 40m
        alertname: ClaimlockDataLost
        exp_alerts: *data_lost
      - eval_time: 55m
        alertname: ClaimlockDataLost
        exp_alerts: []

  - name: a data loss outlasts a restart, until it is acknowledged
    interval: 1m
    input_series:
      - series: 'claimlock_unacknowledged_data_losses{job="claimlock", instance="a:7421"}'
        values: '1x59 stale 0 1x9 0x9'
    alert_rule_test:
      - eval_time: 61m
        alertname: ClaimlockDataLossUnacknowledged
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: critical
            exp_annotations:
              summary: "A store lost data, and no operator has acknowledged it"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdatalossunacknowledged
      - eval_time: 75m
        alertname: ClaimlockDataLossUnacknowledged
        exp_alerts: []

  - name: a first loss of ledger commits, and later one that an instance reports at startup
    interval: 1m
    input_series:
      - series: 'claimlock_ledger_data_losses_total{job="claimlock", instance="a:7421"}'
        values: '0x19 1x60'
      - series: 'claimlock_ledger_data_losses_total{job="claimlock", instance="b:7421"}'
        values: '_x40 1x40'
    alert_rule_test:
      - eval_time: 19m
        alertname: ClaimlockLedgerDataLost
        exp_alerts: []
      - eval_time: 20m
        alertname: ClaimlockLedgerDataLost
        exp_alerts: &commits_lost
          - exp_labels:
              job: claimlock
              severity: critical
            exp_annotations:
              summary: "The ledger lost commits; new claims are refused until the loss is acknowledged"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgerdatalost
      - eval_time: 39m
        alertname: ClaimlockLedgerDataLost
        exp_alerts: []
      - eval_time: 40m
        alertname: ClaimlockLedgerDataLost
        exp_alerts: *commits_lost
      - eval_time: 55m
        alertname: ClaimlockLedgerDataLost
        exp_alerts: []

  - name: a burst of unreplicated writes
    interval: 15s
    input_series:
      - series: 'claimlock_store_not_replicated_total{job="claimlock", instance="a:7421"}'
        values: '0x8 20x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockWritesNotReplicated
        exp_alerts: []
      - eval_time: 3m
        alertname: ClaimlockWritesNotReplicated
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "Too few Redis replicas acknowledged writes"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockwritesnotreplicated
      - eval_time: 10m
        alertname: ClaimlockWritesNotReplicated
        exp_alerts: []

  - name: a redis that fills up, one that evicts, and an overload
    interval: 15s
    input_series:
      - series: 'claimlock_store_memory_used_bytes{job="claimlock", instance="a:7421", primary="r:6379"}'
        values: '50x8 95x40'
      - series: 'claimlock_store_memory_limit_bytes{job="claimlock", instance="a:7421", primary="r:6379"}'
        values: '100x49'
      - series: 'claimlock_store_memory_used_bytes{job="claimlock", instance="a:7421", primary="unlimited:6379"}'
        values: '50x49'
      - series: 'claimlock_store_memory_limit_bytes{job="claimlock", instance="a:7421", primary="unlimited:6379"}'
        values: '0x49'
      - series: 'claimlock_store_full{job="claimlock", instance="a:7421", primary="r:6379"}'
        values: '0x8 1x40'
      - series: 'claimlock_store_may_evict{job="claimlock", instance="a:7421", primary="r:6379"}'
        values: '0x8 1x40'
      - series: 'claimlock_store_evicted_keys_total{job="claimlock", instance="a:7421"}'
        values: '0x8 1+1x40'
      - series: 'claimlock_shed_requests_total{job="claimlock", instance="a:7421"}'
        values: '0x8 1+1x40'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockStoreFull
        exp_alerts: []
      - eval_time: 8m
        alertname: ClaimlockStoreFull
        exp_alerts:
          - exp_labels:
              job: claimlock
              primary: r:6379
              severity: critical
            exp_annotations:
              summary: "Redis r:6379 is full and refuses new grants"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstorefull
      - eval_time: 2m
        alertname: ClaimlockStoreAlmostFull
        exp_alerts: []
      - eval_time: 8m
        alertname: ClaimlockStoreAlmostFull
        exp_alerts:
          - exp_labels:
              job: claimlock
              primary: r:6379
              severity: warning
            exp_annotations:
              summary: "Redis r:6379 uses 95% of maxmemory"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstorealmostfull
      - eval_time: 2m
        alertname: ClaimlockStoreMayEvict
        exp_alerts: []
      - eval_time: 8m
        alertname: ClaimlockStoreMayEvict
        exp_alerts:
          - exp_labels:
              job: claimlock
              primary: r:6379
              severity: warning
            exp_annotations:
              summary: "Redis r:6379 evicts keys when it is full"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstoremayevict
      - eval_time: 2m
        alertname: ClaimlockKeysEvicted
        exp_alerts: []
      - eval_time: 8m
        alertname: ClaimlockKeysEvicted
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: critical
            exp_annotations:
              summary: "Redis evicted keys; claims and locks may have been granted twice"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockkeysevicted
      - eval_time: 2m
        alertname: ClaimlockOverloaded
        exp_alerts: []
      - eval_time: 8m
        alertname: ClaimlockOverloaded
        exp_alerts:
          - exp_labels:
              job: claimlock
              severity: warning
            exp_annotations:
              summary: "New requests are being shed because of overload"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockoverloaded

  - name: a quorum member is down or keeps restarting, while another serves one long quarantine
    interval: 1m
    input_series:
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="a:7421", member="down:6379"}'
        values: '1 0x11'
      - series: 'claimlock_lock_quorum_member_quarantine_seconds{job="claimlock", instance="a:7421", member="down:6379"}'
        values: '0x12'
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="a:7421", member="restarting:6379"}'
        values: '1 0x11'
      - series: 'claimlock_lock_quorum_member_quarantine_seconds{job="claimlock", instance="a:7421", member="restarting:6379"}'
        values: '0 50 20 55 25 60 30 45 15 50 20 55 25'
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="a:7421", member="quarantined:6379"}'
        values: '1 0x11'
      - series: 'claimlock_lock_quorum_member_quarantine_seconds{job="claimlock", instance="a:7421", member="quarantined:6379"}'
        values: '0 0 3600-60x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: ClaimlockQuorumMemberNotVoting
        exp_alerts: []
      - eval_time: 10m
        alertname: ClaimlockQuorumMemberNotVoting
        exp_alerts:
          - exp_labels: {job: claimlock, instance: "a:7421", member: "down:6379", severity: warning}
            exp_annotations:
              summary: "Lock quorum member down:6379 is not voting for a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockquorummembernotvoting
          - exp_labels: {job: claimlock, instance: "a:7421", member: "restarting:6379", severity: warning}
            exp_annotations:
              summary: "Lock quorum member restarting:6379 is not voting for a:7421"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockquorummembernotvoting

  - name: one instance loses a quorum member, and later the majority
    interval: 1m
    input_series:
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="a:7421", member="q1:6379"}'
        values: '1 0 0 0 0'
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="a:7421", member="q2:6379"}'
        values: '1 1 1 0 0'
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="a:7421", member="q3:6379"}'
        values: '1x4'
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="b:7421", member="q1:6379"}'
        values: '1x4'
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="b:7421", member="q2:6379"}'
        values: '1x4'
      - series: 'claimlock_lock_quorum_member_voting{job="claimlock", instance="b:7421", member="q3:6379"}'
        values: '1x4'
    alert_rule_test:
      - eval_time: 2m
        alertname: ClaimlockQuorumLost
        exp_alerts: []
      - eval_time: 4m
        alertname: ClaimlockQuorumLost
        exp_alerts:
          - exp_labels: {job: claimlock, instance: "a:7421", severity: critical}
            exp_annotations:
              summary: "a:7421 has no lock quorum majority; lock requests fail"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockquorumlost

  - name: one instance drops log lines, and another did so earlier
    interval: 1m
    input_series:
      - series: 'claimlock_log_lines_dropped_total{job="claimlock", instance="a:7421"}'
        values: '0 0 40'
      - series: 'claimlock_log_lines_dropped_total{job="claimlock", instance="b:7421"}'
        values: '7 7 7'
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="ClaimlockLogLinesDropped"})
        eval_time: 2m
        exp_samples:
          - {labels: '{instance="a:7421"}', value: 1}

  - name: a gateway blocks one key, ignores one, loses Claimlock, and briefly loses its upstream
    interval: 1m
    input_series:
      - series: 'claimlock_gateway_events_total{job="shop", outcome="left-uncertain"}'
        values: '0 0 1x20'
      - series: 'claimlock_gateway_events_total{job="shop", outcome="key-ignored"}'
        values: '0 0 1x20'
      - series: 'claimlock_gateway_events_total{job="shop", outcome="unavailable"}'
        values: '0+1x20'
      - series: 'claimlock_gateway_events_total{job="shop", outcome="upstream-unreachable"}'
        values: '0 0 50x20'
    promql_expr_test:
      - expr: count by (alertname, outcome) (ALERTS{job="shop", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="ClaimlockGatewayLeftUncertain"}', value: 1}
          - {labels: '{alertname="ClaimlockGatewayUnprotected", outcome="key-ignored"}', value: 1}
          - {labels: '{alertname="ClaimlockGatewayFailing", outcome="unavailable"}', value: 1}

  - name: an uncertain claim pages after an hour, and steps are silent without their setting
    interval: 1m
    input_series:
      - series: 'claimlock_uncertain_oldest_age_seconds{job="claimlock", instance="a:7421"}'
        values: '0+60x70'
    alert_rule_test:
      - {eval_time: 59m, alertname: ClaimlockUncertainOverdue, exp_alerts: []}
      - eval_time: 63m
        alertname: ClaimlockUncertainOverdue
        exp_alerts:
          - exp_labels: {job: claimlock, severity: critical}
            exp_annotations:
              summary: "An uncertain claim has waited for an operator for over an hour"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainoverdue
      - {eval_time: 63m, alertname: ClaimlockCallPending, exp_alerts: []}
      - {eval_time: 63m, alertname: ClaimlockFunctionUnfinished, exp_alerts: []}
      - {eval_time: 63m, alertname: ClaimlockStepsUnchecked, exp_alerts: []}

  # Both instances lose the database after 20 minutes. Only b regains it after 30, and finds nothing unfinished.
  - name: an outage resolves no alert about steps, and a stale instance keeps none firing
    interval: 1m
    input_series:
      - series: 'claimlock_steps_check_ok{job="claimlock", instance="a:7421", database="shop"}'
        values: '1x20 0x19'
      - series: 'claimlock_steps_check_ok{job="claimlock", instance="b:7421", database="shop"}'
        values: '1x20 0x9 1x9'
      - series: 'claimlock_steps_oldest_call_age_seconds{job="claimlock", instance="a:7421", database="shop"}'
        values: '0+60x20 1200x19'
      - series: 'claimlock_steps_oldest_call_age_seconds{job="claimlock", instance="b:7421", database="shop"}'
        values: '0+60x20 1200x9 0x9'
      - series: 'claimlock_steps_oldest_function_age_seconds{job="claimlock", instance="a:7421", database="shop"}'
        values: '0+60x20 1200x19'
      - series: 'claimlock_steps_oldest_function_age_seconds{job="claimlock", instance="b:7421", database="shop"}'
        values: '0+60x20 1200x9 0x9'
    alert_rule_test:
      - {eval_time: 14m, alertname: ClaimlockCallPending, exp_alerts: []}
      - {eval_time: 14m, alertname: ClaimlockFunctionUnfinished, exp_alerts: []}
      - {eval_time: 24m, alertname: ClaimlockStepsUnchecked, exp_alerts: []}
      - eval_time: 28m
        alertname: ClaimlockCallPending
        exp_alerts:
          - exp_labels: {job: claimlock, database: shop, severity: critical}
            exp_annotations:
              summary: "A call in shop has had no result for over 15 minutes"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockcallpending
      - eval_time: 28m
        alertname: ClaimlockFunctionUnfinished
        exp_alerts:
          - exp_labels: {job: claimlock, database: shop, severity: critical}
            exp_annotations:
              summary: "A resumable function in shop has been unfinished for over 15 minutes"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockfunctionunfinished
      - eval_time: 28m
        alertname: ClaimlockStepsUnchecked
        exp_alerts:
          - exp_labels: {job: claimlock, database: shop, severity: critical}
            exp_annotations:
              summary: "No instance can check shop for unfinished payments"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstepsunchecked
      - {eval_time: 35m, alertname: ClaimlockCallPending, exp_alerts: []}
      - {eval_time: 35m, alertname: ClaimlockFunctionUnfinished, exp_alerts: []}
      - {eval_time: 35m, alertname: ClaimlockStepsUnchecked, exp_alerts: []}

  - name: a holder hangs, its clients move to another instance with a gap, and an operator ends it
    interval: 1m
    input_series:
      - {series: 'claimlock_lock_stalled_seconds{job="claimlock", instance="a:7421"}', values: '0+60x69 stale'}
      - {series: 'claimlock_lock_stalled_seconds{job="claimlock", instance="b:7421"}', values: '0x70 4260+60x9 0x9'}
      - {series: 'claimlock_claim_oldest_running_seconds{job="claimlock", instance="a:7421"}', values: '0+60x69 stale'}
      - {series: 'claimlock_claim_oldest_running_seconds{job="claimlock", instance="b:7421"}', values: '0x70 4260+60x9 0x9'}
    alert_rule_test:
      - {eval_time: 20m, alertname: ClaimlockLockStuck, exp_alerts: []}
      - {eval_time: 60m, alertname: ClaimlockClaimStuck, exp_alerts: []}
      - eval_time: 72m
        alertname: ClaimlockLockStuck
        exp_alerts:
          - exp_labels: {job: claimlock, severity: critical}
            exp_annotations:
              summary: "A lock's holder has kept it for over 15 minutes, and others are waiting"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlocklockstuck
      - eval_time: 70m30s
        alertname: ClaimlockClaimStuck
        exp_alerts:
          - exp_labels: {job: claimlock, severity: critical}
            exp_annotations:
              summary: "A claim has been running for over an hour"
              runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockclaimstuck
      - {eval_time: 83m, alertname: ClaimlockLockStuck, exp_alerts: []}
      - {eval_time: 83m, alertname: ClaimlockClaimStuck, exp_alerts: []}

  - name: a long queue that advances, and then a brief wait for a leader's lock
    interval: 1m
    input_series:
      - {series: 'claimlock_lock_longest_wait_seconds{job="claimlock", instance="a:7421"}', values: '0+60x30 30 0x9'}
      - {series: 'claimlock_lock_stalled_seconds{job="claimlock", instance="a:7421"}', values: '120x30 86400 0x9'}
    promql_expr_test:
      - {eval_time: 40m, expr: 'max_over_time(ALERTS{alertname="ClaimlockLockStuck", alertstate="firing"}[1h])', exp_samples: []}
