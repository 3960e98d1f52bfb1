# Client shutdown. Work may still be using a handle, so its lease is left to expire.

- name: close leaves handles to expire
  steps:
    - {do: begin, with: {as: c, key: k, leaseMs: 60000}, ok: {outcome: claimed}}
    - {do: begin, with: {as: d, key: done, leaseMs: 60000}, ok: {outcome: claimed}}
    - {do: complete, with: {of: d}, ok: {outcome: completed}}
    - {do: tryLock, with: {as: l, resource: r, leaseMs: 60000}, ok: {outcome: acquired}}
    - {do: lockAll, with: {as: g, resources: [{resource: a}, {resource: b}], leaseMs: 60000}, ok: {outcome: acquired}}
    - {do: close, ok: {}}
    - exits: 0
    - {direct: Claim, with: {key: k, claimToken: somebody-elses-1}, ok: {inFlight: {$present: true}}}
    - {direct: Claim, with: {key: done, claimToken: somebody-elses-1}, ok: {replay: {$present: true}}}
    - {direct: GetLock, with: {resource: r}, ok: {lock: {holders: {$length: 1}}}}
    - {direct: GetLock, with: {resource: b}, ok: {lock: {holders: {$length: 1}}}}

- name: close abandons work that stops
  steps:
    - {do: idempotent, with: {as: w, key: k, leaseMs: 60000}, started: work}
    - event: {event: working, of: w}
    - {do: close, ok: {}}
    - exits: 0
    # No polling: the claim is abandoned before the driver exits.
    - {direct: Claim, with: {key: k, claimToken: somebody-elses-1}, ok: {claimed: {takenOver: true}}}

- name: exit leaves handles to expire
  steps:
    - {do: tryLock, with: {as: l, resource: r, leaseMs: 60000}, ok: {outcome: acquired}}
    - driver: eof
    - exits: 0
    - {direct: GetLock, with: {resource: r}, ok: {lock: {holders: {$length: 1}}}}

- name: close times out if server hangs
  callTimeout: 2
  steps:
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 60000}
      ok: {outcome: acquired}
    - network: black-hole
    - do: close
      within: 3500
      ok: {}
    - exits: 0

- name: unused client closes offline
  steps:
    - service: kill
    - do: close
      within: 2000
      ok: {}
    - exits: 0
