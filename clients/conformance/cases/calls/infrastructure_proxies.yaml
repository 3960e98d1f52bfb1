# A reverse proxy's error pages, resets and timeouts cost no call, lease or queue position.

- name: Complete survives proxy errors
  callTimeout: 60
  deployment:
    front: {http2: {statuses: [502, 504, 503, 500, 429, 408]}}
  steps:
    - do: idempotent
      with: {as: w, key: k, leaseMs: 120000}
      started: work
    - event: {event: working, of: w}
    - {service: kill, replica: 1}
    - do: finish
      with: {of: w, response: {status: 201, headers: [], body: ZG9uZQ==}}
      ok: {}
    - proxyErrors: {$atLeast: 12}
      within: 20000
    - pending: work
    - route: [2]
    - await: work
      ok: {outcome: done, replayed: false}
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: replay, response: {status: 201}}

- name: rolling restart keeps lock and queue
  deployment:
    front: {http2: {statuses: [502, 504]}}
  steps:
    - do: tryLock
      with: {as: holder, resource: r, leaseMs: 60000, endOnClose: true}
      ok: {outcome: acquired}
    - {do: lost, with: {of: holder}, started: lost}
    - {do: lock, with: {as: a, resource: r, waitMs: 60000}, started: first}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - {do: lock, with: {as: b, resource: r, waitMs: 60000}, started: second}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 2}}}
    - {do: lock, with: {as: c, resource: r, waitMs: 60000}, started: third}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 3}}}
    - {service: stop, replica: 1}
    - proxyErrors: {$atLeast: 4}
      within: 5000
    - route: [2]
    - {service: start, replica: 1}
    - pass: 1000
    - route: [1]
    - {service: stop, replica: 2}
    - pending: lost
    - {do: release, with: {of: holder}, ok: {outcome: released}}
    - {await: first, within: 10000, ok: {outcome: acquired}}
    - {do: release, with: {of: a}, ok: {outcome: released}}
    - {await: second, within: 10000, ok: {outcome: acquired}}
    - {do: release, with: {of: b}, ok: {outcome: released}}
    - {await: third, within: 10000, ok: {outcome: acquired}}

- name: wait and lease survive proxy timeouts
  deployment:
    front: {http2: {timeoutMs: 2000}}
    serverEnv: {CLAIMLOCK_MAX_STREAM_DURATION: 0s}
  steps:
    - {do: tryLock, with: {as: holder, resource: r, leaseMs: 4500}, ok: {outcome: acquired}}
    - {do: lost, with: {of: holder}, started: lost}
    - {do: lock, with: {as: a, resource: r, waitMs: 60000}, started: waiter}
    - pass: 5000
    - proxyErrors: {$atLeast: 2}
      within: 5000
    - pending: lost
    - pending: waiter
    - {do: release, with: {of: holder}, ok: {outcome: released}}
    - {await: waiter, ok: {outcome: acquired}}
