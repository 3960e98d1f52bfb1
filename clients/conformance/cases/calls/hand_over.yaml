# A ticket passes a lock with a fixed lease to one adopter, through TransferLock.

- name: adoption moves the lock to a new holder
  alsoOnQuorum: true
  env: {CLAIMLOCK_TENANT: acme}
  steps:
    - do: tryLock
      with: {as: a, resource: "digest:Zoë", holder: web, leaseMs: 50000, renew: false}
      ok: {outcome: acquired, token: {$save: token}, fencingToken: {$save: first}}
    - do: handOver
      with: {of: a}
      ok: {ticket: {$all: [{$save: ticket}, "lock1:acme:exclusive:50000:${token}:utf8-sha256:d41a5dfa34e28e3940b87bc68ba164b13fc82e6f68a254fcc89ddc0be2ed69bd"]}}
    # The former holder's clean-up must not release the worker's lock.
    - {do: release, with: {of: a}, started: release}
    - do: adopt
      with: {as: b, ticket: "${ticket}", holder: worker}
      ok: {outcome: acquired, token: {$not: "${token}"}, fencingToken: {$all: [{$save: second}, {$above: "${first}"}]}}
    - {direct: ListLocks, with: {tenant: acme}, ok: {locks: [{holders: [{holder: worker, fencingToken: "${second}"}]}]}}
    - {do: adopt, with: {as: c, ticket: "${ticket}"}, ok: {outcome: lost, reason: ADOPTED}}
    - {do: renew, with: {of: b}, ok: {outcome: renewed, leaseLeftMs: {$above: 40000}}}
    - {do: release, with: {of: b}, ok: {outcome: released}}
    - {do: adopt, with: {as: c, ticket: "${ticket}"}, ok: {outcome: lost, reason: ADOPTED}}
    - {direct: ListLocks, with: {tenant: acme}, eventually: {locks: []}}

- name: adoption by two workers at once has one winner
  alsoOnQuorum: true
  steps:
    - &web {direct: AcquireLock, with: {resource: r, lockToken: handed-over-token, holder: web, lease: 50s}, ok: {acquired: {$present: true}}}
    - &connect {do: leader, with: {resource: r}, ok: {leader: {holder: web}}}
    - network: hold
    - {do: adopt, with: {as: a, ticket: &ticket "lock1:default:exclusive:50000:handed-over-token:r"}, started: a}
    - {do: adopt, with: {as: b, ticket: *ticket}, started: b}
    - pass: 300
    - network: pass
    - {await: a, ok: {$all: [&either {$oneOf: [{outcome: acquired, fencingToken: {$save: fence}}, {outcome: lost, reason: ADOPTED}]}, {outcome: {$save: a}}]}}
    - {await: b, ok: {$all: [*either, {outcome: {$not: "${a}"}}]}}
    # Closing waits for whatever the loser sends in the background.
    - {do: close, ok: {}}
    - {direct: GetLock, with: {resource: r}, ok: {lock: {holders: [{fencingToken: "${fence}", holder: {$not: {$oneOf: [web, ""]}}}]}}}

- name: adoption keeps the lease fixed
  alsoOnQuorum: true
  steps:
    # A driver's first call can be slow.
    - {do: leader, with: {resource: r}, ok: {leader: null}}
    - {direct: AcquireLock, with: {tenant: acme, resource: "a: b", lockToken: handed-over-token, lease: 3s}, ok: {acquired: {$present: true}}}
    - mark: adopted
    - {do: adopt, with: {as: a, ticket: "lock1:acme:exclusive:3000:handed-over-token:a: b"}, ok: {outcome: acquired}}
    - {do: lost, with: {of: a}, ok: {reason: NOT_RENEWED}, since: adopted, notBefore: 2500, within: 7000}
    - {direct: GetLock, with: {tenant: acme, resource: "a: b"}, eventually: {lock: {$absent: true}}}
    - {do: adopt, with: {as: b, ticket: "lock1:acme:exclusive:3000:handed-over-token:a: b"}, ok: {outcome: lost, reason: ADOPTED}}

- name: adoption never acquires an expired lock
  alsoOnQuorum: true
  steps:
    - {direct: AcquireLock, with: {resource: r, lockToken: handed-over-token, lease: 1s}, ok: {acquired: {$present: true}}}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {$absent: true}}}
    - {do: adopt, with: {as: a, ticket: *ticket}, ok: &expired {outcome: lost, reason: {$oneOf: [LEASE_OVER, NOT_FOUND]}}}
    - {do: adopt, with: {as: a, ticket: "lock1:default:exclusive:3000:a-token-never-granted:r"}, ok: *expired}
    - {direct: GetLock, with: {resource: r}, ok: {lock: {$absent: true}}}

- name: adoption can renew automatically
  alsoOnQuorum: true
  steps:
    - {do: leader, with: {resource: r}, ok: {leader: null}}
    - {direct: AcquireLock, with: {resource: r, lockToken: handed-over-token, lease: 4s}, ok: {acquired: {$present: true}}}
    - {do: adopt, with: {as: a, ticket: *ticket, leaseMs: 4000, renew: true}, ok: {outcome: acquired, fencingToken: {$save: fence}}}
    - {do: lost, with: {of: a}, started: lost}
    - pass: 5000
    - pending: lost
    - {direct: GetLock, with: {resource: r}, ok: {lock: {holders: [{fencingToken: "${fence}", leaseLeft: {$atMost: 4000}}]}}}
    - {direct: ForceReleaseLock, with: {resource: r, reason: a test}, ok: {releasedHolders: 1}}
    - {await: lost, ok: {reason: FORCED}}

- name: adoption gives a new ticket for the next stage
  alsoOnQuorum: true
  steps:
    - *web
    - {do: adopt, with: {as: a, ticket: *ticket, leaseMs: 55000}, ok: {outcome: acquired, token: {$save: token}, fencingToken: {$save: fence}}}
    - {do: handOver, with: {of: a}, ok: {ticket: &next "lock1:default:exclusive:55000:${token}:r"}}
    - {do: adopt, with: {as: b, ticket: *ticket}, ok: {outcome: lost, reason: ADOPTED}}
    - {do: adopt, with: {as: b, ticket: *next}, ok: {outcome: acquired, fencingToken: {$above: "${fence}"}}}

- name: adoption keeps the mode
  steps:
    - {do: tryLock, with: {as: a, resource: r, token: handed-over-token, mode: SHARED, leaseMs: 50000, renew: false}, ok: {outcome: acquired}}
    - {do: handOver, with: {of: a}, ok: {ticket: &shared "lock1:default:shared:50000:handed-over-token:r"}}
    - {do: adopt, with: {as: b, ticket: *shared}, ok: {outcome: acquired, token: {$save: token}}}
    - {do: handOver, with: {of: b}, ok: {ticket: "lock1:default:shared:50000:${token}:r"}}
    - {direct: GetLock, with: {resource: r}, ok: {lock: {holders: [{mode: LOCK_MODE_SHARED}]}}}

- name: adoption refuses a malformed ticket
  steps:
    - {do: adopt, with: {as: c, ticket: ""}, error: &malformed {kind: INVALID, message: {$all: [{$contains: ticket}, {$not: {$contains: handed}}]}}}
    - {do: adopt, with: {as: c, ticket: handed-over-token}, error: *malformed}
    - {do: adopt, with: {as: c, ticket: "lock2:default:shared:50000:handed-over-token:r"}, error: *malformed}
    - {do: adopt, with: {as: c, ticket: "lock1:default:other:50000:handed-over-token:r"}, error: *malformed}
    - {do: adopt, with: {as: c, ticket: "lock1:default:shared:0:handed-over-token:r"}, error: *malformed}
    - {do: adopt, with: {as: c, ticket: "lock1:default:shared:50000:handed-over-token:"}, error: *malformed}
    - {do: adopt, with: {as: c, ticket: "lock1:default:shared:50000:handed-over-token:r\n"}, error: *malformed}

- name: adoption survives a lost reply
  alsoOnQuorum: true
  callTimeout: 30
  steps:
    - *web
    - *connect
    - network: swallow-replies
    - &start {do: adopt, with: {as: a, ticket: *ticket, holder: worker}, started: a}
    - &transferred {direct: GetLock, with: {resource: r}, eventually: {lock: {holders: [{holder: worker, fencingToken: {$save: fence}}]}}}
    # The server would roll back a transfer whose reply it has not sent yet.
    - pass: 1000
    - network: cut
    - network: pass
    - {await: a, ok: {outcome: acquired, fencingToken: "${fence}"}}
    - {do: release, with: {of: a}, ok: {outcome: released}}

- name: adoption that is cancelled goes back to the ticket
  alsoOnQuorum: true
  steps:
    - *web
    - &wait {do: lock, with: {as: w, resource: r, holder: waiter, waitMs: 120000}, started: waiter}
    - &queued {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - network: hold-replies
    - *start
    - *transferred
    - {do: cancel, with: {call: a}, ok: {}}
    - {await: a, error: {kind: CANCELLED}, within: 3000}
    - network: pass
    - &returned {direct: GetLock, with: {resource: r}, eventually: {lock: {holders: [{holder: web}]}}, within: 20000}
    - &again {do: adopt, with: {as: b, ticket: *ticket}, ok: {outcome: acquired, fencingToken: {$above: "${fence}"}}}
    - pending: waiter
    - {do: release, with: {of: b}, ok: {outcome: released}}
    - {await: waiter, ok: {outcome: acquired}}

- name: adoption that times out goes back to the ticket
  alsoOnQuorum: true
  callTimeout: 4
  steps:
    - *web
    - *wait
    - *queued
    - network: hold-replies
    - *start
    - *transferred
    - {await: a, error: {kind: {$oneOf: [DEADLINE_EXCEEDED, UNAVAILABLE]}}}
    - network: pass
    - *returned
    - *again
    - pending: waiter

- name: adoption is retried and rolled back with one token
  standIn:
    TransferLock:
      - status: {code: UNAVAILABLE, message: the store is unavailable, reason: STORE_UNAVAILABLE}
      # An unknown outcome.
      - bytes: 7a 02 08 01
      - response: {rolledBack: {}}
  steps:
    - {do: adopt, with: {as: a, ticket: *ticket}, error: {kind: DEFECT}}
    - {do: close, ok: {}}
    - exits: 0
    - {asked: TransferLock, only: {request: {rollBack: false}}, times: 2, each: {request: {lease: 50s}}}
    - asked: TransferLock
      times: 3
      each: {request: {resource: r, fromLockToken: handed-over-token, lockToken: {$all: [{$same: token}, {$not: handed-over-token}]}}}
    - {asked: ReleaseLock, times: 0}

- name: adoption whose lease is used up is rolled back
  standIn:
    TransferLock: [response: {acquired: {lockToken: the-token-of-the-stub, fencingToken: "7", leaseLeft: 0.000001s}}]
  steps:
    - {do: adopt, with: {as: a, ticket: *ticket}, ok: &used-up {outcome: lost, reason: NOT_RENEWED}}
    - {do: adopt, with: {as: b, ticket: *ticket, renew: true}, ok: *used-up}
    - {do: close, ok: {}}
    - exits: 0
    - {asked: TransferLock, only: {request: {rollBack: true}}, times: 2}
    - {asked: ReleaseLock, times: 0}

- name: adoption needs an upgraded server
  standIn:
    RenewLock: [response: {renewed: {fencingToken: "7", leaseLeft: 50s}}]
  steps:
    - {do: adopt, with: {as: a, ticket: *ticket}, error: {kind: UNIMPLEMENTED, message: {$contains: 0.8.0}}}
    - {do: close, ok: {}}
    - exits: 0
    - {asked: RenewLock, times: 0}
    - {asked: ReleaseLock, times: 0}
