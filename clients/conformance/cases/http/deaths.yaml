# Work that outlasts its lease, and processes that crash during the work.

- case: slow handler keeps its claim
  steps:
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - holds: { for: 4500ms, claim: { state: in_flight, attempt: 1 } }
    - send: { expect: { problem: in-flight } }
    - gate: g
    - answer: { of: first, expect: { fresh: 201 } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: claim survives a brief disconnect
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: cut
    - network: pass
    - holds: { for: 4500ms, claim: { state: in_flight, attempt: 1 } }
    - gate: g
    - answer: { of: first, expect: { fresh: 201 } }
    - check: { runs: { k: 1 } }

- case: takeover after a crash
  alone: true
  steps:
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - orders: kill
    - answer: { of: first, expect: { broken_off: true } }
    - orders: start
    - until: { claim: { state: lease_over } }
    - send: { as: second, expect: { fresh: 201, headers: { X-Attempt: "2", X-Taken-Over: "true" } } }
    - send: { expect: { replay: second } }
    # Counts only the new process's runs.
    - check: { runs: { k: 1 } }

- case: crash under MARK_UNCERTAIN
  alone: true
  steps:
    - send: { to: /orders/uncertain, as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - orders: kill
    - orders: start
    - until: { claim: { state: uncertain } }
    - send: { to: /orders/uncertain, expect: { problem: uncertain } }
    - check: { runs: { k: 0 } }

- case: nested layers use stricter policy
  alone: true
  steps:
    - send: { to: /orders/nested, key: failed, do: throw, expect: { status: 500 } }
    - send: { to: /orders/nested, key: failed, expect: { problem: uncertain } }
    - send: { to: /orders/nested, as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1, failed: 1 } }
    - orders: kill
    - until: { claim: { state: uncertain } }
