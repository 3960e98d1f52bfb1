# A balancer forgets a connection without closing it. Each renewal on it is cancelled when its lease expires, which is
# sooner than a ping times out, and in between the connection has no open call.

# A stub, because the server would close the connection when its own ping times out, and the proxy passes that on.
- name: short renewals do not keep a stranded connection in use
  standIn:
    AcquireLock:
      - response: {acquired: {lockToken: one-execution-0001, fencingToken: "1", leaseLeft: 30s}}
      - response: {acquired: {lockToken: one-execution-0002, fencingToken: "2", leaseLeft: 1.200s}}
    RenewLock: [response: {renewed: {fencingToken: "2", leaseLeft: 1.200s}}]
    ReleaseLock: [response: {released: {}}]
  steps:
    - {do: tryLock, with: {as: first, resource: first, leaseMs: 30000, renew: false}, ok: {outcome: acquired}}
    # Opens the connection for renewals.
    - {do: renew, with: {of: first}, ok: {outcome: renewed}}
    - network: strand
    # The other calls replace their own connection.
    - {do: call, with: {method: ReleaseLock, request: {resource: x}, timeoutMs: 30000}, ok: {}}
    # These locks may be lost, for 14 s in all, because some gRPC libraries ping only every 10 s.
    - {do: tryLock, with: {as: l1, resource: r1, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l1}, ok: {}}
    - {do: tryLock, with: {as: l2, resource: r2, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l2}, ok: {}}
    - {do: tryLock, with: {as: l3, resource: r3, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l3}, ok: {}}
    - {do: tryLock, with: {as: l4, resource: r4, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l4}, ok: {}}
    - {do: tryLock, with: {as: l5, resource: r5, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l5}, ok: {}}
    - {do: tryLock, with: {as: l6, resource: r6, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l6}, ok: {}}
    - {do: tryLock, with: {as: l7, resource: r7, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l7}, ok: {}}
    - {do: tryLock, with: {as: l8, resource: r8, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l8}, ok: {}}
    - {do: tryLock, with: {as: l9, resource: r9, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l9}, ok: {}}
    - {do: tryLock, with: {as: l10, resource: r10, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l10}, ok: {}}
    - {do: tryLock, with: {as: l11, resource: r11, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l11}, ok: {}}
    - {do: tryLock, with: {as: l12, resource: r12, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: l12}, ok: {}}
    - {do: tryLock, with: {as: last, resource: last, leaseMs: 1200, renew: false}, ok: {outcome: acquired}}
    - {do: renew, with: {of: last}, ok: {outcome: renewed}}
