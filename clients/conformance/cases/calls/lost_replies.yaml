# The server executes a request but its reply is lost, so the client retries with the same token. If the connection closes before
# the reply is sent, the server rolls the grant back and grants it again to the retry. Either way, there is exactly one grant.

- name: Claim survives a lost reply
  steps:
    # Connect first: some clients send no request until the server's handshake arrives.
    - do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0000}}
      ok: {lost: {$present: true}}
    - network: swallow-replies
    - do: call
      with: {method: Claim, request: {key: k, claimToken: one-execution-0001}}
      started: call
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_IN_FLIGHT}}
    - network: cut
    - network: pass
    - await: call
      ok: {claimed: {attempt: "1", claimToken: one-execution-0001, fencingToken: {$save: fence}}}
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: CLAIM_STATE_IN_FLIGHT, attempt: "1", fencingToken: "${fence}", takenOver: false}}

- name: begin survives a lost reply
  steps:
    # Connect first: some clients send no request until the server's handshake arrives.
    - do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0000}}
      ok: {lost: {$present: true}}
    - network: swallow-replies
    - do: begin
      with: {as: c, key: k}
      started: begin
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_IN_FLIGHT}}
    - network: cut
    - network: pass
    - await: begin
      ok: {outcome: claimed, attempt: 1, takenOver: false}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}

- name: RenewClaim survives a lost reply
  steps:
    - do: call
      with: {method: Claim, request: {key: k, claimToken: one-execution-0001, lease: 30s}}
      ok: {claimed: {fencingToken: {$save: fence}}}
    - network: swallow-replies
    - do: call
      with: {method: RenewClaim, request: {key: k, claimToken: one-execution-0001, lease: 60s, checkpoint: {$bytes: half}}}
      started: call
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {checkpointBytes: "4"}}
    - network: cut
    - network: pass
    - await: call
      ok: {renewed: {fencingToken: "${fence}", leaseLeft: {$atLeast: 31000}}}

- name: complete survives a lost reply
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - network: swallow-replies
    - do: complete
      with: {of: c, response: {status: 201, headers: [], body: ZG9uZQ==}}
      started: complete
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_COMPLETED}}
    - network: cut
    - network: pass
    - await: complete
      ok: {outcome: completed}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: replay, response: {status: 201, body: ZG9uZQ==}}

- name: abandon survives a lost reply
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - network: swallow-replies
    - do: abandon
      with: {of: c, effect: UNKNOWN}
      started: abandon
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: {$not: CLAIM_STATE_IN_FLIGHT}}}
    - network: cut
    - network: pass
    - await: abandon
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: claimed, attempt: 2, takenOver: true}

- name: tryLock survives a lost reply
  steps:
    # Connect first: some clients send no request until the server's handshake arrives.
    - do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0000}}
      ok: {lost: {$present: true}}
    - network: swallow-replies
    - do: tryLock
      with: {as: a, resource: r}
      started: lock
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: {$length: 1}}}
    - network: cut
    - network: pass
    - await: lock
      ok: {outcome: acquired, fencingToken: {$save: fence}}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {holders: [{fencingToken: "${fence}"}]}}
    - do: release
      with: {of: a}
      ok: {outcome: released}

- name: lock wait survives a lost reply
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 30s}
      ok: {acquired: {$present: true}}
    - do: lock
      with: {as: a, resource: r, waitMs: 15000, holder: pod-1}
      started: lock
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {queueLength: 1}}
    - network: swallow-replies
    - direct: ReleaseLock
      with: {resource: r, lockToken: somebody-elses-1}
      ok: {released: {$present: true}}
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: [{holder: pod-1}]}}
    - network: cut
    - network: pass
    - await: lock
      ok: {outcome: acquired, fencingToken: {$save: fence}}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {holders: [{holder: pod-1, fencingToken: "${fence}"}]}}

- name: RenewLock survives a lost reply
  steps:
    - do: call
      with: {method: AcquireLock, request: {resource: r, lockToken: one-execution-0001, lease: 30s}}
      ok: {acquired: {fencingToken: {$save: fence}}}
    - network: swallow-replies
    - do: call
      with: {method: RenewLock, request: {resource: r, lockToken: one-execution-0001, lease: 300s}}
      started: call
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: [{leaseLeft: {$atLeast: 100000}}]}}
    - network: cut
    - network: pass
    - await: call
      ok: {renewed: {fencingToken: "${fence}"}}

- name: release survives a lost reply
  steps:
    - do: tryLock
      with: {as: a, resource: r}
      ok: {outcome: acquired}
    - network: swallow-replies
    - do: release
      with: {of: a}
      started: release
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {$absent: true}}
    # The retry must not release the next holder's lock.
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 30s}
      ok: {acquired: {$present: true}}
    - network: cut
    - network: pass
    - await: release
      ok: {outcome: released}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {holders: {$length: 1}}}

- name: idempotent survives a lost reply
  steps:
    - do: idempotent
      with: {as: w, key: k}
      started: work
    - event: {event: working, of: w}
    - network: swallow-replies
    - do: finish
      with: {of: w, response: {status: 201, headers: [], body: ZG9uZQ==}}
      ok: {}
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_COMPLETED}}
    - network: cut
    - network: pass
    - await: work
      ok: {outcome: done, replayed: false, response: {status: 201, body: ZG9uZQ==}}
