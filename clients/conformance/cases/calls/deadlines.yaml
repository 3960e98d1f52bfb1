# Every call is answered in bounded time, whatever the network does.

- name: each call into a black hole is answered when its own time is up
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

- name: a call that is not answered over a good connection has its time, and no more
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

- name: what begins in a black hole ends within the deadline of all calls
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

- name: who waits for a lock is told after the deadline that the service is away, however long the wait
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
