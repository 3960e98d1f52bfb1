# The client leaves a replica that has lost Redis.

- name: endpoint failover on Redis loss
  deployment:
    front: endpoints
    serverEnv: {CLAIMLOCK_STORE_TIMEOUT: 1s}
  steps:
    - {do: tryLock, with: {as: holder, resource: r, leaseMs: 7500}, ok: {outcome: acquired}}
    - {do: tryLock, with: {as: l, resource: q, leaseMs: 7500, endOnClose: true}, ok: {outcome: acquired}}
    - {do: begin, with: {as: claim, key: k, leaseMs: 60000}, ok: {outcome: claimed}}
    - {do: lost, with: {of: holder}, started: lost}
    - {do: lost, with: {of: l}, started: endOnClose lost}
    - {do: lock, with: {as: a, resource: r, waitMs: 60000}, started: first}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - {do: lock, with: {as: b, resource: r, waitMs: 60000}, started: second}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 2}}}
    - {do: lock, with: {as: c, resource: r, waitMs: 60000}, started: third}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 3}}}
    - route: [2, 1]
    - {redis: cut, replica: 1}
    - {do: complete, with: {of: claim}, started: complete}
    - pass: 7500
    - {await: complete, ok: {outcome: completed}}
    - pending: lost
    - pending: endOnClose lost
    - {do: release, with: {of: l}, ok: {outcome: released}}
    - {do: release, with: {of: holder}, ok: {outcome: released}}
    - {await: first, within: 10000, ok: {outcome: acquired}}
    - {do: release, with: {of: a}, ok: {outcome: released}}
    - {await: second, within: 10000, ok: {outcome: acquired}}
    - {do: release, with: {of: b}, ok: {outcome: released}}
    - {await: third, within: 10000, ok: {outcome: acquired}}

# A queue position outlives its last heartbeat by 3 s, of which finding the outage can take 2.3 s. A balancer may then return a
# waiter to the same replica, so the order is not guaranteed (docs/proxies.md). These waiters share the lock, to be granted it in any order.
- name: TCP balancer failover on Redis loss
  deployment:
    front: tcp
    serverEnv: {CLAIMLOCK_STORE_TIMEOUT: 1s}
  steps:
    - {do: tryLock, with: {as: holder, resource: r, leaseMs: 7500}, ok: {outcome: acquired}}
    - {do: tryLock, with: {as: l, resource: q, leaseMs: 7500, endOnClose: true}, ok: {outcome: acquired}}
    - {do: begin, with: {as: claim, key: k, leaseMs: 60000}, ok: {outcome: claimed}}
    - {do: lost, with: {of: holder}, started: lost}
    - {do: lost, with: {of: l}, started: endOnClose lost}
    - {do: lock, with: {as: a, resource: r, mode: SHARED, waitMs: 60000}, started: first}
    - {do: lock, with: {as: b, resource: r, mode: SHARED, waitMs: 60000}, started: second}
    - {do: lock, with: {as: c, resource: r, mode: SHARED, waitMs: 60000}, started: third}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 3}}}
    - route: [2, 1]
    - {redis: cut, replica: 1}
    - {do: complete, with: {of: claim}, started: complete}
    - pass: 7500
    - {await: complete, ok: {outcome: completed}}
    - pending: lost
    - pending: endOnClose lost
    # Only replica 2 can have kept the waiters queued for this long.
    - {direct: GetLock, with: {resource: r}, within: 10000, eventually: {lock: {queueLength: 3}}}
    - {do: release, with: {of: l}, ok: {outcome: released}}
    - {do: release, with: {of: holder}, ok: {outcome: released}}
    - {await: first, within: 10000, ok: {outcome: acquired}}
    - {await: second, within: 10000, ok: {outcome: acquired}}
    - {await: third, within: 10000, ok: {outcome: acquired}}
