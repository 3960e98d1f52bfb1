# Clients that disconnect during a request.

- case: response stored after disconnect
  steps:
    - send: { as: gone, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - hang_up: { of: gone }
    - gate: g
    - until: { claim: { state: completed, response_status: 201 } }
    - send: { expect: { status: 201, replayed: true, headers: { X-Order: any } } }
    - check: { runs: { k: 1 } }

- case: response stored after TCP reset
  steps:
    - send: { as: gone, do: "gate=g-${id};stream", background: true }
    - until: { runs: { k: 1 } }
    - hang_up: { of: gone, reset: true }
    - gate: g
    - until: { claim: { state: completed, response_status: 201 } }
    - send: { expect: { status: 201, replayed: true } }
    - check: { runs: { k: 1 } }

- case: disconnect keeps claim in flight
  steps:
    - send: { as: gone, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - hang_up: { of: gone }
    - send: { expect: { problem: in-flight } }
    - gate: g
    - until: { send: { expect: { status: 201, replayed: true } } }
    - check: { runs: { k: 1 } }

- case: truncated body is not processed
  steps:
    - send: { as: half, background: true, stop_after: 10 }
    - until: { is_sent: half }
    - hang_up: { of: half }
    - send: { as: whole, expect: { fresh: 201, headers: { X-Attempt: "1" } } }
    - check: { runs: { k: 1 } }

- case: truncated chunks are not processed
  steps:
    - send: { as: half, background: true, chunked: 5, stop_after: 10 }
    - until: { is_sent: half }
    - hang_up: { of: half }
    - send: { expect: { fresh: 201, headers: { X-Attempt: "1" } } }
    - check: { runs: { k: 1 } }

- case: error after disconnect allows retry
  steps:
    - send: { as: gone, do: "gate=g-${id};throw", background: true }
    - until: { runs: { k: 1 } }
    - hang_up: { of: gone }
    - gate: g
    - until: { send: { expect: { fresh: 201, headers: { X-Attempt: "2" } } } }
    - check: { runs: { k: 2 } }
