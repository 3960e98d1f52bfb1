# The loss signal fires when the server reports a lost lease, or when the lease expires by the client's clock.

- name: force release signals loss promptly
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 60000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: a}
      started: lost
    - pass: 1500
    - pending: lost
    - mark: taken
    - direct: ForceReleaseLock
      with: {resource: r, reason: a test}
      ok: {releasedHolders: 1}
    - await: lost
      since: taken
      within: 2000
      ok: {reason: FORCED}

- name: renewal detects completed claim
  steps:
    - do: begin
      with: {as: c, key: k, token: one-execution-0001, leaseMs: 6000}
      ok: {outcome: claimed}
    - do: lost
      with: {of: c}
      started: lost
    - direct: Complete
      with: {key: k, claimToken: one-execution-0001}
      ok: {completed: {$present: true}}
    - await: lost
      within: 3000
      ok: {reason: COMPLETED}

- name: late listener receives the loss
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 30000}
      ok: {outcome: acquired}
    - direct: ForceReleaseLock
      with: {resource: r, reason: a test}
      ok: {releasedHolders: 1}
    - pass: 2000
    - do: lost
      with: {of: a}
      within: 1500
      ok: {reason: FORCED}

- name: unrenewed lock expires locally
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 4000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: a}
      started: lost
    - pass: 1000
    - pending: lost
    # No renewal succeeds after this. One missed renewal, a third of the lease, must not signal a loss.
    - mark: away
    - service: kill
    - await: lost
      since: away
      notBefore: 1500
      within: 5000
      ok: {reason: NOT_RENEWED}

- name: unrenewed claim expires locally
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 4000}
      ok: {outcome: claimed}
    - do: lost
      with: {of: c}
      started: lost
    - pass: 1000
    - pending: lost
    - mark: away
    - network: black-hole
    - await: lost
      since: away
      notBefore: 1500
      within: 5000
      ok: {reason: NOT_RENEWED}

- name: lease counts from send time
  steps:
    # Connect first: some clients send no request until the server's handshake arrives.
    - do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0000}}
      ok: {lost: {$present: true}}
    - network: hold-replies
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 6000}
      started: lock
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: {$length: 1}}}
    # Less than a third of the lease: after a longer delay, a client may query the remaining time.
    - pass: 1500
    - network: pass
    - await: lock
      ok: {outcome: acquired}
    - network: black-hole
    - do: lost
      with: {of: a}
      started: lost
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      eventually: {acquired: {$present: true}}
    # A client that counted from the response would signal the loss 1500 ms later.
    - await: lost
      within: 1200
      ok: {reason: NOT_RENEWED}

- name: Complete after takeover is lost
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 1000}
      ok: {outcome: claimed, fencingToken: {$save: fence}}
    - do: lost
      with: {of: c}
      started: lost
    - network: black-hole
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1, lease: 60s}
      eventually: {claimed: {attempt: "2", takenOver: true, fencingToken: {$above: "${fence}"}}}
    - await: lost
      ok: {reason: NOT_RENEWED}
    - network: pass
    - do: complete
      with: {of: c, response: {status: 201, headers: [], body: ""}}
      ok: {outcome: lost, reason: TAKEN_OVER}
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: CLAIM_STATE_IN_FLIGHT, attempt: "2"}}

- name: expired claim can still complete
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 900}
      ok: {outcome: claimed}
    - do: lost
      with: {of: c}
      started: lost
    - network: black-hole
    - await: lost
      ok: {reason: NOT_RENEWED}
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_LEASE_OVER}}
    - network: pass
    - do: complete
      with: {of: c}
      ok: {outcome: completed}

- name: release after expiry is lost
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 2000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: a}
      started: lost
    - network: black-hole
    - await: lost
      ok: {reason: NOT_RENEWED}
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 60s}
      eventually: {acquired: {$present: true}}
    - network: pass
    - do: release
      with: {of: a}
      ok: {outcome: lost, reason: {$oneOf: [LEASE_OVER, TAKEN_OVER]}}
    - direct: GetLock
      with: {resource: r}
      ok: {lock: {holders: {$length: 1}}}

- name: withLock fails if renewal fails
  steps:
    - do: withLock
      with: {as: w, resource: r, leaseMs: 1500}
      started: work
    - event: {event: working, of: w}
    - do: lost
      with: {of: w}
      started: lost
    - mark: away
    - network: black-hole
    - await: lost
      since: away
      within: 2500
      ok: {reason: NOT_RENEWED}
    # The work may already have been cancelled.
    - do: finish
      with: {of: w}
      started: finish
    - network: pass
    - await: work
      error: {kind: LOST}

- name: crashed holder's lock awaits expiry
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 5000, lockDelayMs: 0}
      ok: {outcome: acquired}
    - pass: 1500
    - driver: kill
    - pass: 1500
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      ok: {held: {$present: true}}
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      within: 4500
      eventually: {acquired: {$present: true}}

- name: endOnClose frees lock on crash
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 60000, endOnClose: true, lockDelayMs: 0}
      ok: {outcome: acquired}
    - pass: 1500
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      ok: {held: {$present: true}}
    - driver: kill
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1}
      within: 2000
      eventually: {acquired: {$present: true}}
