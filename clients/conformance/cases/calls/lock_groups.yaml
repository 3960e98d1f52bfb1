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
