# Client shutdown.

- name: close frees claims and locks
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 60000}
      ok: {outcome: claimed}
    - do: begin
      with: {as: d, key: done, leaseMs: 60000}
      ok: {outcome: claimed}
    - do: complete
      with: {of: d}
      ok: {outcome: completed}
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 60000}
      ok: {outcome: acquired}
    - do: idempotent
      with: {as: w, key: in-work, leaseMs: 60000}
      started: work
    - event: {event: working, of: w}
    - do: close
      ok: {}
    - exits: 0
    # No polling: everything is released or abandoned before the driver exits.
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1}
      ok: {claimed: {takenOver: true}}
    - direct: Claim
      with: {key: in-work, claimToken: somebody-elses-1}
      ok: {claimed: {takenOver: true}}
    - direct: Claim
      with: {key: done, claimToken: somebody-elses-1}
      ok: {replay: {$present: true}}
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      ok: {acquired: {$present: true}}

- name: exit releases locks
  steps:
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 60000}
      ok: {outcome: acquired}
    - driver: eof
    - exits: 0
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      ok: {acquired: {$present: true}}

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
