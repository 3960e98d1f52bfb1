# Locks on a network that works: tryLock, lock, release and the block form.

- name: a lock that is free is acquired, with a token and a fencing token that grows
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

- name: a lock that is held is told at once, with who holds it
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, holder: another pod, lease: 30s}
      ok: {acquired: {$present: true}}
    - do: tryLock
      with: {as: a, resource: r}
      within: 5000
      ok: {outcome: held, holders: [{holder: another pod}], retryAfterMs: {$atLeast: 1}}

- name: a lock is waited for in turn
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

- name: a lock that is waited for in vain is held, after the wait and not the call's deadline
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

- name: many share a lock, and nobody has it alone meanwhile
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

- name: a semaphore is held by as many as it has room for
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

- name: a lock that is to be held for a time stays taken for that time after its release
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

- name: a lock whose token was given is the same when it is asked for again, and lost once released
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

- name: the release of a lock that an operator took away is lost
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

- name: work under a lock gets the fencing token, and the lock is free after it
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

- name: work under a lock that is held is not started
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 30s}
      ok: {acquired: {$present: true}}
    - do: withLock
      with: {as: w, resource: r}
      error: {kind: HELD}
    - noEvent: {of: w}

- name: work under a lock waits for it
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

- name: work under a lock that takes longer than its lease keeps the lock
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

- name: work under a lock that is taken away meanwhile is lost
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
    # It may be dropped already.
    - do: finish
      with: {of: w}
      started: finish
    - await: work
      error: {kind: LOST}
