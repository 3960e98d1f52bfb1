# Renewals have their own connection: docs/guides/client-libraries.md#connections.

- name: renewals use their own connection
  callTimeout: 60
  standIn:
    Claim: [response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: "1", leaseLeft: 300s}}]
    AcquireLock: [response: {acquired: {lockToken: one-execution-0002, fencingToken: "1", leaseLeft: 300s}}]
    Abandon: [silence]
    RenewClaim: &renewed [response: {renewed: {leaseLeft: 300s, fencingToken: "1"}}]
    RenewLock: *renewed
  steps:
    - {do: call, with: {method: Abandon, request: {key: stuck}, timeoutMs: 180000}, started: stuck}
    - {asked: Abandon, times: &some {$atLeast: 1}}
    - {do: begin, with: {as: c, key: k, leaseMs: 300000}, ok: {outcome: claimed}}
    - {do: tryLock, with: {as: l, resource: r, leaseMs: 300000}, ok: {outcome: acquired}}
    # The stub refuses the stream, so the client falls back to unary renewals.
    - {asked: KeepAlive, times: *some, each: &apart {behindNewWork: false}}
    - {asked: RenewLock, times: *some, each: *apart}
    - {asked: RenewClaim, times: *some}
    - {do: checkpoint, with: {of: c, data: {$bytes: half}}, ok: {outcome: saved}}
    - {asked: RenewClaim, times: {$atLeast: 2}, each: *apart}

# The client falls back to a unary renewal after 2.5 s.
- name: late renewal response counts
  standIn:
    AcquireLock: [response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 6s}}]
    KeepAlive: [renewedAfter: 3000, silence]
    RenewLock: [silence]
    ReleaseLock: [response: {released: {}}]
  steps:
    - {do: tryLock, with: {as: l, resource: r, leaseMs: 60000}, ok: {outcome: acquired}}
    - {do: lost, with: {of: l}, started: lost}
    - pass: 7000
    - pending: lost
    - {do: release, with: {of: l}, ok: {outcome: released}}
