# A response is stored before the client receives it, so no later failure can repeat the work.

- case: response is stored before sending
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: hold_replies
    - gate: g
    # The server has stored the response, but the middleware has no confirmation yet.
    - until: { claim: { state: completed } }
    - pending: { of: first }
    - network: pass
    - answer: { of: first, expect: { fresh: 201 } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: stream is buffered until stored
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: first, do: "gate=g-${id};stream", background: true }
    - until: { runs: { k: 1 } }
    - network: hold_replies
    - gate: g
    - until: { claim: { state: completed } }
    - pending: { of: first }
    - network: pass
    - answer: { of: first, expect: { fresh: 201, text: "one of ${order},two of ${order},three of ${order}" } }
    - send: { expect: { replay: first } }

- case: lost Complete reply is retried
  alone: true
  call_timeout: 10s
  steps:
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - network: swallow_replies
    - gate: g
    - until: { claim: { state: completed } }
    - pending: { of: first }
    - network: pass
    - answer: { of: first, expect: { fresh: 201 } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: stored response survives a crash
  alone: true
  steps:
    - send: { as: first, expect: { fresh: 201 } }
    - orders: kill
    - orders: start
    - send: { expect: { replay: first } }
    - check: { runs: { k: 0 } }
