# Settings from the environment, request metadata, and forking.

- name: calls use CLAIMLOCK_TENANT
  env: {CLAIMLOCK_TENANT: acme}
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 3000}
      ok: {outcome: acquired}
    - direct: GetClaim
      with: {tenant: acme, key: k}
      ok: {claim: {state: CLAIM_STATE_IN_FLIGHT}}
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {$absent: true}}
    # It is renewed in that tenant too.
    - pass: 3500
    - direct: GetLock
      with: {tenant: acme, resource: r}
      ok: {lock: {holders: {$length: 1}}}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}
    - do: release
      with: {of: l}
      ok: {outcome: released}

- name: calls send credential and deadline
  env: {CLAIMLOCK_CREDENTIAL: s3cret}
  standIn:
    Claim: [response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: "1", leaseLeft: 30s}}]
    Complete: [response: {completed: {}}]
    AcquireLock: [response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 30s}}]
    ReleaseLock: [response: {released: {}}]
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}
    - do: tryLock
      with: {as: l, resource: r}
      ok: {outcome: acquired}
    - do: release
      with: {of: l}
      ok: {outcome: released}
    - asked: Claim
      times: 1
      each: {metadata: {authorization: Bearer s3cret, grpc-timeout: {$present: true}}}
    - asked: Complete
      times: 1
      each: {metadata: {authorization: Bearer s3cret, grpc-timeout: {$present: true}}}
    - asked: AcquireLock
      times: 1
      each: {metadata: {authorization: Bearer s3cret, grpc-timeout: {$present: true}}}
    - asked: ReleaseLock
      times: 1
      each: {metadata: {authorization: Bearer s3cret, grpc-timeout: {$present: true}}}

- name: client survives a fork
  needs: fork
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 6000}
      ok: {outcome: claimed}
    - do: fork
      with: {inner: {do: begin, as: d, key: k, onLeaseOver: TAKE_OVER}}
      ok: {outcome: in_flight}
    - do: fork
      with: {inner: {do: tryLock, as: l, resource: r}}
      ok: {outcome: acquired}
    # The child's exit does not end the parent's leases.
    # This much lease time remains only if the parent has renewed since the fork.
    - pass: 2000
    - direct: GetClaim
      with: {key: k}
      within: 2000
      eventually: {claim: {leaseLeft: {$atLeast: 4000}}}
    - do: begin
      with: {as: e, key: k}
      ok: {outcome: in_flight}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}
