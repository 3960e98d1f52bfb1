# Unprotected methods, background tasks and hooks.

- case: reads bypass the middleware
  alone: true
  steps:
    - send: { method: GET, to: /orders/1, expect: { status: 200, replayed: false, json: { order: 1, reads: 1 } } }
    - send: { method: GET, to: /orders/1, expect: { status: 200, replayed: false, json: { order: 1, reads: 2 } } }
    - send: { method: GET, to: /orders/1, keys: [], expect: { status: 200, replayed: false, json: { order: 1, reads: 3 } } }
    - send: { method: HEAD, to: /orders/1, expect: { status: 200, replayed: false, length: 0, headers: { X-Reads: "4" } } }
    - send: { method: HEAD, to: /orders/1, expect: { status: 200, replayed: false, length: 0, headers: { X-Reads: "5" } } }
    - send: { method: GET, to: /orders/1, keys: ['"malformed'], expect: { status: 200, replayed: false, json: { order: 1, reads: 6 } } }
    - check: { claim: { state: absent }, hooks: { claimed: 0, replayed: 0 } }
    # The key is still free for a protected request.
    - send: { expect: { fresh: 201 } }

- case: background task outlives response
  steps:
    - send: { as: first, do: "background=b-${id}", expect: { fresh: 201 } }
    - check: { flag: { b: false } }
    - send: { expect: { replay: first } }
    - gate: b
    - until: { flag: { b: true } }
    - check: { runs: { k: 1 } }

- case: hooks report request outcomes
  alone: true
  steps:
    - check: { hooks: { claimed: 0, replayed: 0, conflict: 0, mismatch: 0, lost: 0, storeError: 0 } }
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - send: { expect: { problem: in-flight } }
    - send: { json: { item: tea, amount: 4 }, expect: { problem: mismatch } }
    - gate: g
    - answer: { of: first, expect: { fresh: 201 } }
    - send: { expect: { replay: first } }
    - send: { expect: { replay: first } }
    - send: { key: failing, do: throw, expect: { status: 500 } }
    - check: { hooks: { claimed: 2, replayed: 2, conflict: 1, mismatch: 1, lost: 0, storeError: 0 } }

- case: hooks report a lost claim
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: late, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - until: { claim: { state: lease_over } }
    - claim: { as: theirs, lease: 60s, expect: claimed }
    - network: pass
    - gate: g
    - answer: { of: late, expect: { problem: lost } }
    - check: { hooks: { claimed: 1, lost: 1 } }

- case: hooks report a server outage
  alone: true
  call_timeout: 2s
  steps:
    - network: cut
    - send: { expect: { problem: unavailable } }
    - check: { hooks: { claimed: 0, storeError: 1 } }
