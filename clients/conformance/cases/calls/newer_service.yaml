# The server is newer than the client. An unknown outcome is never treated as a grant.

- name: empty claim outcome is rolled back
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

- name: unknown claim outcome is an error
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

- name: unknown lock outcome is rolled back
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

- name: empty renewal outcome is ignored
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

- name: empty Complete outcome is an error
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

- name: unknown loss reason in Complete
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

- name: unknown loss reason in KeepAlive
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
    # The work may already have been cancelled.
    - do: finish
      with: {of: w}
      started: finish
    - await: work
      error: {kind: LOST}
