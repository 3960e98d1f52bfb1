# A name that the server would refuse for its characters or its length is sent as `utf8-sha256:` and its hex SHA-256.

- name: lock name vectors
  alsoOnQuorum: true
  steps:
    # Text is not normalized, and a name that the server accepts is never hashed.
    - {do: tryLock, with: {as: l0, resource: "digest:Zoë"}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:d41a5dfa34e28e3940b87bc68ba164b13fc82e6f68a254fcc89ddc0be2ed69bd"}, ok: &held {lock: {holders: {$length: 1}}}}
    - {do: tryLock, with: {as: l1, resource: "digest:Zoe\u0308"}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:c8f1f7acd2b8398c2e33248a8ca3393e08754587bb9ea9d82cf7b2502dae5d8c"}, ok: *held}
    - {do: tryLock, with: {as: l2, resource: "日本"}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:cf2abf0c5be326cb922a70f8163f91079c4d9aa8655c60ead89ad545c9de2e92"}, ok: *held}
    - {do: tryLock, with: {as: l3, resource: "\U0001f512"}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:6ae1d2ee2e9592ea2e665661450a09fed95f7652324c4801c47aafe618daf96f"}, ok: *held}
    - {do: tryLock, with: {as: l4, resource: "a\u00a0b\u200d\u2028"}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:83b0562c919cfa5e7e2b802a07fdd33ae2b08e274204eb1690450d169fcc8aa6"}, ok: *held}
    - {do: tryLock, with: {as: l5, resource: "utf8-sha256:ë"}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:255ce90d588dbaea4511c4dcf50a5c7f792003d087712206c02237f024f262eb"}, ok: *held}
    - {do: tryLock, with: {as: l6, resource: {$repeat: [a, 256]}}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:02d7160d77e18c6447be80c2e355c7ed4388545271702c50253b0914c65ce5fe"}, ok: *held}
    - {do: tryLock, with: {as: l7, resource: {$repeat: [a, 255]}}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: {$repeat: [a, 255]}}, ok: *held}
    - {do: tryLock, with: {as: l8, resource: " ~ "}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: " ~ "}, ok: *held}
    - {do: tryLock, with: {as: l9, resource: "utf8-sha256:00"}, ok: {outcome: acquired}}
    - {direct: GetLock, with: {resource: "utf8-sha256:00"}, ok: *held}
    - {do: tryLock, with: {as: a, resource: &hashed "utf8-sha256:d41a5dfa34e28e3940b87bc68ba164b13fc82e6f68a254fcc89ddc0be2ed69bd"}, ok: {outcome: held}}
    - {do: release, with: {of: l0}, ok: {outcome: released}}
    - {do: tryLock, with: {as: a, resource: *hashed}, ok: {outcome: acquired}}

- name: lock name is refused if empty or with a control character
  steps:
    - {do: tryLock, with: {as: a, resource: ""}, error: {kind: INVALID}}
    - {do: tryLock, with: {as: a, resource: "a\nb"}, error: &control {kind: INVALID, message: {$contains: control character}}}
    - {do: tryLock, with: {as: a, resource: "ë\0"}, error: *control}
    - {do: tryLock, with: {as: a, resource: "ë\x7f"}, error: *control}
    - {do: tryLock, with: {as: a, resource: "ë\x9f"}, error: *control}
    - {direct: ListLocks, ok: {locks: []}}

- name: lock name of an election
  alsoOnQuorum: true
  steps:
    - {do: observe, with: {as: o, resource: "digest:Zoë"}, started: o}
    - {do: lead, with: {as: a, resource: "digest:Zoë", holder: pod-1}, started: a}
    - event: {event: working, of: a}
    - event: {event: leader, of: o, leader: {holder: pod-1}}
    - {do: leader, with: {resource: "digest:Zoë"}, ok: {leader: {holder: pod-1}}}
    - {do: leader, with: {resource: *hashed}, ok: {leader: {holder: pod-1}}}

- name: lock name is hashed before a group is sorted and deduplicated
  alsoOnQuorum: true
  steps:
    # Unhashed, it would come before `m`.
    - {direct: AcquireLock, with: {resource: m, lockToken: somebody-elses-1}, ok: {acquired: {$present: true}}}
    - do: lockAll
      with: {as: g, resources: [{resource: "digest:Zoë"}, {resource: m}, {resource: *hashed}], waitMs: 30000}
      started: g
    - {direct: GetLock, with: {resource: m}, eventually: {lock: {queueLength: 1}}}
    - {direct: GetLock, with: {resource: *hashed}, ok: {lock: {$absent: true}}}
    - {direct: ReleaseLock, with: {resource: m, lockToken: somebody-elses-1}, ok: {released: {$present: true}}}
    - await: g
      ok: {outcome: acquired, fencingTokens: {"digest:Zoë": {$same: fence}, *hashed : {$same: fence}}}
    - {do: lockAll, with: {as: h, resources: [{resource: a}, {resource: "digest:Zoë"}]}, ok: {outcome: held, resource: "digest:Zoë"}}
