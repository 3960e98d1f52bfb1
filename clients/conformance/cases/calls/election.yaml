# lead: work runs only during a term, and the candidate campaigns until the work finishes or is cancelled.

- name: candidate succeeds the leader
  steps:
    - {do: lead, with: {as: a, resource: r}, started: a}
    - event: {event: working, of: a, fencingToken: {$save: first}}
    - {do: lead, with: {as: b, resource: r, holder: second}, started: b}
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {queueLength: 1, holders: [{holder: {$contains: " pid "}, leaseLeft: {$atMost: 15000}}]}}
    - noEvent: {of: b}
    - {do: finish, with: {of: a}, ok: {}}
    - {await: a, ok: {outcome: done}}
    - {event: {event: working, of: b, fencingToken: {$above: "${first}"}}, within: 5000}
    - {do: cancel, with: {call: b}, ok: {}}
    - event: {event: cancelled, of: b}
    - {await: b, error: {kind: CANCELLED}}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {$absent: true}}, within: 5000}

- name: cancelled candidate leaves queue
  steps:
    - {direct: AcquireLock, with: {resource: r}, ok: {acquired: {$present: true}}}
    - {do: lead, with: {as: a, resource: r}, started: a}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - {do: cancel, with: {call: a}, ok: {}}
    - {await: a, error: {kind: CANCELLED}}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 0}}}
    - noEvent: {event: working}

- name: campaign resumes after an outage
  callTimeout: 1
  steps:
    - {do: lead, with: {as: a, resource: r, leaseMs: 1500}, started: a}
    - event: {event: working, fencingToken: {$save: first}}
    - network: cut
    - {event: {event: cancelled}, within: 2500}
    - event: {event: error, kind: LOST}
    - event: {event: error, kind: {$oneOf: [UNAVAILABLE, DEADLINE_EXCEEDED]}}
    - network: pass
    - event: {event: working, fencingToken: {$above: "${first}"}}
    - pending: a

- name: failed leader campaigns again
  steps:
    - {do: lead, with: {as: a, resource: r, leaseMs: 60000}, started: a}
    - event: {event: working, fencingToken: {$save: first}}
    - {do: fail, with: {of: a}, ok: {}}
    - event: {event: error, kind: WORK}
    - {event: {event: working, fencingToken: {$above: "${first}"}}, within: 10000}

- name: permanent error ends a campaign
  standIn:
    AcquireLock:
      - status: {code: INTERNAL, message: a bug}
      - response: {lost: {}}
      - status: {code: UNAUTHENTICATED, message: no credential}
      - status: {code: PERMISSION_DENIED, message: no role}
      - status: {code: INVALID_ARGUMENT, message: bad name}
    ReleaseLock: [response: {released: {}}]
  steps:
    - {do: lead, with: {as: a, resource: r}, error: {kind: UNAUTHENTICATED}}
    - {do: lead, with: {as: b, resource: r}, error: {kind: FORBIDDEN}}
    - {do: lead, with: {as: c, resource: r}, error: {kind: INVALID}}
    - noEvent: {event: working}

- name: campaign waits for cancelled work
  needs: linger
  steps:
    - {do: lead, with: {as: a, resource: r, leaseMs: 3000}, started: a}
    - event: {event: working}
    - {do: linger, with: {of: a}, ok: {}}
    - {direct: ForceReleaseLock, with: {resource: r, reason: a test}, ok: {releasedHolders: 1}}
    - event: {event: cancelled}
    - pass: 1000
    - {direct: GetLock, with: {resource: r}, ok: {lock: {$absent: true}}}
    - {do: finish, with: {of: a}, ok: {}}
    - event: {event: working}

- name: leader renews during grace period
  needs: linger
  steps:
    - {do: lead, with: {as: a, resource: patient, leaseMs: 1500, lockDelayMs: 60000}, started: a}
    - {do: lead, with: {as: b, resource: hasty, leaseMs: 1500, lockDelayMs: 60000, graceMs: 500}, started: b}
    - event: {event: working, of: a}
    - event: {event: working, of: b}
    - {do: linger, with: {of: a}, ok: {}}
    - {do: linger, with: {of: b}, ok: {}}
    - {do: cancel, with: {call: a}, ok: {}}
    - {do: cancel, with: {call: b}, ok: {}}
    - {direct: GetLock, with: {resource: hasty}, eventually: {lock: {freeIn: {$above: 0}}}, within: 10000}
    - pass: 500
    - {direct: GetLock, with: {resource: patient}, ok: {lock: {holders: {$length: 1}}}}
    - pending: a
    - {do: finish, with: {of: b}, ok: {}}
    - {await: b, error: {kind: CANCELLED}}
    - {do: finish, with: {of: a}, ok: {}}
    - {await: a, error: {kind: CANCELLED}}
    - {direct: GetLock, with: {resource: patient}, ok: {lock: {$absent: true}}}
    - {direct: GetLock, with: {resource: hasty}, ok: {lock: {freeIn: {$above: 0}}}}

- name: close ends a campaign
  steps:
    - {do: lead, with: {as: a, resource: r, leaseMs: 60000}, started: a}
    - event: {event: working}
    - {do: close, ok: {}}
    - exits: 0
    - {direct: GetLock, with: {resource: r}, ok: {lock: {$absent: true}}}

- name: candidate reports a store outage
  callTimeout: 1
  deployment: {front: tcp, serverEnv: {CLAIMLOCK_STORE_TIMEOUT: 1s}}
  steps:
    - {direct: AcquireLock, with: {resource: r, lease: 300s}, ok: {acquired: {$present: true}}}
    - {do: lead, with: {as: a, resource: r}, started: a}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - {redis: cut, replica: 1}
    - {event: {event: error}, within: 8000}
    - {redis: pass, replica: 1}
    - {direct: ForceReleaseLock, with: {resource: r, reason: a test}, ok: {releasedHolders: 1}}
    - event: {event: working}
