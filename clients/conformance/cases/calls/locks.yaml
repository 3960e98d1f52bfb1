# tryLock, lock, release and withLock, without network faults.

- name: lock fencing tokens increase
  steps:
    - do: tryLock
      with: {as: a, resource: r, holder: pod-1}
      ok: {outcome: acquired, token: {$present: true}, fencingToken: {$save: fence}}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {holders: [{holder: pod-1, fencingToken: "${fence}"}]}}
    - do: release
      with: {of: a}
      ok: {outcome: released, freeInMs: 0}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {$absent: true}}
    - do: tryLock
      with: {as: b, resource: r}
      ok: {outcome: acquired, fencingToken: {$above: "${fence}"}}

- name: tryLock reports the holder
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, holder: another pod, lease: 30s}
      ok: {acquired: {$present: true}}
    - do: tryLock
      with: {as: a, resource: r}
      within: 5000
      ok: {outcome: held, holders: [{holder: another pod}], retryAfterMs: {$atLeast: 1}}

- name: lock waiters are FIFO
  steps:
    - do: tryLock
      with: {as: a, resource: r}
      ok: {outcome: acquired, fencingToken: {$save: first}}
    - do: lock
      with: {as: b, resource: r, waitMs: 15000}
      started: second
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {queueLength: 1}}
    - do: lock
      with: {as: c, resource: r, waitMs: 15000}
      started: third
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {queueLength: 2}}
    - do: release
      with: {of: a}
      ok: {outcome: released}
    - await: second
      ok: {outcome: acquired, fencingToken: {$all: [{$above: "${first}"}, {$save: second}]}}
    - pending: third
    - do: release
      with: {of: b}
      ok: {outcome: released}
    - await: third
      ok: {outcome: acquired, fencingToken: {$above: "${second}"}}

- name: lock wait times out
  callTimeout: 2
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, holder: another pod, lease: 30s}
      ok: {acquired: {$present: true}}
    - do: lock
      with: {as: a, resource: r, waitMs: 2500}
      notBefore: 2400
      within: 4000
      ok: {outcome: held, holders: [{holder: another pod}]}

- name: shared lock blocks exclusive
  steps:
    - do: tryLock
      with: {as: a, resource: r, mode: SHARED}
      ok: {outcome: acquired}
    - do: tryLock
      with: {as: b, resource: r, mode: SHARED}
      ok: {outcome: acquired}
    - do: tryLock
      with: {as: c, resource: r}
      ok: {outcome: held, holders: {$length: 2}}
    - do: release
      with: {of: a}
      ok: {outcome: released}
    - do: release
      with: {of: b}
      ok: {outcome: released}
    - do: tryLock
      with: {as: d, resource: r}
      ok: {outcome: acquired}

- name: semaphore enforces maxHolders
  steps:
    - do: tryLock
      with: {as: a, resource: r, mode: SHARED, maxHolders: 2}
      ok: {outcome: acquired}
    - do: tryLock
      with: {as: b, resource: r, mode: SHARED, maxHolders: 2}
      ok: {outcome: acquired}
    - do: tryLock
      with: {as: c, resource: r, mode: SHARED, maxHolders: 2}
      ok: {outcome: held}
    - do: release
      with: {of: a}
      ok: {outcome: released}
    - do: tryLock
      with: {as: d, resource: r, mode: SHARED, maxHolders: 2}
      ok: {outcome: acquired}

- name: holdAtLeast outlasts release
  steps:
    - do: tryLock
      with: {as: a, resource: r, holdAtLeastMs: 60000}
      ok: {outcome: acquired}
    - do: release
      with: {of: a}
      ok: {outcome: released, freeInMs: {$all: [{$atLeast: 30000}, {$atMost: 60000}]}}
    - do: tryLock
      with: {as: b, resource: r}
      ok: {outcome: held, holders: []}

- name: lock token is valid until release
  steps:
    - do: tryLock
      with: {as: a, resource: r, token: one-execution-0001}
      ok: {outcome: acquired, token: one-execution-0001, fencingToken: {$save: fence}}
    - do: tryLock
      with: {as: b, resource: r, token: one-execution-0001}
      ok: {outcome: acquired, fencingToken: "${fence}"}
    - do: release
      with: {of: a}
      ok: {outcome: released}
    - do: tryLock
      with: {as: c, resource: r, token: one-execution-0001}
      ok: {outcome: lost, reason: RELEASED}

- name: force-released lock returns lost
  steps:
    - do: tryLock
      with: {as: a, resource: r}
      ok: {outcome: acquired}
    - direct: ForceReleaseLock
      with: {resource: r, reason: a test}
      ok: {releasedHolders: 1}
    - do: release
      with: {of: a}
      ok: {outcome: lost, reason: FORCED}

- name: withLock acquires and releases
  steps:
    - do: withLock
      with: {as: w, resource: r, holder: pod-1}
      started: work
    - event: {event: working, of: w, fencingToken: {$save: fence}}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {holders: [{holder: pod-1, fencingToken: "${fence}"}]}}
    - pending: work
    - do: finish
      with: {of: w}
      ok: {}
    - await: work
      ok: {outcome: done}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {$absent: true}}

- name: withLock skips work if held
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 30s}
      ok: {acquired: {$present: true}}
    - do: withLock
      with: {as: w, resource: r}
      error: {kind: HELD}
    - noEvent: {of: w}

- name: withLock waits for the lock
  steps:
    - do: tryLock
      with: {as: a, resource: r}
      ok: {outcome: acquired}
    - do: withLock
      with: {as: w, resource: r, waitMs: 15000}
      started: work
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {queueLength: 1}}
    - noEvent: {of: w}
    - do: release
      with: {of: a}
      ok: {outcome: released}
    - event: {event: working, of: w}
    - do: finish
      with: {of: w}
      ok: {}
    - await: work
      ok: {outcome: done}

- name: withLock renews its lease
  steps:
    - do: withLock
      with: {as: w, resource: r, leaseMs: 3000}
      started: work
    - event: {event: working, of: w}
    - pass: 4500
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      ok: {held: {$present: true}}
    - do: finish
      with: {of: w}
      ok: {}
    - await: work
      ok: {outcome: done}

- name: withLock fails on force release
  steps:
    - do: withLock
      with: {as: w, resource: r}
      started: work
    - event: {event: working, of: w}
    - do: lost
      with: {of: w}
      started: lost
    - direct: ForceReleaseLock
      with: {resource: r, reason: a test}
      ok: {releasedHolders: 1}
    - await: lost
      within: 3000
      ok: {reason: FORCED}
    # The work may already have been cancelled.
    - do: finish
      with: {of: w}
      started: finish
    - await: work
      error: {kind: LOST}
