# Measures latency. `realtime_` in the file name makes nextest run it alone.

- name: others' auth failures add no delay
  deployment:
    front: {http2: {}}
    token: true
  steps:
    - {do: tryLock, with: {as: l, resource: r}, ok: {outcome: acquired}}
    - badTokens: 600
    # A throttled call takes about half a second.
    - mark: start
    - &renew
      do: call
      with: {method: RenewLock, request: {resource: none, lockToken: one-execution-0001}}
      ok: {lost: {$present: true}}
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - *renew
    - {do: release, with: {of: l}, since: start, within: 4000, ok: {outcome: released}}
