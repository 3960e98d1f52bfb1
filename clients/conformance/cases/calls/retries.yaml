# UNAVAILABLE, and a quota rejection with a retry delay, are retried with the same token until the deadline.
# The other errors here are not retried.

- name: calls retry until server starts
  callTimeout: 60
  steps:
    - service: kill
    - do: begin
      with: {as: c, key: k}
      started: claim
    - do: tryLock
      with: {as: l, resource: r}
      started: lock
    - pass: 400
    - pending: claim
    - pending: lock
    - service: start
    - await: claim
      ok: {outcome: claimed, attempt: 1}
    - await: lock
      ok: {outcome: acquired}

- name: long outage is UNAVAILABLE
  callTimeout: 1
  steps:
    - service: kill
    - do: idempotent
      with: {as: w, key: k}
      notBefore: 500
      within: 2500
      error: {kind: UNAVAILABLE}
    - noEvent: {of: w}

- name: retries reuse the token
  standIn:
    Claim:
      - status: {code: UNAVAILABLE, reason: LEDGER_UNAVAILABLE, retryAfterMs: 100}
      - status: {code: UNAVAILABLE, reason: DRAINING, retryAfterMs: 100}
      - response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: "1", leaseLeft: 30s}}
    AcquireLock:
      - status: {code: UNAVAILABLE, reason: STORE_UNAVAILABLE}
      - response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 30s}}
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - asked: Claim
      times: 3
      each: {request: {key: k, claimToken: {$all: [{$present: true}, {$same: token}]}}, metadata: {grpc-timeout: {$present: true}}}
    - do: tryLock
      with: {as: l, resource: r}
      ok: {outcome: acquired}
    - asked: AcquireLock
      times: 2
      each: {request: {resource: r, lockToken: {$all: [{$present: true}, {$same: lock token}]}}}

- name: holder RPCs retry UNAVAILABLE
  standIn:
    RenewClaim: [status: {code: UNAVAILABLE}, response: {renewed: {leaseLeft: 30s, fencingToken: "1"}}]
    Complete: [status: {code: UNAVAILABLE}, response: {completed: {}}]
    Abandon: [status: {code: UNAVAILABLE}, response: {abandoned: {}}]
    RenewLock: [status: {code: UNAVAILABLE}, response: {renewed: {leaseLeft: 30s, fencingToken: "1"}}]
    ReleaseLock: [status: {code: UNAVAILABLE}, response: {released: {}}]
  steps:
    - do: call
      with: {method: RenewClaim, request: {key: k, claimToken: one-execution-0001}}
      ok: {renewed: {$present: true}}
    - do: call
      with: {method: Complete, request: {key: k, claimToken: one-execution-0001}}
      ok: {completed: {$present: true}}
    - do: call
      with: {method: Abandon, request: {key: k, claimToken: one-execution-0001}}
      ok: {abandoned: {$present: true}}
    - do: call
      with: {method: RenewLock, request: {resource: r, lockToken: one-execution-0001}}
      ok: {renewed: {$present: true}}
    - do: call
      with: {method: ReleaseLock, request: {resource: r, lockToken: one-execution-0001}}
      ok: {released: {$present: true}}

- name: retry honours RetryInfo
  standIn:
    Claim:
      - status: {code: UNAVAILABLE, reason: STORE_UNAVAILABLE, retryAfterMs: 900}
      - response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: "1", leaseLeft: 30s}}
  steps:
    - do: begin
      with: {as: c, key: k}
      notBefore: 850
      within: 6000
      ok: {outcome: claimed}

- name: retry delay past deadline fails fast
  callTimeout: 20
  standIn:
    AcquireLock: [status: {code: UNAVAILABLE, message: the store is away, reason: STORE_UNAVAILABLE, retryAfterMs: 60000}]
    ReleaseLock: [response: {released: {}}]
  steps:
    - do: tryLock
      with: {as: l, resource: r}
      within: 2000
      error: {kind: UNAVAILABLE, reason: STORE_UNAVAILABLE, retryAfterMs: 60000, message: {$contains: the store is away}}
    - asked: AcquireLock
      times: 1

- name: timed-out retry is UNAVAILABLE
  callTimeout: 2
  standIn:
    Complete:
      - status: {code: UNAVAILABLE, reason: STORE_UNAVAILABLE}
      - silence
  steps:
    - do: call
      with: {method: Complete, request: {key: k, claimToken: one-execution-0001}}
      within: 3500
      error: {kind: UNAVAILABLE, reason: STORE_UNAVAILABLE}
    - asked: Complete
      times: {$atLeast: 2}

- name: quota error with delay is retried
  standIn:
    Claim:
      - status: {code: RESOURCE_EXHAUSTED, message: too many, reason: QUOTA_EXCEEDED, retryAfterMs: 300}
      - response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: "1", leaseLeft: 30s}}
  steps:
    - do: begin
      with: {as: c, key: k}
      notBefore: 250
      ok: {outcome: claimed}
    - {asked: Claim, times: 2}

- name: permanent errors are not retried
  standIn:
    Claim: [status: {code: INVALID_ARGUMENT, message: the key is empty, reason: INVALID_KEY}]
    RenewClaim: [status: {code: UNAUTHENTICATED, message: who are you}]
    Complete: [status: {code: PERMISSION_DENIED, message: not for you, reason: TENANT_FORBIDDEN}]
    Abandon: [status: {code: RESOURCE_EXHAUSTED, message: too many, reason: QUOTA_EXCEEDED}]
    AcquireLock: [status: {code: INTERNAL, message: a defect}]
    RenewLock: [status: {code: UNIMPLEMENTED, message: not yet}]
    ReleaseLock: [status: {code: ABORTED, message: something new}]
  steps:
    - do: call
      with: {method: Claim, request: {key: k}}
      error: {kind: INVALID, reason: INVALID_KEY, message: {$contains: the key is empty}}
    - do: call
      with: {method: RenewClaim, request: {key: k}}
      error: {kind: UNAUTHENTICATED}
    - do: call
      with: {method: Complete, request: {key: k}}
      error: {kind: FORBIDDEN, reason: TENANT_FORBIDDEN}
    - do: call
      with: {method: Abandon, request: {key: k}}
      error: {kind: QUOTA, reason: QUOTA_EXCEEDED}
    - do: call
      with: {method: AcquireLock, request: {resource: r}}
      error: {kind: DEFECT}
    - do: call
      with: {method: RenewLock, request: {resource: r}}
      error: {kind: UNIMPLEMENTED}
    - do: call
      with: {method: ReleaseLock, request: {resource: r}}
      error: {kind: DEFECT}
    - {asked: Claim, times: 1}
    - {asked: RenewClaim, times: 1}
    - {asked: Complete, times: 1}
    - {asked: Abandon, times: 1}
    - {asked: AcquireLock, times: 1}
    - {asked: RenewLock, times: 1}
    - {asked: ReleaseLock, times: 1}

- name: RESPONSE_LOST is not retried
  standIn:
    Claim: [status: {code: UNAVAILABLE, message: it is gone, reason: RESPONSE_LOST}]
    Abandon: [response: {abandoned: {}}]
  steps:
    - do: begin
      with: {as: c, key: k}
      error: {kind: RESPONSE_LOST}
    - {asked: Claim, times: 1}

- name: SEALING_KEY_GONE is not retried
  standIn:
    Claim: [status: {code: UNAVAILABLE, message: the key is gone, reason: SEALING_KEY_GONE}]
    Abandon: [response: {abandoned: {}}]
  steps:
    - do: idempotent
      with: {as: w, key: k}
      within: 5000
      error: {kind: SEALING_KEY_GONE, message: {$contains: the key is gone}}
    - noEvent: {of: w}
    - {asked: Claim, times: 1}
