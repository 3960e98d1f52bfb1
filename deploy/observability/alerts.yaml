# Prometheus alert rules for all instances in the `claimlock` job; see docs/runbook.md.
# `make rules` validates them and runs alerts_test.yaml.
groups:
  - name: claimlock
    rules:
      - alert: ClaimlockDown
        expr: up{job="claimlock"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdown

      # With service discovery, an instance that is gone has no `up` series, so ClaimlockDown cannot fire.
      - alert: ClaimlockAbsent
        expr: absent(up{job="claimlock"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus finds no Claimlock instance"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockabsent

      - alert: ClaimlockStoreDown
        expr: claimlock_store_up{job="claimlock"} == 0
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "Redis is unavailable to {{ $labels.instance }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstoredown

      # Waits for an automatic failover, which starts after cluster-node-timeout (15 s by default).
      - alert: ClaimlockShardDown
        expr: claimlock_store_shard_up{job="claimlock"} == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Redis shard {{ $labels.primary }} is unavailable to {{ $labels.instance }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlocksharddown

      - alert: ClaimlockDiscoveryFailing
        expr: claimlock_store_discovery_failing{job="claimlock"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Redis discovery fails on {{ $labels.instance }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdiscoveryfailing

      - alert: ClaimlockPrimaryChanged
        expr: max by (job) (increase(claimlock_store_primary_changes_total{job="claimlock"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A Redis primary failed over or restarted; recent writes may be lost"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockprimarychanged

      - alert: ClaimlockWritesNotReplicated
        expr: sum by (job) (increase(claimlock_store_not_replicated_total{job="claimlock"}[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Too few Redis replicas acknowledged writes"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockwritesnotreplicated

      - alert: ClaimlockStoreFull
        expr: max by (job, primary) (claimlock_store_full{job="claimlock"}) == 1
        labels:
          severity: critical
        annotations:
          summary: "Redis {{ $labels.primary }} is full and refuses new grants"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstorefull

      - alert: ClaimlockStoreAlmostFull
        expr: |
          max by (job, primary) (claimlock_store_memory_used_bytes{job="claimlock"} / (claimlock_store_memory_limit_bytes{job="claimlock"} > 0)) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Redis {{ $labels.primary }} uses {{ $value | humanizePercentage }} of maxmemory"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstorealmostfull

      - alert: ClaimlockStoreMayEvict
        expr: max by (job, primary) (claimlock_store_may_evict{job="claimlock"}) == 1
        labels:
          severity: warning
        annotations:
          summary: "Redis {{ $labels.primary }} evicts keys when it is full"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstoremayevict

      # The second condition covers a loss reported before the instance's first scrape.
      - alert: ClaimlockDataLost
        expr: |
          max by (job) (
            increase(claimlock_store_data_losses_total{job="claimlock"}[10m]) > 0
              or (
                claimlock_store_data_losses_total{job="claimlock"} > 0
                  unless last_over_time(claimlock_store_data_losses_total{job="claimlock"}[1h] offset 10m)
              )
          )
        labels:
          severity: critical
        annotations:
          summary: "Redis lost data; without a ledger, new claims are refused until the loss is acknowledged"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdatalost

      # The range keeps it firing through a restart.
      - alert: ClaimlockDataLossUnacknowledged
        expr: max by (job) (max_over_time(claimlock_unacknowledged_data_losses{job="claimlock"}[3m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "A store lost data, and no operator has acknowledged it"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdatalossunacknowledged

      - alert: ClaimlockKeysEvicted
        expr: max by (job) (increase(claimlock_store_evicted_keys_total{job="claimlock"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "Redis evicted keys; claims and locks may have been granted twice"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockkeysevicted

      # One quarantine is normal, however long it is. Changes minus resets counts how often the countdown started.
      - alert: ClaimlockQuorumMemberNotVoting
        expr: |
          claimlock_lock_quorum_member_voting{job="claimlock"} == 0
            unless (
              claimlock_lock_quorum_member_quarantine_seconds{job="claimlock"} > 0
                and changes(claimlock_lock_quorum_member_quarantine_seconds{job="claimlock"}[15m])
                  - resets(claimlock_lock_quorum_member_quarantine_seconds{job="claimlock"}[15m]) <= 1
            )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Lock quorum member {{ $labels.member }} is not voting for {{ $labels.instance }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockquorummembernotvoting

      - alert: ClaimlockQuorumLost
        expr: avg by (job, instance) (claimlock_lock_quorum_member_voting{job="claimlock"}) < 0.5
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no lock quorum majority; lock requests fail"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockquorumlost

      - alert: ClaimlockOverloaded
        expr: sum by (job) (rate(claimlock_shed_requests_total{job="claimlock"}[1m])) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "New requests are being shed because of overload"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockoverloaded

      - alert: ClaimlockLedgerDown
        expr: claimlock_ledger_up{job="claimlock"} == 0
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: "The PostgreSQL ledger is unavailable to {{ $labels.instance }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgerdown

      - alert: ClaimlockLedgerDataLost
        expr: |
          max by (job) (
            increase(claimlock_ledger_data_losses_total{job="claimlock"}[10m]) > 0
              or (
                claimlock_ledger_data_losses_total{job="claimlock"} > 0
                  unless last_over_time(claimlock_ledger_data_losses_total{job="claimlock"}[1h] offset 10m)
              )
          )
        labels:
          severity: critical
        annotations:
          summary: "The ledger lost commits; new claims are refused until the loss is acknowledged"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgerdatalost

      - alert: ClaimlockCallsFail
        expr: |
          sum by (job) (rate(grpc_server_handled_total{job="claimlock", grpc_type="unary", grpc_service=~"claimlock[.].*", grpc_code=~"Unavailable|DeadlineExceeded|Internal|Unknown|DataLoss"}[5m]))
            / sum by (job) (rate(grpc_server_handled_total{job="claimlock", grpc_type="unary", grpc_service=~"claimlock[.].*"}[5m]))
            > 0.01
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of unary RPCs are failing"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockcallsfail

      - alert: ClaimlockDefect
        expr: |
          sum by (job, instance, grpc_method) (increase(grpc_server_handled_total{job="claimlock", grpc_service=~"claimlock[.].*", grpc_code="Internal"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} returned INTERNAL for {{ $labels.grpc_method }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockdefect

      - alert: ClaimlockSlow
        expr: |
          histogram_quantile(0.99, sum by (job, le) (rate(grpc_server_handling_seconds_bucket{job="claimlock", grpc_type="unary", grpc_service="claimlock.v1.CoordinationService", grpc_method!~"Claim|AcquireLock|WatchLock"}[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "RPC p99 latency is {{ $value | humanizeDuration }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockslow

      - alert: ClaimlockStoreSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(claimlock_store_duration_seconds_bucket{job="claimlock"}[5m]))) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Redis p99 latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstoreslow

      - alert: ClaimlockLedgerSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(claimlock_ledger_duration_seconds_bucket{job="claimlock", statement!~"sweep|list|service"}[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Ledger p99 latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgerslow

      # One instance sweeps at a time. Ledger outages are covered by ClaimlockLedgerDown.
      - alert: ClaimlockLedgerNotSwept
        expr: |
          max by (job) (claimlock_ledger_up{job="claimlock"}) == 1
            unless on (job) time() - max by (job) (claimlock_ledger_clean_timestamp_seconds{job="claimlock"}) < 900
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The backlog of expired ledger rows is not being cleared"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockledgernotswept

      - alert: ClaimlockClaimsUncertain
        expr: sum by (job) (increase(claimlock_claims_total{job="claimlock", outcome="uncertain"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Uncertain claims are blocking retries and must be resolved"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockclaimsuncertain

      - alert: ClaimlockUncertainBacklog
        expr: max by (job) (claimlock_uncertain_claims{job="claimlock"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} uncertain claims block their keys until they are resolved"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainbacklog

      # Lower the threshold if --max-retention is not well above it.
      - alert: ClaimlockUncertainExpiring
        expr: min by (job) (claimlock_uncertain_next_expiry_seconds{job="claimlock"} and claimlock_uncertain_claims{job="claimlock"} > 0) < 3 * 86400
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "An uncertain claim expires within 3 days; a retry would then run its work again"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainexpiring

      # The second half covers a new instance that reports expiries before its first scrape.
      - alert: ClaimlockUncertainExpired
        expr: |
          sum by (job) (increase(claimlock_uncertain_expired_total{job="claimlock"}[1h])) > 0
            or sum by (job) (
              claimlock_uncertain_expired_total{job="claimlock"} unless claimlock_uncertain_expired_total{job="claimlock"} offset 1h
            ) > 0
        labels:
          severity: critical
        annotations:
          summary: "Uncertain claims expired unresolved; their work may run twice"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainexpired

      - alert: ClaimlockUncertainUnchecked
        expr: max by (job) (claimlock_uncertain_check_ok{job="claimlock"}) == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "No instance can count all uncertain claims"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainunchecked

      # Leaves time for a scheduled `claims reconcile`, which skips claims younger than 15 minutes.
      - alert: ClaimlockUncertainOverdue
        expr: max by (job) (claimlock_uncertain_oldest_age_seconds{job="claimlock"}) > 3600
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "An uncertain claim has waited for an operator for over an hour"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockuncertainoverdue

      # The next three need --steps-database-url. An instance keeps its last ages after a failed check; they apply only if no instance can check.
      - alert: ClaimlockCallPending
        expr: |
          (
            max by (job, database) (claimlock_steps_oldest_call_age_seconds{job="claimlock"} and claimlock_steps_check_ok{job="claimlock"} == 1)
              or max by (job, database) (claimlock_steps_oldest_call_age_seconds{job="claimlock"})
          ) > 15 * 60
        labels:
          severity: critical
        annotations:
          summary: "A call in {{ $labels.database }} has had no result for over 15 minutes"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockcallpending

      - alert: ClaimlockFunctionUnfinished
        expr: |
          (
            max by (job, database) (claimlock_steps_oldest_function_age_seconds{job="claimlock"} and claimlock_steps_check_ok{job="claimlock"} == 1)
              or max by (job, database) (claimlock_steps_oldest_function_age_seconds{job="claimlock"})
          ) > 15 * 60
        labels:
          severity: critical
        annotations:
          summary: "A resumable function in {{ $labels.database }} has been unfinished for over 15 minutes"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockfunctionunfinished

      - alert: ClaimlockStepsUnchecked
        expr: max by (job, database) (claimlock_steps_check_ok{job="claimlock"}) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "No instance can check {{ $labels.database }} for unfinished payments"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockstepsunchecked

      - alert: ClaimlockClaimsMismatch
        expr: sum by (job) (increase(claimlock_claims_total{job="claimlock", outcome="mismatch"}[10m])) > 10
        labels:
          severity: warning
        annotations:
          summary: "Idempotency keys are being reused for different requests"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockclaimsmismatch

      # Set the next two thresholds above your longest job. The range bridges a client's move to another instance.
      - alert: ClaimlockLockStuck
        expr: max by (job) (max_over_time(claimlock_lock_stalled_seconds{job="claimlock"}[2m])) > 900
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "A lock's holder has kept it for over 15 minutes, and others are waiting"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlocklockstuck

      - alert: ClaimlockClaimStuck
        expr: max by (job) (max_over_time(claimlock_claim_oldest_running_seconds{job="claimlock"}[2m])) > 3600
        labels:
          severity: critical
        annotations:
          summary: "A claim has been running for over an hour"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockclaimstuck

      - alert: ClaimlockLeasesLost
        expr: sum by (job) (increase(claimlock_lease_lost_total{job="claimlock", reason=~"taken_over|lease_over"}[10m])) > 10
        labels:
          severity: warning
        annotations:
          summary: "Leases are expiring before their holders finish"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockleaseslost

      # A 90-day certificate is normally renewed weeks before this fires.
      - alert: ClaimlockCertificateExpires
        expr: claimlock_tls_certificate_expiry_timestamp_seconds{job="claimlock"} - time() < 7 * 86400
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires within 7 days or has expired"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockcertificateexpires

      - alert: ClaimlockVersionsDiffer
        expr: |
          count by (job) (count by (job, version) (claimlock_build_info{job="claimlock"})) > 1
            or count by (job) (count by (job, commit) (claimlock_commit_info{job="claimlock"})) > 1
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "Instances are running different versions"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockversionsdiffer

  # Gateways run beside applications, so these rules apply to every job.
  - name: claimlock-gateway
    rules:
      - alert: ClaimlockLogLinesDropped
        expr: increase(claimlock_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops log lines; a server also refuses operator actions"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockloglinesdropped

      - alert: ClaimlockGatewayLeftUncertain
        expr: sum by (job) (increase(claimlock_gateway_events_total{outcome="left-uncertain"}[10m])) > 0
        labels:
          severity: critical
        annotations:
          summary: "A gateway left keys uncertain; their retries are blocked"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockgatewayleftuncertain

      - alert: ClaimlockGatewayUnprotected
        expr: sum by (job, outcome) (increase(claimlock_gateway_events_total{outcome=~"key-ignored|failed-open|event-id-missing"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "A gateway could not protect requests: {{ $labels.outcome }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockgatewayunprotected

      - alert: ClaimlockGatewayFailing
        expr: |
          sum by (job, outcome) (increase(claimlock_gateway_events_total{outcome=~"unavailable|not-stored|overloaded|upstream-unreachable|upstream-failed|upstream-timeout"}[2m])) > 0
          or sum by (job, outcome) (increase(claimlock_gateway_events_total{outcome="misconfigured"}[30m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Requests through a gateway are failing: {{ $labels.outcome }}"
          runbook_url: https://github.com/claimlock/claimlock/blob/main/docs/runbook.md#claimlockgatewayfailing
