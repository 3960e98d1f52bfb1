# A timeout responds while the handler is still running: docs/reference/middleware.md#timeouts.

- case: response after timeout is stored
  in_process: timeout
  steps:
    - send: { to: /orders/timed, do: "gate=g-${id}", expect: { status: 503, not_ours: true } }
    - &running { until: { runs: { k: 1 } } }
    - holds: { for: 3500ms, claim: { state: in_flight, attempt: 1 } }
    - send: { to: /orders/timed, expect: { problem: in-flight } }
    - gate: g
    - until: { send: { to: /orders/timed, expect: { status: 201, replayed: true, headers: { X-Attempt: "1" } } } }
    - check: { runs: { k: 1 } }

- case: error after timeout allows retry
  in_process: timeout
  steps:
    - send: { to: /orders/timed, do: "gate=g-${id};status=500", expect: { status: 503, not_ours: true } }
    - *running
    - gate: g
    - until: { send: { to: /orders/timed, expect: { status: 201, headers: { X-Attempt: "2" } } } }
    - check: { runs: { k: 2 } }

- case: handler's 503 is not a timeout
  steps:
    - send: { to: /orders/timed, do: status=503, expect: { fresh: 503 } }
    - send: { to: /orders/timed, expect: { fresh: 201, headers: { X-Attempt: "2" } } }
    - check: { runs: { k: 2 } }
