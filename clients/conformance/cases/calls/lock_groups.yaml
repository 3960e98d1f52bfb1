# lockAll: all of the locks or none, in byte order and within one wait budget.

- name: group fencing tokens and holder
  steps:
    - do: lockAll
      with: {as: g, resources: [{resource: b}, {resource: a, mode: SHARED}]}
      ok: {outcome: acquired, fencingTokens: {a: {$save: a}, b: {$save: b}}}
    - direct: GetLock
      with: {resource: a}
      ok: {lock: {holders: [{fencingToken: "${a}", mode: LOCK_MODE_SHARED, holder: {$contains: " pid "}}]}}
    - {direct: GetLock, with: {resource: b}, ok: {lock: {holders: [{fencingToken: "${b}", mode: LOCK_MODE_EXCLUSIVE}]}}}
    - {do: release, with: {of: g}, ok: {outcome: released}}
    - {direct: ListLocks, ok: {locks: []}}
    - {do: begin, with: {as: c, key: k}, ok: {outcome: claimed}}
    - {direct: GetClaim, with: {key: k}, ok: {claim: {holder: {$contains: " pid "}}}}

- name: group of none or of repeats
  alsoOnQuorum: true
  steps:
    - {do: lockAll, with: {as: none, resources: []}, ok: {outcome: acquired}}
    - {do: renew, with: {of: none}, ok: {outcome: renewed}}
    - {do: release, with: {of: none}, ok: {outcome: released}}
    - {do: lockAll, with: {as: g, resources: [{resource: a}, {resource: b}, {resource: a}]}, ok: {outcome: acquired}}
    - {do: release, with: {of: g}, ok: {outcome: released}}
    - {direct: ListLocks, ok: {locks: []}}

- name: group of 1,000
  steps:
    - {do: lockAll, with: {as: g, resources: {$resources: 1000}, leaseMs: 300000, renew: false}, ok: {outcome: acquired}, within: 150000}
    - {direct: GetLock, with: {resource: r1000}, ok: {lock: {holders: {$length: 1}}}}
    - {do: release, with: {of: g}, ok: {outcome: released}}
    - {direct: ListLocks, ok: {locks: []}}

- name: invalid group holds nothing
  steps:
    - {do: lockAll, with: {as: g, resources: {$resources: 1001}}, error: {kind: INVALID}}
    - {do: lockAll, with: {as: g, resources: [{resource: a}, {resource: b}, {resource: a, mode: SHARED}]}, error: {kind: INVALID}}
    - {do: lockAll, with: {as: g, resources: [{resource: a}], holdAtLeastMs: 60000}, error: {kind: INVALID}}
    - {do: lockAll, with: {as: g, resources: [{resource: a}, {resource: "b\n"}]}, error: {kind: INVALID}}
    - {direct: ListLocks, ok: {locks: []}}

- name: group order, renewal and rollback
  steps:
    - {direct: AcquireLock, with: {resource: _, lease: 300s}, ok: {acquired: {$present: true}}}
    - {do: lockAll, with: {as: g, resources: [{resource: a}, {resource: _}, {resource: Z}], leaseMs: 1500, lockDelayMs: 60000, waitMs: 60000}, started: g}
    - {direct: GetLock, with: {resource: _}, eventually: {lock: {queueLength: 1}}}
    - pass: 1700
    - {direct: GetLock, with: {resource: Z}, ok: {lock: {holders: {$length: 1}}}}
    - {direct: GetLock, with: {resource: a}, ok: {lock: {$absent: true}}}
    - {do: cancel, with: {call: g}, ok: {}}
    - {await: g, error: {kind: CANCELLED}}
    - {direct: ListLocks, eventually: {locks: [{resource: _, queueLength: 0}]}, within: 10000}

- name: group shares one wait budget
  steps:
    - {direct: AcquireLock, with: {resource: b, lease: 300s}, ok: {acquired: {$present: true}}}
    - {direct: AcquireLock, with: {resource: a, lease: 1.8s}, ok: {acquired: {$present: true}}}
    - do: lockAll
      with: {as: g, resources: [{resource: a}, {resource: b}], waitMs: 2500}
      notBefore: 2300
      within: 4000
      ok: {outcome: held, resource: b}
    - {direct: GetLock, with: {resource: a}, ok: {lock: {$absent: true}}}
    - {do: lockAll, with: {as: h, resources: [{resource: x}, {resource: w}, {resource: z}], waitMs: 1}, ok: {outcome: acquired}}

- name: loss during wait fails the group
  steps:
    - {direct: AcquireLock, with: {resource: c, lease: 300s}, ok: {acquired: {$present: true}}}
    - {do: lockAll, with: {as: g, resources: [{resource: a}, {resource: b}, {resource: c}], leaseMs: 1500, lockDelayMs: 60000, waitMs: 60000}, started: g}
    - {direct: GetLock, with: {resource: c}, eventually: {lock: {queueLength: 1}}}
    - {direct: ForceReleaseLock, with: {resource: a, reason: a test}, ok: {releasedHolders: 1}}
    - {await: g, ok: {outcome: lost, reason: FORCED}, within: 10000}
    - {direct: ListLocks, eventually: {locks: [{resource: c, queueLength: 0}]}, within: 10000}

- name: losing one lock loses the group
  steps:
    - {do: lockAll, with: {as: g, resources: [{resource: a}, {resource: b}], leaseMs: 1500, lockDelayMs: 60000}, ok: {outcome: acquired}}
    - {direct: ForceReleaseLock, with: {resource: b, reason: a test}, ok: {releasedHolders: 1}}
    - {direct: GetLock, with: {resource: a}, eventually: {lock: {freeIn: {$above: 0}}}, within: 10000}
    - {do: lost, with: {of: g}, ok: {reason: FORCED}}
    - {do: release, with: {of: g}, ok: {outcome: lost, reason: FORCED}}
    - {direct: GetLock, with: {resource: a}, ok: {lock: {freeIn: {$above: 0}}}}

# A group of over 16 that may wait is acquired in batches. The order of 20 is r1, r10 to r19, r2, r20, r3 to r9.

- name: batch conflict lets an opposed group pass
  alsoOnQuorum: true
  steps:
    - {direct: AcquireLock, with: {resource: r2, lockToken: somebody-elses-1, lease: 50s}, ok: {acquired: {$present: true}}}
    - {do: lockAll, with: {as: g, resources: {$resources: 20}, lockDelayMs: 25000, waitMs: 60000}, started: g}
    - {direct: GetLock, with: {resource: r2}, eventually: {lock: {queueLength: 1}}}
    - {direct: GetLock, with: {resource: r19}, ok: {lock: {holders: [{fencingToken: {$save: kept}}]}}}
    - {direct: ListLocks, ok: {locks: {$length: 12}}}
    - do: lockAll
      with: {as: h, waitMs: 5000, resources: [
        {resource: z}, {resource: xx}, {resource: x}, {resource: w}, {resource: v}, {resource: u}, {resource: t}, {resource: s},
        {resource: r9}, {resource: r8}, {resource: r7}, {resource: r6}, {resource: r5}, {resource: r4}, {resource: r3},
        {resource: r20}, {resource: q}]}
      ok: {outcome: acquired}
    - {direct: ReleaseLock, with: {resource: r2, lockToken: somebody-elses-1}, ok: {released: {$present: true}}}
    - {direct: GetLock, with: {resource: r20}, eventually: {lock: {queueLength: 1}}}
    - {do: release, with: {of: h}, ok: {outcome: released}}
    - {await: g, ok: {outcome: acquired, fencingTokens: {r19: "${kept}", r9: {$save: last}}}, within: 10000}
    - {direct: GetLock, with: {resource: r9}, ok: {lock: {holders: [{fencingToken: "${last}"}]}}}
    - {do: release, with: {of: g}, ok: {outcome: released}}
    - {direct: ListLocks, ok: {locks: []}}

# A token that was granted but not released would block the group itself.
- name: batch survives lost responses
  steps:
    - {do: lockAll, with: {as: g, resources: {$resources: 400}, leaseMs: 300000, waitMs: 120000}, started: g}
    - {direct: GetLock, with: {resource: r10}, eventually: {lock: {holders: {$length: 1}}}}
    - network: swallow-replies
    - pass: 300
    - network: cut
    - network: pass
    - {await: g, ok: {outcome: acquired}, within: 150000}
    - {do: release, with: {of: g}, ok: {outcome: released}}
    - {direct: ListLocks, ok: {locks: []}}

- name: batch stays within quotas
  deployment: {front: tcp, serverEnv: {CLAIMLOCK_CALLS_IN_FLIGHT: "1", CLAIMLOCK_CALLS_PER_SECOND: "50", CLAIMLOCK_CALLS_BURST: "5"}}
  steps: [{do: lockAll, with: {as: g, resources: {$resources: 40}, waitMs: 1000}, ok: {outcome: acquired}}]

- name: batch overload is not reported
  standIn:
    AcquireLock:
      - &granted {response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 300s}}}
      - status: {code: UNAVAILABLE, reason: OVERLOADED, retryAfterMs: 60000}
      - *granted
    ReleaseLock: [response: {lost: {reason: LOSS_REASON_NOT_FOUND}}]
    RenewLock: [response: {renewed: {leaseLeft: 300s}}]
  steps:
    - {do: lockAll, with: &seventeen {as: g, resources: {$resources: 17}, leaseMs: 300000, renew: false, waitMs: 5000}, ok: {outcome: acquired}}

- name: batch with unconfirmed release fails
  callTimeout: 1
  standIn:
    AcquireLock: [*granted, &refused {response: {held: {}}}]
    ReleaseLock: [status: {code: UNAVAILABLE, reason: STORE_UNAVAILABLE}]
  steps:
    - {do: lockAll, with: *seventeen, error: {kind: UNAVAILABLE, reason: STORE_UNAVAILABLE}}
    - {asked: AcquireLock, times: 17}

- name: batch of 64 is released if cancelled
  callTimeout: 4.9
  standIn:
    AcquireLock: [*granted, silence]
    ReleaseLock: &released [response: {released: {}}]
  steps:
    - {do: lockAll, with: {as: g, resources: {$resources: 100}, leaseMs: 300000, waitMs: 60000}, started: g}
    - {asked: AcquireLock, times: 65, each: {request: {defaultLockDelay: 5s, holder: {$contains: " pid "}}}}
    - {do: cancel, with: {call: g}, ok: {}}
    - {await: g, error: {kind: CANCELLED}}
    - {asked: ReleaseLock, times: 65}

- name: batch needs a wait
  standIn: {AcquireLock: [*granted, *refused], ReleaseLock: *released}
  steps:
    - {do: lockAll, with: {as: g, resources: {$resources: 17}}, ok: {outcome: held, resource: r10}}
    - {asked: AcquireLock, times: 2}
