# Responses at and over the server's 1 MiB limit. The claim is completed even if the response is too large to store.

- case: 1 MiB response is replayed
  steps:
    - send: { as: first, do: big=1048576, expect: { fresh: 201, length: 1048576, pattern: true } }
    - send: { expect: { replay: first, length: 1048576, pattern: true } }
    - check: { runs: { k: 1 } }

- case: oversized response is sent once
  steps:
    - send: { do: big=1048577, expect: { fresh: 201, length: 1048577, pattern: true, headers: { Set-Cookie: any } } }
    - check: { claim: { state: completed, response_status: 0, response_bytes: 0 } }
    - send: { expect: { problem: response-gone } }
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 1 } }

- case: 20 MB response is sent once
  steps:
    - send: { do: big=20000000, expect: { fresh: 201, length: 20000000, pattern: true } }
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 1 } }

- case: oversized body stored by reference
  in_process: storeAs callback
  steps:
    - send: { to: /orders/reference, as: first, do: big=1500000, expect: { fresh: 201, length: 1500000, pattern: true } }
    - send:
        to: /orders/reference
        expect: { status: 201, replayed: true, same_body_as: first, same_headers: { as: first, names: [X-Order] } }
    - check: { runs: { k: 1 } }

- case: oversized body ends after Complete
  alone: true
  steps:
    - send: { as: first, do: "gate=g-${id};big=1500000", background: true }
    - until: { runs: { k: 1 } }
    - network: hold_replies
    - gate: g
    - until: { claim: { state: completed } }
    - pending: { of: first, body: true }
    - network: pass
    - answer: { of: first, expect: { fresh: 201, length: 1500000, pattern: true } }
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 1 } }

- case: failed Complete aborts oversized body
  # The headers are already sent, so a 503 is impossible, and a full body would imply that the claim was completed.
  alone: true
  call_timeout: 2s
  steps:
    - until: { send: { key: warm, expect: { status: 201 } } }
    - send: { as: first, do: "gate=g-${id};big=1500000", background: true }
    - until: { runs: { k: 1 } }
    - network: cut
    - gate: g
    - answer: { of: first, expect: { broken_off: true } }
    - network: pass
    - until: { claim: { state: completed } }
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 1 } }

- case: oversized 5xx allows a retry
  steps:
    - send: { as: first, do: big=1500000;status=503, expect: { fresh: 503 } }
    - send: { expect: { fresh: 201 } }
    - check: { runs: { k: 2 } }

- case: aborted download still completes
  steps:
    - send: { as: first, do: big=20000000, background: true, read: 100000 }
    - until: { has_read: first }
    - hang_up: { of: first }
    - until: { claim: { state: completed } }
    - send: { expect: { problem: response-gone } }
    - check: { runs: { k: 1 } }
