# The client renews each lease for as long as it is held.

- name: leases survive a server crash
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 15000}
      ok: {outcome: claimed}
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 15000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: c}
      started: claim lost
    - do: lost
      with: {of: l}
      started: lock lost
    # Wait until both leases are on the KeepAlive stream.
    - pass: 1500
    - service: kill
    - service: start
    - pass: 2000
    # This much lease time remains only if the client has renewed since the fault.
    - direct: GetClaim
      with: {key: k}
      within: 11000
      eventually: {claim: {leaseLeft: {$atLeast: 13000}}}
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: [{leaseLeft: {$atLeast: 13000}}]}}
    - pending: claim lost
    - pending: lock lost
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: in_flight}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}
    - do: release
      with: {of: l}
      ok: {outcome: released}

- name: leases survive a graceful restart
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 15000}
      ok: {outcome: claimed}
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 15000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: l}
      started: lock lost
    - pass: 1500
    - service: restart
    - pass: 2000
    # This much lease time remains only if the client has renewed since the fault.
    - direct: GetClaim
      with: {key: k}
      within: 11000
      eventually: {claim: {leaseLeft: {$atLeast: 13000}}}
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: [{leaseLeft: {$atLeast: 13000}}]}}
    - pending: lock lost
    - do: release
      with: {of: l}
      ok: {outcome: released}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}

- name: leases survive a disconnect
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 15000}
      ok: {outcome: claimed}
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 15000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: l}
      started: lock lost
    - pass: 1200
    - network: cut
    - pass: 200
    - network: pass
    - pass: 2000
    # This much lease time remains only if the client has renewed since the fault.
    - direct: GetClaim
      with: {key: k}
      within: 11000
      eventually: {claim: {leaseLeft: {$atLeast: 13000}}}
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: [{leaseLeft: {$atLeast: 13000}}]}}
    - pending: lock lost
    - do: release
      with: {of: l}
      ok: {outcome: released}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}

- name: leases survive a dead connection
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 15000}
      ok: {outcome: claimed}
    - do: tryLock
      with: {as: l, resource: r, leaseMs: 15000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: l}
      started: lock lost
    - pass: 1500
    - network: strand
    - pass: 2000
    # This much lease time remains only if the client has renewed since the fault.
    - direct: GetClaim
      with: {key: k}
      within: 11000
      eventually: {claim: {leaseLeft: {$atLeast: 13000}}}
    - direct: GetLock
      with: {resource: r}
      eventually: {lock: {holders: [{leaseLeft: {$atLeast: 13000}}]}}
    - pending: lock lost
    - do: release
      with: {of: l}
      ok: {outcome: released}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}

- name: renewals share one stream
  standIn:
    AcquireLock:
      - response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 3s}}
      - response: {acquired: {lockToken: one-execution-0002, fencingToken: "1", leaseLeft: 3s}}
    Claim: [response: {claimed: {claimToken: one-execution-0003, fencingToken: "1", attempt: "1", leaseLeft: 3s}}]
    ReleaseLock: [response: {released: {}}]
    Complete: [response: {completed: {}}]
    KeepAlive: [renewed]
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 3000}
      ok: {outcome: acquired}
    - do: tryLock
      with: {as: b, resource: q, leaseMs: 3000}
      ok: {outcome: acquired}
    - do: begin
      with: {as: c, key: k, leaseMs: 3000}
      ok: {outcome: claimed}
    - do: lost
      with: {of: a}
      started: lost
    - pass: 6500
    - pending: lost
    # Three leases, six renewals each. A client may also renew when the stream opens.
    - asked: KeepAliveRequest
      within: 200
      times: {$all: [{$atLeast: 15}, {$atMost: 27}]}
    - {asked: KeepAlive, times: 1}
    - {asked: RenewLock, times: 0}
    - {asked: RenewClaim, times: 0}
    - do: release
      with: {of: a}
      ok: {outcome: released}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}

- name: unary renewal without KeepAlive
  standIn:
    AcquireLock: [response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 3s}}]
    RenewLock: [response: {renewed: {leaseLeft: 3s, fencingToken: "1"}}]
    ReleaseLock: [response: {released: {}}]
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 3000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: a}
      started: lost
    - pass: 4500
    - pending: lost
    - asked: RenewLock
      times: {$atLeast: 3}
      each: {request: {resource: r, lockToken: {$same: token}}}
    - do: release
      with: {of: a}
      ok: {outcome: released}

- name: unary renewal if stream stalls
  standIn:
    AcquireLock: [response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 4.5s}}]
    RenewLock: [response: {renewed: {leaseLeft: 4.5s, fencingToken: "1"}}]
    ReleaseLock: [response: {released: {}}]
    KeepAlive: [silence]
  steps:
    - do: tryLock
      with: {as: a, resource: r, leaseMs: 4500}
      ok: {outcome: acquired}
    - do: lost
      with: {of: a}
      started: lost
    - pass: 5000
    - asked: RenewLock
      times: {$atLeast: 1}
    - pending: lost
    - do: release
      with: {of: a}
      ok: {outcome: released}

- name: abandon stops renewal
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 2000, token: one-execution-0001}
      ok: {outcome: claimed}
    - pass: 2500
    - do: abandon
      with: {of: c, effect: NONE}
      ok: {outcome: abandoned}
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1, lease: 0.9s, onLeaseOver: LEASE_OVER_POLICY_TAKE_OVER}
      ok: {claimed: {$present: true}}
    # The new holder's lease expires, because nothing renews it.
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {state: CLAIM_STATE_LEASE_OVER}}

- name: lock is valid after a long wait
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, lease: 3s}
      ok: {acquired: {$present: true}}
    - do: lock
      with: {as: l, resource: r, leaseMs: 2000, waitMs: 20000}
      ok: {outcome: acquired}
    - do: lost
      with: {of: l}
      started: lock lost
    - pass: 2500
    - pending: lock lost
    - do: release
      with: {of: l}
      ok: {outcome: released}

- name: claim is valid after a long wait
  steps:
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1, lease: 3s, onLeaseOver: LEASE_OVER_POLICY_TAKE_OVER}
      ok: {claimed: {$present: true}}
    - do: begin
      with: {as: c, key: k, leaseMs: 2000, waitMs: 20000}
      ok: {outcome: claimed, takenOver: true, alreadyHeld: false}
    - do: lost
      with: {of: c}
      started: claim lost
    - pass: 2500
    - pending: claim lost
    - do: complete
      with: {of: c}
      ok: {outcome: completed}
