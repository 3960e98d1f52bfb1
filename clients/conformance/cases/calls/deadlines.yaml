# Every call returns in bounded time, whatever the network does.

- name: per-call timeouts apply
  steps:
    - network: black-hole
    - do: call
      with: {method: Claim, timeoutMs: 800, request: {key: k, claimToken: one-execution-0001}}
      started: claim
    - do: call
      with: {method: RenewClaim, timeoutMs: 800, request: {key: k, claimToken: one-execution-0001}}
      started: renew claim
    - do: call
      with: {method: Complete, timeoutMs: 800, request: {key: k, claimToken: one-execution-0001}}
      started: complete
    - do: call
      with: {method: Abandon, timeoutMs: 800, request: {key: k, claimToken: one-execution-0001}}
      started: abandon
    - do: call
      with: {method: AcquireLock, timeoutMs: 800, request: {resource: r, lockToken: one-execution-0001}}
      started: acquire
    - do: call
      with: {method: RenewLock, timeoutMs: 800, request: {resource: r, lockToken: one-execution-0001}}
      started: renew lock
    - do: call
      with: {method: ReleaseLock, timeoutMs: 800, request: {resource: r, lockToken: one-execution-0001}}
      started: release
    - mark: sent
    - await: claim
      since: sent
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - await: renew claim
      since: sent
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - await: complete
      since: sent
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - await: abandon
      since: sent
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - await: acquire
      since: sent
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - await: renew lock
      since: sent
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - await: release
      since: sent
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}

- name: slow server exceeds the deadline
  callTimeout: 20
  standIn:
    Claim: [silence]
  steps:
    - do: call
      with: {method: Claim, timeoutMs: 2000, request: {key: k, claimToken: one-execution-0001}}
      notBefore: 1900
      within: 3500
      error: {kind: DEADLINE_EXCEEDED}
    - asked: Claim
      times: 1

- name: client-wide timeout applies
  callTimeout: 1
  steps:
    - network: black-hole
    - do: begin
      with: {as: c, key: k}
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - do: tryLock
      with: {as: l, resource: r}
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - do: withLock
      with: {as: w, resource: r}
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - do: idempotent
      with: {as: i, key: k}
      within: 2500
      error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}
    - noEvent: {event: working}

- name: server crash ends a long lock wait
  callTimeout: 2
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 60s}
      ok: {acquired: {$present: true}}
    - do: lock
      with: {as: a, resource: r, waitMs: 600000}
      started: lock
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {queueLength: 1}}
    - service: kill
    - await: lock
      within: 4000
      error: {kind: UNAVAILABLE}
