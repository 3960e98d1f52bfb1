# The server is unavailable, before or after the handler runs.

- case: fails closed if server is down
  alone: true
  call_timeout: 2s
  steps:
    - network: cut
    - send: { expect: { problem: unavailable, within: 10s } }
    - check: { runs: { k: 0 } }
    - network: pass
    - until: { send: { as: first, expect: { status: 201 } } }
    - check: { runs: { k: 1 } }

- case: fails closed if server hangs
  alone: true
  call_timeout: 2s
  steps:
    # Open a connection first, so that the black hole affects an established one.
    - until: { send: { key: before, expect: { status: 201 } } }
    - network: black_hole
    - send: { expect: { problem: unavailable, within: 10s } }
    - check: { runs: { k: 0 } }
    - network: pass
    - until: { send: { as: first, expect: { status: 201 } } }
    - check: { runs: { k: 1 } }

- case: fails open if configured
  alone: true
  call_timeout: 2s
  steps:
    - network: cut
    - send: { to: /orders/open, as: first, expect: { fresh: 201, headers: { X-Attempt: none, Set-Cookie: any }, within: 10s } }
    - send: { to: /orders/open, expect: { fresh: 201, other_order_than: first } }
    - check: { runs: { k: 2 }, hooks: { storeError: 2, claimed: 0, replayed: 0 } }
    - network: pass
    - until: { send: { to: /orders/open, key: after, expect: { status: 201, headers: { X-Attempt: any } } } }

- case: fail-open times out only once
  alone: true
  call_timeout: 3s
  steps:
    - until: { send: { key: warm, expect: { status: 201 } } }
    - network: black_hole
    - send: { to: /orders/open, key: first, expect: { fresh: 201, headers: { X-Attempt: none } } }
    - each:
        expect: { fresh: 201, headers: { X-Attempt: none }, within: 2s }
        requests: [{ to: /orders/open, key: a }, { to: /orders/open, key: b }, { to: /orders/open, key: c }]
    - send: { expect: { problem: unavailable } }
    - check: { runs: { k: 0 } }
    - network: pass
    - until: { send: { to: /orders/open, key: after, expect: { status: 201, replayed: true } } }

- case: healthy fail-open route is protected
  steps:
    - send: { to: /orders/open, as: first, expect: { fresh: 201, headers: { X-Attempt: "1" } } }
    - send: { to: /orders/open, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: key is validated during an outage
  alone: true
  call_timeout: 2s
  steps:
    - network: cut
    - send: { to: /orders/open, keys: ['"open'], expect: { problem: key-malformed } }
    - send: { to: /orders, keys: ['"open'], expect: { problem: key-malformed } }
    - send: { to: /orders, keys: [], expect: { problem: key-missing } }

- case: reads work during an outage
  alone: true
  call_timeout: 2s
  steps:
    - network: cut
    - send: { method: GET, to: /orders/1, expect: { status: 200, headers: { X-Reads: "1" } } }
    - send: { method: HEAD, to: /orders/1, expect: { status: 200, headers: { X-Reads: "2" } } }

- case: failed Complete is retried later
  alone: true
  call_timeout: 2s
  steps:
    - until: { send: { key: warm, expect: { status: 201 } } }
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: cut
    - gate: g
    - answer: { of: first, expect: { problem: not-stored } }
    - send: { expect: { problem: unavailable } }
    - network: pass
    - until: { claim: { state: completed, response_status: 201 } }
    - send: { expect: { status: 201, replayed: true, headers: { X-Attempt: "1" } } }
    - check: { runs: { k: 1 } }

- case: timed-out Complete is retried later
  alone: true
  call_timeout: 2s
  steps:
    - until: { send: { key: warm, expect: { status: 201 } } }
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - gate: g
    - answer: { of: first, expect: { problem: not-stored } }
    - network: pass
    - until: { claim: { state: completed, response_status: 201 } }
    - send: { expect: { status: 201, replayed: true } }
    - check: { runs: { k: 1 } }

- case: fail-open sends unstored response
  alone: true
  call_timeout: 2s
  steps:
    - until: { send: { key: warm, expect: { status: 201 } } }
    - send: { to: /orders/open, as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: cut
    - gate: g
    - answer: { of: first, expect: { fresh: 201, headers: { Set-Cookie: any } } }
    - network: pass
    - until: { claim: { state: completed, response_status: 201 } }
    - send: { to: /orders/open, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: error is sent if Abandon fails
  alone: true
  call_timeout: 2s
  steps:
    - until: { send: { key: warm, expect: { status: 201 } } }
    - send: { as: first, do: "gate=g-${id};throw", background: true }
    - until: { runs: { k: 1 } }
    - network: cut
    - gate: g
    - answer: { of: first, expect: { status: 500, not_ours: true } }
    - network: pass
    - until: { send: { expect: { fresh: 201, headers: { X-Attempt: "2" } } } }
    - check: { runs: { k: 2 } }

- case: lost Claim reply is retried
  alone: true
  call_timeout: 10s
  steps:
    - send: { key: before, expect: { fresh: 201 } }
    - network: swallow_replies
    - send: { as: first, background: true }
    - until: { claim: { state: in_flight } }
    - pending: { of: first }
    - network: pass
    - answer: { of: first, expect: { fresh: 201, headers: { X-Attempt: "1", X-Taken-Over: "false" } } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }
