# A service that is newer than the client: an outcome that it does not know is never a grant.

- name: a claim without an outcome is no grant, and is given back
  standIn:
    Claim: [bytes: ""]
    Abandon: [response: {abandoned: {}}]
  steps:
    - do: begin
      with: {as: c, key: k}
      error: {kind: DEFECT}
    - do: idempotent
      with: {as: w, key: k}
      error: {kind: DEFECT}
    - noEvent: {of: w}
    - asked: Abandon
      times: 2
    - {asked: Claim, times: 2}

- name: a claim with an outcome of a later version is no grant
  standIn:
    # Field 15, a message with one field.
    Claim: [bytes: 7a 02 08 01]
    Abandon: [response: {abandoned: {}}]
  steps:
    - do: idempotent
      with: {as: w, key: k}
      error: {kind: DEFECT}
    - noEvent: {of: w}
    - do: call
      with: {method: Claim, request: {key: k, claimToken: one-execution-0001}}
      ok: {claimed: {$absent: true}}

- name: a lock without an outcome, or with that of a later version, is no grant, and is released
  standIn:
    AcquireLock: [bytes: "", bytes: 7a 02 08 01, bytes: 7a 02 08 01]
    ReleaseLock: [response: {released: {}}]
  steps:
    - do: tryLock
      with: {as: a, resource: r}
      error: {kind: DEFECT}
    - do: lock
      with: {as: b, resource: r, waitMs: 5000}
      error: {kind: DEFECT}
    - do: withLock
      with: {as: w, resource: r}
      error: {kind: DEFECT}
    - noEvent: {of: w}
    - asked: ReleaseLock
      times: 3

- name: a renewal without an outcome lengthens nothing
  standIn:
    AcquireLock: [response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 1.5s}}]
    RenewLock: [bytes: ""]
  steps:
    - mark: sent
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 1500}
      ok: {outcome: acquired}
    - do: lost
      with: {of: a}
      since: sent
      notBefore: 700
      within: 3000
      ok: {reason: NOT_RENEWED}

- name: a result whose storing has no outcome is not known to be stored
  standIn:
    Claim: [response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: "1", leaseLeft: 30s}}]
    Complete: [bytes: ""]
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c}
      error: {kind: DEFECT}

- name: a loss for a reason of a later version is a loss
  standIn:
    Claim: [response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: "1", leaseLeft: 30s}}]
    Complete: [response: {lost: {reason: 99, detail: something new}}]
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c}
      ok: {outcome: lost, reason: UNKNOWN}

- name: a loss for a reason of a later version is told to the work
  standIn:
    AcquireLock: [response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 60s}}]
    ReleaseLock: [response: {released: {}}]
    KeepAlive: [lost: 99]
  steps:
    - do: withLock
      with: {as: w, resource: r, leaseMs: 60000}
      started: work
    - event: {event: working, of: w}
    - do: lost
      with: {of: w}
      within: 3000
      ok: {reason: UNKNOWN}
    # It may be dropped already.
    - do: finish
      with: {of: w}
      started: finish
    - await: work
      error: {kind: LOST}
