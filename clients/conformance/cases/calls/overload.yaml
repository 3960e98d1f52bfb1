# The concurrency limit and the retry budget: docs/operations/memory-and-overload.md#client-libraries.

- name: overload limits only new work
  standIn:
    Claim: [silence]
    AcquireLock:
      - &acquired {response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 300s}}}
      - status: {code: UNAVAILABLE, reason: STORE_UNAVAILABLE, retryAfterMs: 60000}
      - status: {code: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 60000}
      - *acquired
    ReleaseLock: [response: {released: {}}]
    Complete: [response: {completed: {}}]
  steps: [
    {do: call, with: &acquire {method: AcquireLock, request: {resource: r}}, ok: {}},
    # Eight calls fill the minimum limit. A timeout below 5 s is not split into attempts.
    &fill {do: call, with: {method: Claim, request: {key: k}, timeoutMs: 4900}, started: fill},
    *fill, *fill, *fill, *fill, *fill, *fill, *fill, {asked: Claim, times: 8},
    {do: call, with: *acquire, error: {reason: STORE_UNAVAILABLE}},
    {do: call, with: *acquire, error: {reason: OVERLOADED, retryAfterMs: 60000}},
    {do: call, with: {method: AcquireLock, request: {resource: r}, timeoutMs: 300}, notBefore: 200,
      error: &shed {kind: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 500}},
    {do: begin, with: {as: c, key: k}, started: queued}, {do: cancel, with: {call: queued}, ok: {}},
    {await: queued, error: {kind: CANCELLED}},
    {do: lock, with: {as: l, resource: r, waitMs: 60000}, ok: {outcome: acquired}},
    {do: release, with: {of: l}, ok: {outcome: released}},
    {do: call, with: {method: Complete, request: {key: k}}, ok: {completed: {$present: true}}},
    {asked: Claim, times: 8}, {asked: AcquireLock, times: 4}, {asked: Abandon, times: 0}, {asked: ReleaseLock, times: 1}]

- name: call over limit waits for a slot
  callTimeout: 30
  standIn:
    Claim: [silence, silence, silence, silence, silence, silence, silence, silence, response: {mismatch: {}}]
    AcquireLock: [status: {code: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 60000}, *acquired]
    ReleaseLock: [response: {released: {}}]
  steps: [
    {mark: start}, *fill, *fill, *fill, *fill, *fill, *fill, *fill, *fill, {asked: Claim, times: 8},
    {do: call, with: *acquire, error: {reason: OVERLOADED}},
    {do: idempotent, with: {as: c, key: k}, started: claim},
    {do: tryLock, with: {as: l, resource: r}, ok: {outcome: acquired}, since: start, notBefore: 2500},
    {await: claim, ok: {outcome: mismatch}}]

- name: overload retry budget is 50
  callTimeout: 120
  standIn:
    Claim: [status: {code: UNAVAILABLE, reason: OVERLOADED}]
  steps: [
    &spend {do: call, with: &claim {method: Claim, request: {key: k}}, started: spend},
    *spend, *spend, *spend, *spend, *spend, *spend, {asked: Claim, times: 57},
    {do: call, with: *claim, error: {kind: UNAVAILABLE, reason: OVERLOADED}},
    {asked: Claim, times: 58}]

- name: waiter outlasts an overload
  callTimeout: 2
  standIn:
    AcquireLock: [&overloaded {status: {code: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 1100}}, *overloaded, *acquired]
    Claim: [*overloaded, *overloaded, response: {mismatch: {}}]
  steps:
    - {do: lock, with: {as: l, resource: r, waitMs: 60000}, ok: {outcome: acquired}}
    - {do: begin, with: {as: c, key: k, waitMs: 60000}, ok: {outcome: mismatch}}

- name: timeout does not hide overload
  callTimeout: 3
  standIn:
    Claim: [*overloaded, status: {code: DEADLINE_EXCEEDED}]
  steps:
    - {do: begin, with: {as: c, key: k}, error: {kind: UNAVAILABLE, reason: OVERLOADED}}

- name: timeout in overload is rolled back
  callTimeout: 1
  standIn:
    AcquireLock: [status: {code: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 60000}]
    Claim: [silence]
    Abandon: [response: {abandoned: {}}]
  steps:
    - &reject {do: call, with: {method: AcquireLock, request: {resource: r}, timeoutMs: 30000}, error: {reason: OVERLOADED}}
    - {do: begin, with: {as: c, key: k}, error: *shed}
    - *reject
    - {do: begin, with: {as: c, key: k, waitMs: 1}, error: *shed}
    - {asked: Abandon, times: 2}

- name: disconnect in overload is OVERLOADED
  callTimeout: 1
  standIn:
    AcquireLock: [status: {code: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 60000}]
    Claim: [status: {code: UNAVAILABLE}]
  steps: [*reject, {do: call, with: *claim, error: *shed}]

- name: unexecuted call skips rollback
  callTimeout: 2
  standIn:
    Claim: &attempts
      - &retry {status: {code: UNAVAILABLE, reason: OVERLOADED, metadata: {not_executed: "true"}}}
      - &final {status: {code: UNAVAILABLE, reason: OVERLOADED, metadata: {not_executed: "true"}, retryAfterMs: 60000}}
      - status: {code: UNAVAILABLE, reason: OVERLOADED}
      - *final
      - *retry
      - silence
    AcquireLock: *attempts
    Abandon: [response: {abandoned: {}}]
    ReleaseLock: [response: {released: {}}]
  # Each call makes two attempts.
  steps: [
    {do: begin, with: {as: c, key: skipped}, error: &busy {reason: OVERLOADED}},
    &begin {do: begin, with: {as: c, key: k}, error: *busy}, *begin,
    {asked: Abandon, times: 2, each: {request: {key: k}}},
    {do: tryLock, with: {as: l, resource: skipped}, error: *busy},
    &try {do: tryLock, with: {as: l, resource: r}, error: *busy}, *try,
    {asked: ReleaseLock, times: 2, each: {request: {resource: r}}}]

- name: shed waiter is rolled back
  standIn:
    AcquireLock: [*final]
    ReleaseLock: [response: {released: {}}]
  steps: [{do: lock, with: {as: l, resource: r, waitMs: 5000}, error: *busy}, {asked: ReleaseLock, times: 1}]

- name: retry budget covers overload timeouts
  callTimeout: 120
  standIn:
    Claim: [status: {code: UNAVAILABLE, reason: OVERLOADED}]
    AcquireLock: [status: {code: DEADLINE_EXCEEDED}]
    ReleaseLock: [response: {released: {}}]
  steps: [
    *spend, *spend, *spend, *spend, *spend, *spend, *spend, {asked: Claim, times: 57},
    *try, {asked: AcquireLock, times: 1}, {asked: ReleaseLock, times: 1}]

- name: busy connection is not replaced
  standIn:
    Claim: [status: {code: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 60000}]
    Abandon: [silence]
    Complete: [response: {completed: {}}]
  steps:
    - {do: call, with: &complete {method: Complete, request: {key: k}}, ok: {}}
    - {do: call, with: {method: Claim, request: {key: k}}, error: {reason: OVERLOADED}}
    - {do: call, with: {method: Abandon, request: {key: k}, timeoutMs: 600}, error: {}}
    - {do: call, with: *complete, ok: {}}
    - {asked: Complete, times: 2, each: {peer: {$same: connection}}}
