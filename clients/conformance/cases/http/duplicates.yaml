# Duplicates that arrive while the first request is in flight.

- case: in-flight duplicate is rejected
  steps:
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - send: { expect: { problem: in-flight } }
    - send: { expect: { problem: in-flight } }
    - gate: g
    - answer: { of: first, expect: { fresh: 201 } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: cross-process duplicate is rejected
  steps:
    - claim: { as: theirs, lease: 30s, expect: claimed }
    - send: { expect: { problem: in-flight } }
    - check: { runs: { k: 0 } }

- case: waiting duplicate gets the response
  alone: true
  steps:
    - send: { to: /orders/waiting, as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - send: { to: /orders/waiting, as: second, background: true }
    - until: { waiters: 1 }
    - pending: { of: second }
    - gate: g
    - answer: { of: first, expect: { fresh: 201 } }
    - answer: { of: second, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: waiter runs after no-effect error
  alone: true
  steps:
    - send: { to: /orders/waiting, as: first, do: "gate=g-${id};throw-no-effect", background: true }
    - until: { runs: { k: 1 } }
    - send: { to: /orders/waiting, as: second, background: true }
    - until: { waiters: 1 }
    - gate: g
    - answer: { of: first, expect: { status: 500 } }
    - answer: { of: second, expect: { fresh: 201, headers: { X-Attempt: "2", X-Taken-Over: "false" } } }
    - check: { runs: { k: 2 } }

- case: duplicate wait times out
  steps:
    - claim: { operation: POST /orders/waiting, as: theirs, lease: 30s, expect: claimed }
    - send: { to: /orders/waiting, expect: { problem: in-flight, not_before: 4s } }
    - check: { runs: { k: 0 } }

- case: concurrent duplicates run once
  steps:
    - storm: { count: 20, others: [in-flight, replay] }
    - check: { runs: { k: 1 } }

- case: concurrent waiters share a response
  steps:
    - storm: { count: 20, to: /orders/waiting, others: [replay] }
    - check: { runs: { k: 1 } }

- case: slow handler serves 20 waiters
  alone: true
  steps:
    - send: { to: /orders/waiting, as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - start_storm: { as: rest, count: 20, to: /orders/waiting }
    - until: { waiters: 20 }
    - gate: g
    - answer: { of: first, expect: { fresh: 201 } }
    - end_storm: { of: rest, expect: { replay: first } }
    - check: { runs: { k: 1 } }
