# Locks with `renew: false`, whose lease only the application extends.

- name: fixed lease expires unless its holder renews it
  alsoOnQuorum: true
  steps:
    - {do: tryLock, with: {as: a, resource: r, leaseMs: 1500, renew: false}, ok: {outcome: acquired}}
    - mark: acquired
    - {do: renew, with: {of: a, leaseMs: 3000}, ok: {outcome: renewed, leaseLeftMs: {$above: 1500}}}
    # A shorter renewal changes neither the server's expiry nor the client's.
    - {do: renew, with: {of: a, leaseMs: 1}, ok: {outcome: renewed, leaseLeftMs: {$above: 1500}}}
    - {do: lost, with: {of: a}, ok: {reason: NOT_RENEWED}, since: acquired, notBefore: 2500, within: 6000}
    - {do: renew, with: {of: a}, ok: {outcome: lost, reason: NOT_RENEWED}}
    - {do: handOver, with: {of: a}, ok: {outcome: lost, reason: NOT_RENEWED}}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {$absent: true}}, within: 3000}

- name: fixed lease starts after the wait
  alsoOnQuorum: true
  steps:
    - {direct: AcquireLock, with: {resource: r, lockToken: somebody-elses-1}, ok: {acquired: {$present: true}}}
    - {do: lock, with: {as: a, resource: r, leaseMs: 4000, waitMs: 30000, renew: false}, started: a}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - pass: 1000
    - mark: freed
    - {direct: ReleaseLock, with: {resource: r, lockToken: somebody-elses-1}, ok: {released: {$present: true}}}
    - {await: a, ok: {outcome: acquired}}
    - {do: lost, with: {of: a}, ok: {reason: NOT_RENEWED}, since: freed, notBefore: 3100, within: 8000}

- name: fixed lease sends nothing by itself
  standIn:
    AcquireLock: [{response: {acquired: {lockToken: the-token-of-the-stub, fencingToken: "7", leaseLeft: 3s}}}]
    RenewLock: [{response: {renewed: {fencingToken: "7", leaseLeft: 3s}}}]
    KeepAlive: [renewed]
  steps:
    - {do: tryLock, with: {as: a, resource: r, leaseMs: 3000, renew: false}, ok: {outcome: acquired}}
    - {do: lockAll, with: {as: g, resources: [{resource: b}], leaseMs: 3000, renew: false}, ok: {outcome: acquired}}
    - {do: lost, with: {of: a}, ok: {reason: NOT_RENEWED}}
    - {do: lost, with: {of: g}, ok: {reason: NOT_RENEWED}}
    - {do: release, with: {of: a}, ok: {outcome: lost, reason: NOT_RENEWED}}
    - {asked: RenewLock, times: 1, each: {request: {resource: b}}}
    - {asked: KeepAlive, times: 0}
    - {asked: ReleaseLock, times: 0}

- name: fixed lease refuses conflicting options
  steps:
    - {do: tryLock, with: {as: a, resource: r, renew: false}, error: {kind: INVALID}}
    - {do: tryLock, with: {as: a, resource: r, leaseMs: 9000, renew: false, endOnClose: true}, error: {kind: INVALID}}
    - {do: lockAll, with: {as: g, resources: [{resource: r}], renew: false}, error: {kind: INVALID}}
    - {do: lead, with: {as: e, resource: r, leaseMs: 9000, renew: false}, error: {kind: INVALID}}
    - {direct: ListLocks, ok: {locks: []}}
    - {do: tryLock, with: {as: a, resource: r}, ok: {outcome: acquired}}
    - {do: handOver, with: {of: a}, error: {kind: INVALID}}

- name: fixed lease block releases it unless it has expired
  alsoOnQuorum: true
  steps:
    - {do: withLock, with: {as: a, resource: r, leaseMs: 30000, renew: false}, started: a}
    - event: {event: working, of: a}
    - {do: finish, with: {of: a}, ok: {}}
    - {await: a, ok: {outcome: done}}
    - {direct: GetLock, with: {resource: r}, ok: {lock: {$absent: true}}}
    - {do: withLock, with: {as: b, resource: r, leaseMs: 2000, lockDelayMs: 50000, renew: false}, started: b}
    - event: {event: working, of: b}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {freeIn: {$above: 0}}}}
    # A cancelled block has ended already, and then `finish` fails.
    - {do: finish, with: {of: b}, started: finish}
    - {await: b, error: {kind: LOST}}
    - {do: close, ok: {}}
    - {direct: AcquireLock, with: {resource: r}, ok: {held: {$present: true}}}

- name: fixed lease outlives its client and process
  alsoOnQuorum: true
  steps:
    - {do: tryLock, with: {as: a, resource: a, leaseMs: 50000, renew: false}, ok: {outcome: acquired}}
    - {do: lockAll, with: {as: g, resources: [{resource: b}], leaseMs: 50000, renew: false}, ok: {outcome: acquired}}
    - {do: withLock, with: {as: c, resource: c, leaseMs: 50000, renew: false}, started: c}
    - event: {event: working, of: c}
    - {do: close, ok: {}}
    - exits: 0
    # Closing ended this one's block.
    - {direct: GetLock, with: {resource: c}, ok: {lock: {$absent: true}}}
    - {direct: GetLock, with: {resource: a}, ok: {lock: {holders: {$length: 1}}}}
    - {direct: GetLock, with: {resource: b}, ok: {lock: {holders: {$length: 1}}}}

- name: fixed lease is rolled back if undelivered
  alsoOnQuorum: true
  steps:
    - {do: call, with: {method: ReleaseLock, request: {resource: x, lockToken: opens-the-connection}}, ok: {}}
    - network: hold-replies
    - {do: tryLock, with: {as: a, resource: r, leaseMs: 50000, renew: false}, started: a}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {holders: {$length: 1}}}}
    - {do: cancel, with: {call: a}, ok: {}}
    - {await: a, error: {kind: CANCELLED}}
    - network: pass
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {$absent: true}}, within: 15000}

- name: fixed lease survives a failed renewal but not a revocation
  alsoOnQuorum: true
  callTimeout: 2
  steps:
    - {do: tryLock, with: {as: a, resource: r, leaseMs: 50000, renew: false}, ok: {outcome: acquired}}
    - network: cut
    - {do: renew, with: {of: a}, error: {kind: {$oneOf: [UNAVAILABLE, DEADLINE_EXCEEDED]}}}
    - network: pass
    - pass: 2000
    - {do: renew, with: {of: a}, ok: {outcome: renewed}}
    - {direct: ForceReleaseLock, with: {resource: r, reason: a test}, ok: {releasedHolders: 1}}
    - {do: renew, with: {of: a}, ok: {outcome: lost, reason: FORCED}}
    - {do: lost, with: {of: a}, ok: {reason: FORCED}, within: 5000}

- name: fixed lease expires during a renewal
  steps:
    - {do: tryLock, with: {as: a, resource: r, leaseMs: 2000, renew: false}, ok: {outcome: acquired}}
    - network: hold-replies
    - {do: renew, with: {of: a, leaseMs: 50000}, ok: {outcome: lost, reason: NOT_RENEWED}, within: 5000}
    - network: pass
    - {do: renew, with: {of: a}, ok: {outcome: lost, reason: NOT_RENEWED}}

- name: fixed lease group is renewed until delivery
  alsoOnQuorum: true
  steps:
    - {direct: AcquireLock, with: {resource: b, lease: 7.8s}, ok: {acquired: {$present: true}}}
    - do: lockAll
      with: {as: g, resources: [{resource: a}, {resource: b}], leaseMs: 6000, waitMs: 30000, renew: false}
      ok: {outcome: acquired}
    # The last renewal while waiting was about 1.8 s ago.
    - {direct: GetLock, with: {resource: a}, ok: {lock: {holders: [{leaseLeft: {$above: 4500}}]}}}
    - {do: renew, with: {of: g, leaseMs: 50000}, ok: {outcome: renewed}}
    - {direct: ListLocks, ok: {locks: [&renewed {holders: [{leaseLeft: {$above: 30000}}]}, *renewed]}}

- name: fixed lease group is released if undelivered
  alsoOnQuorum: true
  steps:
    - {direct: AcquireLock, with: {resource: c, lockToken: somebody-elses-1, lease: 50s}, ok: {acquired: {$present: true}}}
    - do: lockAll
      with: {as: g, resources: &abc [{resource: a}, {resource: b}, {resource: c}], leaseMs: 50000, waitMs: 30000, renew: false}
      started: g
    - {direct: GetLock, with: {resource: c}, eventually: {lock: {queueLength: 1}}}
    - {do: cancel, with: {call: g}, ok: {}}
    - {await: g, error: {kind: CANCELLED}}
    - {direct: ListLocks, eventually: {locks: [{resource: c, queueLength: 0}]}, within: 10000}
    - {do: lockAll, with: {as: g, resources: *abc, leaseMs: 50000, waitMs: 30000, renew: false}, started: g}
    - {direct: GetLock, with: {resource: c}, eventually: {lock: {queueLength: 1}}}
    # Only the renewal at delivery can find this loss.
    - {direct: ForceReleaseLock, with: {resource: a, reason: a test}, ok: {releasedHolders: 1}}
    - {direct: ReleaseLock, with: {resource: c, lockToken: somebody-elses-1}, ok: {released: {$present: true}}}
    - {await: g, ok: {outcome: lost, reason: FORCED}}
    - {direct: ListLocks, eventually: {locks: []}, within: 10000}
