# begin, complete, abandon and checkpoint, without network faults.

- name: new key is claimed
  steps:
    - do: begin
      with: {as: c, key: order-1001}
      ok:
        outcome: claimed
        token: {$present: true}
        fencingToken: {$save: fence}
        attempt: 1
        takenOver: false
        alreadyHeld: false
        checkpoint: ""
    - direct: GetClaim
      with: {key: order-1001}
      ok: {claim: {state: CLAIM_STATE_IN_FLIGHT, attempt: "1", fencingToken: "${fence}"}}

- name: held claim is in flight
  steps:
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1, holder: another pod, lease: 30s}
      ok: {claimed: {$present: true}}
    - do: begin
      with: {as: c, key: k}
      ok:
        outcome: in_flight
        retryAfterMs: {$atLeast: 1}
        leaseLeftMs: {$all: [{$atLeast: 1}, {$atMost: 30000}]}

- name: replay preserves body and headers
  steps:
    - do: begin
      with: {as: c, key: k, operation: POST /orders, json: '{"item": "tea", "amount": 3}'}
      ok: {outcome: claimed}
    - do: complete
      with:
        of: c
        response:
          status: 201
          headers: [[Content-Type, application/json], [Link, </a>], [Link, </b>]]
          body: AAEC/f7/
      ok: {outcome: completed}
    - do: begin
      with: {as: d, key: k, operation: POST /orders, json: '{ "amount": 3, "item": "tea" }'}
      ok:
        outcome: replay
        response:
          status: 201
          headers: [[Content-Type, application/json], [Link, </a>], [Link, </b>]]
          body: AAEC/f7/

- name: replay without a stored response
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c}
      ok: {outcome: completed}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: replay, response: null}

- name: key outlives response retention
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c, response: {status: 200, headers: [], body: cHJpdmF0ZQ==}, retentionMs: 3600000, responseRetentionMs: 1000}
      ok: {outcome: completed}
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1}
      eventually: {replay: {response: {$absent: true}}}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: replay, response: null}

- name: expired key can be claimed again
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: complete
      with: {of: c, retentionMs: 1000}
      ok: {outcome: completed}
    - direct: GetClaim
      with: {key: k}
      eventually: {claim: {$absent: true}}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: claimed, takenOver: false}

- name: mismatch reports the operation
  steps:
    - do: begin
      with: {as: c, key: k, operation: POST /orders, body: aHVuZHJlZA==}
      ok: {outcome: claimed}
    - do: begin
      with: {as: d, key: k, operation: POST /orders, body: dHdvIGh1bmRyZWQ=}
      ok: {outcome: mismatch, operation: POST /orders}
    - do: begin
      with: {as: e, key: k, operation: POST /refunds, body: aHVuZHJlZA==}
      ok: {outcome: mismatch, operation: POST /orders}

- name: custom fingerprint is compared
  steps:
    - do: begin
      with: {as: c, key: k, fingerprint: AAECAwQ=}
      ok: {outcome: claimed}
    - do: begin
      with: {as: d, key: k, fingerprint: AAECAwU=}
      ok: {outcome: mismatch}
    - do: begin
      with: {as: e, key: k, fingerprint: AAECAwQ=}
      ok: {outcome: in_flight}

- name: scopes isolate keys
  steps:
    - do: begin
      with: {as: a, key: k, scope: anna, body: MQ==}
      ok: {outcome: claimed}
    - do: begin
      with: {as: b, key: k, scope: bert, body: Mg==}
      ok: {outcome: claimed, attempt: 1}
    - do: begin
      with: {as: c, key: k, scope: anna, body: MQ==}
      ok: {outcome: in_flight}

- name: claim is uncertain until resolved
  steps:
    - do: begin
      with: {as: c, key: k, onLeaseOver: MARK_UNCERTAIN}
      ok: {outcome: claimed}
    - do: abandon
      with: {of: c, effect: UNKNOWN, reason: the provider did not answer}
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: k, onLeaseOver: MARK_UNCERTAIN}
      ok: {outcome: uncertain}
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: CLAIM_STATE_UNCERTAIN, abandonReason: the provider did not answer, fencingToken: {$save: fence}}}
    - direct: ResolveClaim
      with: {key: k, fencingToken: "${fence}", reason: it was charged, complete: {status: 201, body: {$bytes: charged}}}
      ok: {resolved: true}
    - do: begin
      with: {as: e, key: k}
      ok: {outcome: replay, response: {status: 201, body: {$bytes: charged}}}

- name: unknown effect leads to takeover
  steps:
    - do: begin
      with: {as: c, key: k, onLeaseOver: TAKE_OVER}
      ok: {outcome: claimed, fencingToken: {$save: fence}}
    - do: abandon
      with: {of: c, effect: UNKNOWN}
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: claimed, attempt: 2, takenOver: true, fencingToken: {$above: "${fence}"}}

- name: no-effect abandon frees the key
  steps:
    - do: begin
      with: {as: c, key: k, body: MQ==}
      ok: {outcome: claimed}
    - do: abandon
      with: {of: c, effect: NONE}
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: k, body: Mg==}
      ok: {outcome: claimed, takenOver: false}

- name: checkpoint survives abandon
  steps:
    - do: begin
      with: {as: c, key: k, body: MQ==}
      ok: {outcome: claimed}
    - do: checkpoint
      with: {of: c, data: {$bytes: first}}
      ok: {outcome: saved}
    - do: checkpoint
      with: {of: c, data: {$bytes: page 7}}
      ok: {outcome: saved}
    - do: abandon
      with: {of: c, effect: NONE, keepCheckpoint: true}
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: k, body: Mg==}
      ok: {outcome: mismatch}
    - do: begin
      with: {as: e, key: k, body: MQ==}
      ok: {outcome: claimed, takenOver: false, checkpoint: {$bytes: page 7}}

- name: same token resumes a claim
  steps:
    - do: begin
      with: {as: c, key: k, token: one-execution-0001, leaseMs: 30000}
      ok: {outcome: claimed, token: one-execution-0001, alreadyHeld: false, fencingToken: {$save: fence}}
    - do: begin
      with: {as: d, key: k, token: one-execution-0001, leaseMs: 30000}
      ok: {outcome: claimed, token: one-execution-0001, alreadyHeld: true, attempt: 1, fencingToken: "${fence}"}

- name: checkpoint sequence is resumed
  steps:
    - direct: Claim
      with: {key: k, claimToken: one-execution-0001, lease: 30s}
      ok: {claimed: {$present: true}}
    - direct: RenewClaim
      with: {key: k, claimToken: one-execution-0001, checkpoint: {$bytes: page 7}, checkpointSequence: "7"}
      ok: {renewed: {$present: true}}
    - do: begin
      with: {as: c, key: k, token: one-execution-0001}
      ok: {outcome: claimed, alreadyHeld: true, checkpoint: {$bytes: page 7}}
    - do: checkpoint
      with: {of: c, data: {$bytes: page 8}}
      ok: {outcome: saved}
    - do: abandon
      with: {of: c, effect: NONE, keepCheckpoint: true}
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: k}
      ok: {outcome: claimed, checkpoint: {$bytes: page 8}}

- name: spent token returns lost
  steps:
    - do: begin
      with: {as: c, key: k, token: one-execution-0001}
      ok: {outcome: claimed}
    - do: abandon
      with: {of: c, effect: NONE}
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: k, token: one-execution-0001}
      ok: {outcome: lost, reason: RELEASED}

- name: claim completed elsewhere is lost
  steps:
    - do: begin
      with: {as: c, key: k, token: one-execution-0001}
      ok: {outcome: claimed}
    - do: begin
      with: {as: d, key: k, token: one-execution-0001}
      ok: {outcome: claimed}
    - do: begin
      with: {as: e, key: k, token: one-execution-0001}
      ok: {outcome: claimed}
    - direct: Complete
      with: {key: k, claimToken: one-execution-0001, response: {status: 200}}
      ok: {completed: {$present: true}}
    - do: checkpoint
      with: {of: c, data: eA==}
      ok: {outcome: lost, reason: COMPLETED}
    - do: abandon
      with: {of: d, effect: UNKNOWN}
      ok: {outcome: lost, reason: COMPLETED}
    - do: complete
      with: {of: e, response: {status: 500, headers: [], body: ""}}
      ok: {outcome: lost, reason: COMPLETED}

- name: claim waiter gets the result
  steps:
    - do: begin
      with: {as: c, key: k}
      ok: {outcome: claimed}
    - do: begin
      with: {as: d, key: k, waitMs: 15000}
      started: waiting
    - pass: 300
    - pending: waiting
    - do: complete
      with: {of: c, response: {status: 200, headers: [], body: ZG9uZQ==}}
      ok: {outcome: completed}
    - await: waiting
      ok: {outcome: replay, response: {status: 200, body: ZG9uZQ==}}

- name: claim wait times out
  callTimeout: 5
  steps:
    - do: begin
      with: {as: c, key: k, leaseMs: 30000}
      ok: {outcome: claimed}
    - do: begin
      with: {as: d, key: k, waitMs: 800}
      within: 2500
      notBefore: 750
      ok: {outcome: in_flight}

- name: downstream key is deterministic
  env: {CLAIMLOCK_TENANT: ""}
  steps:
    - do: begin
      with: {as: c, key: order-1001}
      ok: {outcome: claimed}
    - do: downstreamKey
      with: {of: c, name: payment}
      ok: {key: 43419f9ed987f5b9909d09ac6e4526033cb426a2956d22173958a8eed84acae1}
    - do: abandon
      with: {of: c, effect: UNKNOWN}
      ok: {outcome: abandoned}
    - do: begin
      with: {as: d, key: order-1001}
      ok: {outcome: claimed, attempt: 2}
    - do: downstreamKey
      with: {of: d, name: payment}
      ok: {key: 43419f9ed987f5b9909d09ac6e4526033cb426a2956d22173958a8eed84acae1}
    - do: downstreamKey
      with: {of: d, name: e-mail}
      ok: {key: {$not: 43419f9ed987f5b9909d09ac6e4526033cb426a2956d22173958a8eed84acae1}}

- name: downstream key uses tenant and scope
  env: {CLAIMLOCK_TENANT: acme}
  steps:
    - do: begin
      with: {as: c, key: order-1001, scope: user-7, operation: POST /orders}
      ok: {outcome: claimed}
    - do: downstreamKey
      with: {of: c, name: payment}
      ok: {key: 71e4b799932097f7c3bc79e01ca4c235cd32fc8ea7d6cd406ddeb584e0da3bcb}
