# What a client does so that a stuck holder raises an alert, and so that an operator can end it.

- name: only waits that should be short are monitored
  standIn:
    AcquireLock: [response: {held: {retryAfter: 0.5s}}]
    ReleaseLock: [response: {released: {}}]
  steps:
    - {do: lock, with: {as: a, resource: lock, waitMs: 60000}, started: a}
    - {do: lockAll, with: {as: b, resources: [{resource: group}], waitMs: 60000}, started: b}
    - {do: lock, with: {as: c, resource: standby, waitMs: 60000, standby: true}, started: c}
    - {do: lockAll, with: {as: d, resources: [{resource: standby-group}], waitMs: 60000, standby: true}, started: d}
    - {do: lock, with: {as: e, resource: fixed, waitMs: 60000, leaseMs: 9000, renew: false}, started: e}
    - {do: lockAll, with: {as: f, resources: [{resource: fixed-group}], waitMs: 60000, leaseMs: 9000, renew: false}, started: f}
    - {do: lead, with: {as: g, resource: leader}, started: g}
    - {asked: AcquireLock, only: {request: {resource: lock, wait: &waits {$above: 0}}}, times: &some {$atLeast: 1}, each: &monitored {request: {monitorWait: true}}}
    - {asked: AcquireLock, only: {request: {resource: group, wait: *waits}}, times: *some, each: *monitored}
    - {asked: AcquireLock, only: {request: {resource: standby, wait: *waits}}, times: *some, each: &ignored {request: {monitorWait: false}}}
    - {asked: AcquireLock, only: {request: {resource: standby-group, wait: *waits}}, times: *some, each: *ignored}
    - {asked: AcquireLock, only: {request: {resource: fixed, wait: *waits}}, times: *some, each: *ignored}
    - {asked: AcquireLock, only: {request: {resource: fixed-group, wait: *waits}}, times: *some, each: *ignored}
    - {asked: AcquireLock, only: {request: {resource: leader, wait: *waits}}, times: *some, each: *ignored}

- name: ended claim can still be completed
  steps:
    - {do: begin, with: {as: c, key: k}, ok: {outcome: claimed, fencingToken: {$save: fence}}}
    - &end {direct: EndClaim, with: {key: k, fencingToken: "${fence}", reason: a test}, ok: {ended: true}}
    - {do: lost, with: {of: c}, ok: {reason: FORCED}}
    - {do: complete, with: {of: c, response: &created {status: 201, headers: [], body: ""}}, ok: {outcome: completed}}
    - &replayed {direct: Claim, with: {key: k}, ok: {replay: {response: {status: 201}}}}

- name: ended work still stores its result
  steps:
    - {do: idempotent, with: {as: w, key: k}, started: work}
    - event: {event: working, of: w, fencingToken: {$save: fence}}
    - *end
    - {do: lost, with: {of: w}, ok: {reason: FORCED}}
    - {do: finish, with: {of: w, response: *created}, ok: {}}
    - {await: work, ok: {outcome: done, replayed: false}}
    - *replayed
