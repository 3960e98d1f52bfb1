# Once a server or proxy has responded with an error, a waiter retries until its wait ends. See also deadlines.yaml.

- name: waiters outlast proxy errors
  callTimeout: 1
  deployment: {front: {http2: {}}}
  steps:
    - &hold {direct: AcquireLock, with: {resource: r, lease: 300s}, ok: {acquired: {$present: true}}}
    - &wait {do: lock, with: {as: a, resource: r, waitMs: 60000}, started: a}
    - &queued {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - &kill {service: kill, replica: 1}
    - {do: lockAll, with: {as: b, resources: [{resource: s}, {resource: t}], waitMs: 60000}, started: b}
    - {do: begin, with: {as: c, key: k, waitMs: 60000}, started: c}
    - pass: 2500
    - route: [2]
    - &free {direct: ForceReleaseLock, with: {resource: r, reason: a test}, ok: {releasedHolders: 1}}
    - &acquired {await: a, ok: {outcome: acquired}}
    - {await: b, ok: {outcome: acquired}}
    - {await: c, ok: {outcome: claimed}}

- name: waiter outlasts a graceful stop
  callTimeout: 1
  steps: [*hold, *wait, *queued, service: stop, pass: 2500, service: start, *free, *acquired]

- name: wait timeout and cancel in outage
  callTimeout: 1
  deployment: {front: {http2: {statuses: [500]}}}
  steps:
    - *hold
    - *wait
    - *queued
    - *kill
    - {do: lock, with: {as: b, resource: r, waitMs: 2500}, notBefore: 2400, within: 5500, error: {kind: UNAVAILABLE}}
    - {do: cancel, with: {call: a}, ok: {}}
    - {await: a, within: 2000, error: {kind: CANCELLED}}

- name: election reports proxy errors
  callTimeout: 1
  deployment: {front: {http2: {}}}
  steps:
    - *hold
    - {do: observe, with: {as: o, resource: r}, started: o}
    - event: {event: leader}
    - {do: lead, with: {as: a, resource: r}, started: a}
    - *queued
    - {service: stop, replica: 1}
    - {do: lead, with: {as: b, resource: r}, started: b}
    - {event: {event: error, of: o, kind: UNAVAILABLE}, within: 5000}
    - {event: {event: error, of: a, kind: UNAVAILABLE}, within: 5000}
    - {event: {event: error, of: b, kind: UNAVAILABLE}, within: 5000}

# Java retries it until the wait ends, and the others for the call timeout.
- name: quota error surfaces after outage
  callTimeout: 1
  standIn:
    AcquireLock:
      - status: {code: UNAVAILABLE, reason: DRAINING}
      - status: {code: RESOURCE_EXHAUSTED, reason: QUOTA_EXCEEDED, retryAfterMs: 300}
  steps: [{do: lock, with: {as: a, resource: r, waitMs: 1500}, within: 4000, error: {kind: QUOTA}}]
