# The client certificate is renewed on disk while the client runs.

- name: live certificate rotation
  deployment:
    front: tcp
    mutualTls: true
  steps:
    - certificate: {short-lived: 7000}
    - {do: tryLock, with: {as: l, resource: r, leaseMs: 4500, endOnClose: true}, ok: {outcome: acquired}}
    - {do: lost, with: {of: l}, started: lost}
    - {do: begin, with: {as: c, key: k}, ok: {outcome: claimed}}
    - {do: lock, with: {as: a, resource: r, waitMs: 60000}, started: waiter}
    - {direct: GetLock, with: {resource: r}, eventually: {lock: {queueLength: 1}}}
    - certificate: renew
    - certificate: await-expiry
    - {do: complete, with: {of: c}, ok: {outcome: completed}}
    # The server ends streams and waiters within 5 s of the expiry.
    - pass: 5500
    - pending: lost
    - pending: waiter
    - {do: release, with: {of: l}, ok: {outcome: released}}
    - {await: waiter, ok: {outcome: acquired}}

- name: recovery from bad certificates
  deployment:
    front: tcp
    mutualTls: true
  steps:
    - &rejected
      do: call
      with: {method: RenewLock, timeoutMs: 500, request: {resource: r, lockToken: one-execution-0001}}
      error: {}
    - certificate: renew-without-key
    - *rejected
    - certificate: renew
    - {do: tryLock, with: {as: l, resource: r}, ok: {outcome: acquired}}
