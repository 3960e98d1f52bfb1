# Claim outcomes other than a grant or a replay.

- case: uncertain claim returns 409
  steps:
    - claim: { operation: POST /orders/uncertain, as: theirs, lease: 1ms, on_lease_over: mark_uncertain, expect: claimed }
    - until: { claim: { state: uncertain } }
    - send: { to: /orders/uncertain, expect: { problem: uncertain } }
    - check: { runs: { k: 0 } }

- case: stricter expiry policy wins
  steps:
    - claim: { as: theirs, lease: 1ms, on_lease_over: mark_uncertain, expect: claimed }
    - until: { claim: { state: uncertain } }
    - send: { expect: { problem: uncertain } }
    - check: { runs: { k: 0 } }

- case: resolved claim is replayed
  steps:
    - send: { to: /orders/uncertain, do: throw, expect: { status: 500 } }
    - send: { to: /orders/uncertain, expect: { problem: uncertain } }
    - resolve: { complete: { status: 200, headers: [[Content-Type, text/plain]], text: settled } }
    - send:
        to: /orders/uncertain
        expect: { status: 200, text: settled, replayed: true, headers: { Content-Type: text/plain } }
    - check: { runs: { k: 1 } }

- case: forgotten claim runs again
  steps:
    - send: { to: /orders/uncertain, do: throw, expect: { status: 500 } }
    - send: { to: /orders/uncertain, expect: { problem: uncertain } }
    - resolve: forget
    - send: { to: /orders/uncertain, expect: { fresh: 201 } }
    - check: { runs: { k: 2 } }

- case: expired claim is taken over
  steps:
    - claim: { as: theirs, lease: 1ms, expect: claimed }
    - until: { claim: { state: lease_over } }
    - send: { as: first, expect: { fresh: 201, headers: { X-Attempt: "2", X-Taken-Over: "true" } } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: response-gone after expiry
  steps:
    - send: { to: /orders/brief, as: first, expect: { fresh: 201 } }
    - until: { send: { to: /orders/brief, expect: { problem: response-gone } } }
    - check: { runs: { k: 1 } }

- case: response-gone after erasure
  steps:
    - send: { as: first, expect: { fresh: 201 } }
    - resolve: erase_response
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 1 } }

- case: response-gone after eviction
  steps:
    - claim: { as: theirs, expect: claimed }
    - complete: { of: theirs, status: 201, text: lost, response_retention: 1h }
    - lose_response: {}
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 0 } }

- case: response-gone if none was stored
  steps:
    - claim: { as: theirs, expect: claimed }
    - complete: { of: theirs }
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 0 } }

- case: stale holder sends winner's response
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: late, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - until: { claim: { state: lease_over } }
    - claim: { as: theirs, lease: 60s, expect: claimed, taken_over: true }
    - complete: { of: theirs, status: 202, headers: [[Content-Type, text/plain]], text: done by another }
    - network: pass
    - gate: g
    - answer:
        of: late
        expect:
          status: 202
          text: done by another
          replayed: true
          headers: { Content-Type: text/plain, Set-Cookie: none, X-Order: none }
    - check: { runs: { k: 1 } }

- case: stale holder responds with lost
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: late, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - until: { claim: { state: lease_over } }
    - claim: { as: theirs, lease: 60s, expect: claimed, taken_over: true }
    - network: pass
    - gate: g
    - answer: { of: late, expect: { problem: lost } }
    # The new holder's claim is unaffected.
    - check: { claim: { state: in_flight, attempt: 2 } }
    - complete: { of: theirs, status: 200, text: theirs }
    - send: { expect: { status: 200, text: theirs, replayed: true } }
    - check: { runs: { k: 1 } }

- case: handler receives the loss signal
  in_process: loss signal for the handler
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: late, do: until-lost, background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - until: { claim: { state: lease_over } }
    - claim: { as: theirs, lease: 60s, expect: claimed, taken_over: true }
    - network: pass
    - answer: { of: late, expect: { problem: lost } }
    - check: { runs: { k: 1 } }

- case: stale holder cannot abandon
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: late, do: "gate=g-${id};throw", background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - until: { claim: { state: lease_over } }
    - claim: { as: theirs, lease: 60s, expect: claimed, taken_over: true }
    - network: pass
    - gate: g
    - answer: { of: late, expect: { status: 500, not_ours: true } }
    - check: { claim: { state: in_flight, attempt: 2 } }

- case: late completion without takeover
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: late, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - until: { claim: { state: lease_over } }
    - network: pass
    - gate: g
    - answer: { of: late, expect: { fresh: 201 } }
    - send: { expect: { replay: late } }
    - check: { runs: { k: 1 } }

- case: stale holder's response is discarded
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: late, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: black_hole
    - until: { claim: { state: lease_over } }
    - claim: { as: theirs, lease: 60s, expect: claimed, taken_over: true }
    - complete: { of: theirs }
    - network: pass
    - gate: g
    - answer: { of: late, expect: { status: 409, replayed: false, headers: { X-Order: none, Set-Cookie: none } } }
    - check: { runs: { k: 1 } }
