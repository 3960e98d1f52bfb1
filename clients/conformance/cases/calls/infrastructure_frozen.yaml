# The client leaves a replica that is frozen or refuses connections.

- name: frozen replica failover via proxy
  deployment:
    front: {http2: {}}
  steps:
    - {do: tryLock, with: {as: l, resource: r, leaseMs: 12000}, ok: {outcome: acquired}}
    - {do: lost, with: {of: l}, started: lost}
    - {do: idempotent, with: {as: w, key: k}, started: work}
    - event: {event: working, of: w}
    - {service: freeze, replica: 1}
    - do: finish
      with: {of: w, response: {status: 201, headers: [], body: ZG9uZQ==}}
      ok: {}
    # The proxy's health check notices only after the first attempt.
    - pass: 1000
    - route: [2]
    - {await: work, within: 7000, ok: {outcome: done, replayed: false}}
    - direct: GetLock
      with: {resource: r}
      within: 10000
      eventually: {lock: {holders: [{leaseLeft: {$atLeast: 11000}}]}}
    - pending: lost
    - {do: release, with: {of: l}, ok: {outcome: released}}

- name: frozen endpoint failover
  deployment:
    front: endpoints
  steps:
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 12000, endOnClose: true, lockDelayMs: 30000}
      ok: {outcome: acquired}
    - {do: lost, with: {of: l}, started: lost}
    - {do: begin, with: {as: c, key: k}, ok: {outcome: claimed}}
    - {do: lock, with: {as: a, resource: r, waitMs: 60000}, started: waiter}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - route: [1, 2]
    - {service: freeze, replica: 1}
    - {do: complete, with: {of: c}, within: 8000, ok: {outcome: completed}}
    - direct: GetLock
      with: {resource: r}
      within: 10000
      eventually: {lock: {holders: [{leaseLeft: {$atLeast: 11000}}]}}
    - pending: lost
    - {do: release, with: {of: l}, ok: {outcome: released}}
    - {await: waiter, within: 20000, ok: {outcome: acquired}}

- name: unreachable endpoint is skipped
  deployment:
    front: endpoints
  steps:
    - {do: begin, with: {as: c, key: k}, within: 3000, ok: {outcome: claimed}}
    - route: [2]
    - {do: tryLock, with: {as: l, resource: r}, within: 3000, ok: {outcome: acquired}}
    - route: [1]
    - {do: complete, with: {of: c}, within: 3000, ok: {outcome: completed}}
    - {do: release, with: {of: l}, within: 3000, ok: {outcome: released}}
    - driver: eof
    - {exits: 0, within: 10000}
    - {direct: GetLock, with: {resource: r}, ok: {lock: {$absent: true}}}
