# A cancelled call returns immediately, and any grant it may have received is rolled back in the background.

- name: cancelled claim is rolled back
  steps:
    # Connect first: some clients send no request until the server's handshake arrives.
    - do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0000}}
      ok: {lost: {$present: true}}
    - network: hold-replies
    - do: begin
      with: {as: c, key: k, leaseMs: 60000}
      started: begin
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_IN_FLIGHT}}
    - do: cancel
      with: {call: begin}
      ok: {}
    - await: begin
      within: 1500
      error: {kind: CANCELLED}
    - network: pass
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1}
      within: 5000
      eventually: {claimed: {takenOver: false}}

- name: cancelled acquire is rolled back
  steps:
    # Connect first: some clients send no request until the server's handshake arrives.
    - do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0000}}
      ok: {lost: {$present: true}}
    - network: hold-replies
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 60000}
      started: lock
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: {$length: 1}}}
    - do: cancel
      with: {call: lock}
      ok: {}
    - await: lock
      within: 1500
      error: {kind: CANCELLED}
    - network: pass
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      within: 5000
      eventually: {acquired: {$present: true}}

- name: cancelled waiter leaves the queue
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 60s}
      ok: {acquired: {$present: true}}
    - do: lock
      with: {as: a, resource: r, waitMs: 60000}
      started: lock
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {queueLength: 1}}
    - do: cancel
      with: {call: lock}
      ok: {}
    - await: lock
      within: 1500
      error: {kind: CANCELLED}
    - direct: GetLock
      with: {resource: r}
      within: 5000
      eventually: {lock: {queueLength: 0}}

- name: cancelled wait keeps holder's claim
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: begin
      with: {as: d, key: k, waitMs: 60000}
      started: waiting
    - pass: 300
    - do: cancel
      with: {call: waiting}
      ok: {}
    - await: waiting
      within: 1500
      error: {kind: CANCELLED}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}

- name: hung call can be cancelled
  steps:
    - network: black-hole
    - do: call
      with: {method: Claim, request: {key: k, claimToken: one-execution-0001}}
      started: call
    - pass: 200
    - pending: call
    - do: cancel
      with: {call: call}
      ok: {}
    - await: call
      within: 1500
      error: {kind: CANCELLED}

- name: cancelled work is abandoned
  steps:
    - do: idempotent
      with: {as: w, key: k, leaseMs: 60000}
      started: work
    - event: {event: working, of: w}
    - do: cancel
      with: {call: work}
      ok: {}
    - await: work
      within: 1500
      error: {kind: CANCELLED}
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1}
      within: 5000
      eventually: {claimed: {attempt: "2", takenOver: true}}

- name: cancelled withLock releases
  steps:
    - do: withLock
      with: {as: w, resource: r, leaseMs: 60000}
      started: work
    - event: {event: working, of: w}
    - do: cancel
      with: {call: work}
      ok: {}
    - await: work
      within: 1500
      error: {kind: CANCELLED}
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      within: 5000
      eventually: {acquired: {$present: true}}

- name: explicit token resumes after cancel
  steps:
    # Connect first: some clients send no request until the server's handshake arrives.
    - do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0000}}
      ok: {lost: {$present: true}}
    - network: hold-replies
    - do: begin
      with: {as: c, key: k, token: one-execution-0001, leaseMs: 60000}
      started: begin
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_IN_FLIGHT}}
    - do: cancel
      with: {call: begin}
      ok: {}
    - await: begin
      within: 1500
      error: {kind: CANCELLED}
    - network: pass
    - do: begin
      with: {as: d, key: k, token: one-execution-0001, leaseMs: 60000}
      ok: {outcome: claimed, attempt: 1}
    - do: complete
      with: {of: d}
      ok: {outcome: completed}

- name: rejected claim is not rolled back
  standIn:
    Claim: [status: {code: INVALID_ARGUMENT, message: the key is empty}]
    Abandon: [response: {abandoned: {}}]
  steps:
    - do: begin
      with: {as: c, key: k}
      error: {kind: INVALID}
    # close waits for background rollbacks.
    - do: close
      ok: {}
    - exits: 0
    - {asked: Claim, times: 1}
    - {asked: Abandon, times: 0}

- name: rollback uses the original token
  standIn:
    Claim: [status: {code: INTERNAL, message: a defect}]
    Abandon: [response: {abandoned: {}}]
    AcquireLock: [status: {code: INTERNAL, message: a defect}]
    ReleaseLock: [response: {released: {}}]
  steps:
    - do: begin
      with: {as: c, key: k, scope: s}
      error: {kind: DEFECT}
    - do: tryLock
      with: {as: l, resource: r}
      error: {kind: DEFECT}
    - do: close
      ok: {}
    - exits: 0
    - asked: Claim
      times: 1
      each: {request: {claimToken: {$same: token}}}
    - asked: Abandon
      times: 1
      each: {request: {key: k, scope: s, claimToken: "${token}", effect: {$oneOf: [ABANDON_EFFECT_NONE, null]}}}
    - asked: AcquireLock
      times: 1
      each: {request: {lockToken: {$same: lock token}}}
    - asked: ReleaseLock
      times: 1
      each: {request: {resource: r, lockToken: "${lock token}"}}
