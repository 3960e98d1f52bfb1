# Which responses are stored, and what happens to the claim when a handler fails.

- case: retry runs after an exception
  steps:
    - send: { do: throw, expect: { status: 500, not_ours: true, replayed: false } }
    - send: { as: second, expect: { fresh: 201, headers: { X-Attempt: "2", X-Taken-Over: "true" } } }
    - send: { expect: { replay: second } }
    - check: { runs: { k: 2 } }

- case: exception keeps the fingerprint
  steps:
    - send: { do: throw, expect: { status: 500, not_ours: true } }
    - send: { json: { item: tea, amount: 4 }, expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }

- case: exception under MARK_UNCERTAIN
  steps:
    - send: { to: /orders/uncertain, do: throw, expect: { status: 500, not_ours: true } }
    - check: { claim: { state: uncertain } }
    - send: { to: /orders/uncertain, expect: { problem: uncertain } }
    - check: { runs: { k: 1 } }

- case: no-effect error is not uncertain
  steps:
    - send: { to: /orders/uncertain, do: throw-no-effect, expect: { status: 500, not_ours: true } }
    - send: { to: /orders/uncertain, as: second, expect: { fresh: 201, headers: { X-Taken-Over: "false" } } }
    - send: { to: /orders/uncertain, expect: { replay: second } }
    - check: { runs: { k: 2 } }

- case: no-effect error frees the key
  steps:
    - send: { do: throw-no-effect, expect: { status: 500, not_ours: true } }
    - send: { json: { item: coffee, amount: 1 }, expect: { fresh: 201 } }
    - check: { runs: { k: 2 } }

- case: downstream key survives a retry
  steps:
    - send: { do: "status=500", as: first, expect: { fresh: 500, headers: { X-Downstream: any, X-Attempt: "1" } } }
    - send: { expect: { fresh: 201, same_headers: { as: first, names: [X-Downstream] }, headers: { X-Attempt: "2" } } }
    - send: { key: other, expect: { fresh: 201, other_headers: { than: first, names: [X-Downstream] } } }

- case: 4xx is stored
  steps:
    - each:
        and_again: true
        requests:
          - { key: a, do: status=400, expect: { fresh: 400 } }
          - { key: b, do: status=401, expect: { fresh: 401 } }
          - { key: c, do: status=402, expect: { fresh: 402 } }
          - { key: d, do: status=403, expect: { fresh: 403 } }
          - { key: e, do: status=404, expect: { fresh: 404 } }
          - { key: f, do: status=410, expect: { fresh: 410 } }
          - { key: g, do: status=422, expect: { fresh: 422 } }
          - { key: h, do: status=499, expect: { fresh: 499 } }
    - check: { runs: { a: 1, b: 1, c: 1, d: 1, e: 1, f: 1, g: 1, h: 1 } }

- case: 2xx and 302 are stored
  steps:
    - each:
        and_again: true
        requests:
          - { key: a, do: status=200, expect: { fresh: 200 } }
          - { key: b, do: status=202, expect: { fresh: 202 } }
          - { key: c, do: status=299, expect: { fresh: 299 } }
          - { key: d, do: status=302, expect: { fresh: 302 } }
    - check: { runs: { a: 1, b: 1, c: 1, d: 1 } }

- case: retryable 4xx is not stored
  steps:
    - send: { key: a, do: status=408, expect: { fresh: 408, not_ours: true } }
    - send: { key: b, do: status=409, expect: { fresh: 409, not_ours: true } }
    - send: { key: c, do: status=425, expect: { fresh: 425, not_ours: true } }
    - send: { key: d, do: status=429, expect: { fresh: 429, not_ours: true } }
    - each:
        expect: { fresh: 201, headers: { X-Attempt: "2" } }
        requests: [{ key: a }, { key: b }, { key: c }, { key: d }]
    - check: { runs: { a: 2, b: 2, c: 2, d: 2 } }

- case: 5xx is not stored by default
  steps:
    - send: { key: a, do: status=500, expect: { fresh: 500, not_ours: true, headers: { Set-Cookie: any } } }
    - send: { key: b, do: status=502, expect: { fresh: 502, not_ours: true } }
    - send: { key: c, do: status=503, expect: { fresh: 503, not_ours: true } }
    - send: { key: d, do: status=599, expect: { fresh: 599, not_ours: true } }
    - each:
        expect: { fresh: 201, headers: { X-Attempt: "2", X-Taken-Over: "true" } }
        requests: [{ key: a }, { key: b }, { key: c }, { key: d }]
    - check: { runs: { a: 2, b: 2, c: 2, d: 2 } }

- case: 5xx under MARK_UNCERTAIN
  steps:
    - send: { to: /orders/uncertain, do: status=503, expect: { fresh: 503, not_ours: true } }
    - send: { to: /orders/uncertain, expect: { problem: uncertain } }
    - check: { runs: { k: 1 } }

- case: storing 5xx can be enabled
  steps:
    - send: { to: /orders/keep-errors, do: status=503, as: first, expect: { fresh: 503, not_ours: true } }
    - send: { to: /orders/keep-errors, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: storing 5xx excludes exceptions
  in_process: view of exceptions
  steps:
    - send: { to: /orders/keep-errors, do: throw, expect: { status: 500, not_ours: true } }
    - send: { to: /orders/keep-errors, expect: { fresh: 201 } }
    - check: { runs: { k: 2 } }

- case: storing 4xx can be disabled
  steps:
    - send: { to: /orders/drop-4xx, do: status=404, expect: { fresh: 404, not_ours: true } }
    - send: { to: /orders/drop-4xx, as: second, expect: { fresh: 201, headers: { X-Attempt: "2" } } }
    - send: { to: /orders/drop-4xx, expect: { replay: second } }
    - check: { runs: { k: 2 } }

- case: abandon precedes error response
  # The claim is abandoned before the response is sent, so an immediate retry does not find it in flight.
  steps:
    - send: { do: status=503, expect: { fresh: 503 } }
    - send: { do: throw, expect: { status: 500 } }
    - send: { do: status=429, expect: { fresh: 429 } }
    - send: { do: throw, expect: { status: 500 } }
    - send: { expect: { fresh: 201, headers: { X-Attempt: "5" } } }
    - check: { runs: { k: 5 } }
