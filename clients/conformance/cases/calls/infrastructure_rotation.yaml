# The server ends long requests with DRAINING before a proxy times them out, and the client resumes them.

- name: stream rotation keeps queue order
  callTimeout: 4
  deployment:
    front: {http2: {timeoutMs: 5000}}
    serverEnv: {CLAIMLOCK_MAX_STREAM_DURATION: 2s}
  steps:
    - route: [1, 2]
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 120s}
      ok: {acquired: {$present: true}}
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1, lease: 120s}
      ok: {claimed: {$present: true}}
    - {do: begin, with: {as: duplicate, key: k, waitMs: 60000}, started: duplicate}
    - {do: lock, with: {as: a, resource: r, waitMs: 60000}, started: first}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    # Only the first waiter outlasts the proxy's timeout, which would send it to the back.
    - pass: 3000
    - {do: lock, with: {as: b, resource: r, waitMs: 60000}, started: second}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 2}}}
    - {do: lock, with: {as: c, resource: r, waitMs: 60000}, started: third}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 3}}}
    - pass: 2500
    - direct: ReleaseLock
      with: {resource: r, lockToken: somebody-elses-1}
      ok: {released: {$present: true}}
    - {await: first, within: 10000, ok: {outcome: acquired}}
    - {do: release, with: {of: a}, ok: {outcome: released}}
    - {await: second, within: 10000, ok: {outcome: acquired}}
    - {do: release, with: {of: b}, ok: {outcome: released}}
    - {await: third, within: 10000, ok: {outcome: acquired}}
    - direct: Complete
      with: {key: k, claimToken: somebody-elses-1}
      ok: {completed: {$present: true}}
    - {await: duplicate, ok: {outcome: replay}}
    - {proxyErrors: 0, within: 0}

- name: endOnClose survives stream rotation
  deployment:
    front: {http2: {timeoutMs: 5000}}
    serverEnv: {CLAIMLOCK_MAX_STREAM_DURATION: 2s}
  steps:
    - route: [1, 2]
    - {do: tryLock, with: {as: l, resource: r, leaseMs: 60000, endOnClose: true, lockDelayMs: 0}, ok: {outcome: acquired}}
    - {do: begin, with: {as: c, key: k, leaseMs: 4500}, ok: {outcome: claimed}}
    - {do: lost, with: {of: l}, started: lock lost}
    - {do: lost, with: {of: c}, started: claim lost}
    - pass: 5500
    - pending: lock lost
    - pending: claim lost
    - {do: complete, with: {of: c}, ok: {outcome: completed}}
    - {proxyErrors: 0, within: 0}
    # It has just been renewed on a new stream, so the driver is not killed between two streams.
    - direct: GetLock
      with: {resource: r}
      within: 10000
      eventually: {lock: {holders: [{leaseLeft: {$all: [{$atLeast: 59300}, {$atMost: 59800}]}}]}}
    - driver: kill
    - {direct: GetLock, with: {resource: r}, within: 5000, eventually: {lock: {$absent: true}}}
