# The outcomes, validation errors and size limits of the unary RPCs.

- name: claim RPC outcomes
  steps:
    - do: call
      with:
        method: Claim
        request: {key: k, scope: anna, operation: POST /orders, jsonBody: e30=, claimToken: one-execution-0001, lease: 30s}
      ok: {claimed: {claimToken: one-execution-0001, attempt: "1", fencingToken: {$save: fence}, leaseLeft: {$atLeast: 20000}, receipt: {$save: receipt}}}
    - do: call
      with:
        method: Claim
        request: {key: k, scope: anna, operation: POST /orders, jsonBody: e30=, claimToken: another-token-0001}
      ok: {inFlight: {attempt: "1", retryAfter: {$present: true}}}
    - do: call
      with:
        method: Claim
        request: {key: k, scope: anna, operation: POST /refunds, claimToken: another-token-0001}
      ok: {mismatch: {operation: POST /orders}}
    - do: call
      with:
        method: RenewClaim
        request: {key: k, scope: anna, claimToken: one-execution-0001, lease: 60s, checkpoint: {$bytes: half}, checkpointSequence: "1"}
      ok: {renewed: {fencingToken: "${fence}", leaseLeft: {$atLeast: 40000}}}
    - do: call
      with:
        method: RenewClaim
        request: {key: k, scope: anna, claimToken: another-token-0001}
      ok: {lost: {reason: LOSS_REASON_TAKEN_OVER}}
    - do: call
      with:
        method: Complete
        request: {key: k, scope: anna, claimToken: another-token-0001}
      ok: {lost: {reason: {$present: true}}}
    - do: call
      with:
        method: Complete
        request:
          key: k
          scope: anna
          claimToken: one-execution-0001
          response: {status: 201, headers: [{name: a, value: {$bytes: b}}], body: {$bytes: done}}
          receipt: "${receipt}"
      ok: {completed: {retentionLeft: {$present: true}}}
    - do: call
      with:
        method: Claim
        request: {key: k, scope: anna, operation: POST /orders, jsonBody: e30=, claimToken: another-token-0001}
      ok: {replay: {attempt: "1", response: {status: 201, headers: [{name: a, value: {$bytes: b}}], body: {$bytes: done}}}}

- name: Abandon RPC outcomes
  steps:
    - do: call
      with: {method: Claim, request: {key: k, claimToken: one-execution-0001, onLeaseOver: LEASE_OVER_POLICY_MARK_UNCERTAIN}}
      ok: {claimed: {$present: true}}
    - do: call
      with: {method: Abandon, request: {key: k, claimToken: another-token-0001, effect: ABANDON_EFFECT_UNKNOWN}}
      ok: {lost: {$present: true}}
    - do: call
      with: {method: Abandon, request: {key: k, claimToken: one-execution-0001, effect: ABANDON_EFFECT_UNKNOWN}}
      ok: {abandoned: {}}
    - do: call
      with: {method: Claim, request: {key: k, claimToken: a-third-token-001}}
      ok: {uncertain: {attempt: "1", since: {$present: true}}}
    - do: call
      with: {method: Claim, request: {key: k, claimToken: one-execution-0001}}
      ok: {lost: {reason: LOSS_REASON_RELEASED}}

- name: lock RPC outcomes
  steps:
    - do: call
      with: {method: AcquireLock, request: {resource: r, lockToken: one-execution-0001, holder: pod-1, lease: 30s}}
      ok: {acquired: {lockToken: one-execution-0001, fencingToken: {$save: fence}, leaseLeft: {$atLeast: 20000}, alreadyHeld: false}}
    - do: call
      with: {method: AcquireLock, request: {resource: r, lockToken: another-token-0001}}
      ok: {held: {holders: [{holder: pod-1, fencingToken: "${fence}"}], retryAfter: {$present: true}}}
    - do: call
      with: {method: RenewLock, request: {resource: r, lockToken: one-execution-0001, lease: 60s}}
      ok: {renewed: {fencingToken: "${fence}", leaseLeft: {$atLeast: 40000}}}
    - do: call
      with: {method: RenewLock, request: {resource: r, lockToken: another-token-0001}}
      ok: {lost: {$present: true}}
    - do: call
      with: {method: ReleaseLock, request: {resource: r, lockToken: another-token-0001}}
      ok: {lost: {$present: true}}
    - do: call
      with: {method: ReleaseLock, request: {resource: r, lockToken: one-execution-0001}}
      ok: {released: {$present: true}}
    - do: call
      with: {method: AcquireLock, request: {resource: r, lockToken: one-execution-0001}}
      ok: {lost: {reason: LOSS_REASON_RELEASED}}

- name: malformed request is INVALID
  steps:
    - do: call
      with: {method: Claim, request: {key: "", claimToken: one-execution-0001}}
      error: {kind: INVALID, message: {$contains: key}}
    - do: begin
      with: {as: c, key: "a key\nof two lines"}
      error: {kind: INVALID}
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 864000000}
      error: {kind: INVALID, message: {$contains: lease}}

- name: large response round-trips
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c, response: {status: 200, headers: [], body: {$repeat: [AAEC, 262144]}}}
      ok: {outcome: completed}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: replay, response: {body: {$repeat: [AAEC, 262144]}}}

- name: oversized Complete keeps the claim
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c, response: {status: 200, headers: [], body: {$repeat: [AAEC, 524288]}}}
      error: {kind: INVALID, reason: TOO_LARGE}
    - do: complete
      with: {of: c, response: {status: 200, headers: [], body: eA==}}
      ok: {outcome: completed}
