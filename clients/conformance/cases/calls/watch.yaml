# leader and observe report the latest state, and never mistake an error for a vacancy.

- name: observer sees leader changes
  callTimeout: 1
  env: {CLAIMLOCK_TENANT: acme}
  steps:
    - {do: leader, with: {resource: r}, ok: {leader: null}}
    - {do: observe, with: {as: o, resource: r}, started: o}
    - event: {event: leader, leader: null}
    - pass: 1500
    - {do: tryLock, with: {as: a, resource: r, holder: "10.0.0.1:80"}, ok: {fencingToken: {$save: term}}}
    - {event: {event: leader, leader: {holder: "10.0.0.1:80", fencingToken: "${term}"}}, within: 5000}
    - {do: leader, with: {resource: r}, ok: {leader: {holder: "10.0.0.1:80", fencingToken: "${term}"}}}
    - {do: release, with: {of: a}, ok: {outcome: released}}
    - {event: {event: leader, leader: null}, within: 5000}
    - {do: cancel, with: {call: o}, ok: {}}
    - {await: o, error: {kind: CANCELLED}, within: 5000}
    - noEvent: {event: error}

- name: store outage is not a vacancy
  callTimeout: 1
  deployment: {front: tcp, serverEnv: {CLAIMLOCK_STORE_TIMEOUT: 1s}}
  steps:
    - {direct: AcquireLock, with: {resource: r, holder: one, lease: 300s}, ok: {acquired: {$present: true}}}
    - {do: observe, with: {as: o, resource: r}, started: o}
    - event: {event: leader, leader: {holder: one}}
    - {redis: cut, replica: 1}
    - {do: leader, with: {resource: r}, error: {kind: {$oneOf: [UNAVAILABLE, DEADLINE_EXCEEDED]}}}
    - {event: {event: error}, within: 10000}
    - {direct: ForceReleaseLock, with: {resource: r, reason: a test}, ok: {releasedHolders: 1}}
    - {direct: AcquireLock, with: {resource: r, holder: two, lease: 300s}, ok: {acquired: {$present: true}}}
    - {redis: pass, replica: 1}
    - event: {event: leader, leader: {holder: two}}
    - noEvent: {event: leader, leader: null}

- name: observer retries and deduplicates
  standIn:
    WatchLock:
      - status: {code: INTERNAL, message: a bug}
      - response: {holder: {holder: one, fencingToken: "9"}}
      - response: {holder: {holder: repeat, fencingToken: "9"}}
      - response: {holder: {holder: two, fencingToken: "3"}}
      - status: {code: PERMISSION_DENIED, message: revoked}
  steps:
    - {do: observe, with: {as: o, resource: r}, error: {kind: FORBIDDEN}}
    - event: {leader: {holder: one}}
    - event: {leader: {holder: two}}
    - noEvent: {event: leader, leader: {$oneOf: [null, {holder: repeat}]}}

- name: leader query does not retry UNIMPLEMENTED
  standIn:
    WatchLock: [status: {code: UNIMPLEMENTED, message: ""}]
  steps:
    - {do: leader, with: {resource: r}, error: {kind: UNIMPLEMENTED, message: {$contains: upgrade}}}
    - {asked: WatchLock, times: 1}
