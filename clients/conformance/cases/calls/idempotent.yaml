# idempotent: claims the key, runs the work and stores its result in one call.

- name: work runs once and is replayed
  steps:
    - do: idempotent
      with: {as: w, key: k, operation: POST /orders, body: MTAw}
      started: work
    - event: {event: working, of: w, attempt: 1, takenOver: false, fencingToken: {$atLeast: 1}, checkpoint: ""}
    - pending: work
    - do: finish
      with: {of: w, response: {status: 201, headers: [[X-A, "1"], [X-A, "2"]], body: AAEC/f7/}}
      ok: {}
    - await: work
      ok: {outcome: done, replayed: false, response: {status: 201, headers: [[X-A, "1"], [X-A, "2"]], body: AAEC/f7/}}
    - do: idempotent
      with: {as: x, key: k, operation: POST /orders, body: MTAw}
      ok: {outcome: done, replayed: true, response: {status: 201, headers: [[X-A, "1"], [X-A, "2"]], body: AAEC/f7/}}
    - noEvent: {of: x}

- name: duplicate work is in flight
  steps:
    - do: idempotent
      with: {as: w, key: k}
      started: work
    - event: {event: working, of: w}
    - do: idempotent
      with: {as: x, key: k}
      ok: {outcome: in_flight, retryAfterMs: {$atLeast: 1}}
    - noEvent: {of: x}
    - pending: work

- name: duplicate work waits for result
  steps:
    - do: idempotent
      with: {as: w, key: k}
      started: work
    - event: {event: working, of: w}
    - do: idempotent
      with: {as: x, key: k, waitMs: 15000}
      started: waiting
    - pass: 300
    - pending: waiting
    - do: finish
      with: {of: w, response: {status: 200, headers: [], body: ZG9uZQ==}}
      ok: {}
    - await: work
      ok: {outcome: done, replayed: false}
    - await: waiting
      ok: {outcome: done, replayed: true, response: {status: 200, body: ZG9uZQ==}}
    - noEvent: {of: x}

- name: different work is a mismatch
  steps:
    - do: idempotent
      with: {as: w, key: k, json: '{"amount":100}'}
      started: work
    - event: {event: working, of: w}
    - do: finish
      with: {of: w, response: {status: 200, headers: [], body: ""}}
      ok: {}
    - await: work
      ok: {outcome: done}
    - do: idempotent
      with: {as: x, key: k, json: '{"amount":200}'}
      ok: {outcome: mismatch}
    - noEvent: {of: x}

- name: failed work is taken over
  steps:
    - do: idempotent
      with: {as: w, key: k}
      started: work
    - event: {event: working, of: w}
    - do: fail
      with: {of: w}
      ok: {}
    - await: work
      error: {kind: WORK}
    - do: idempotent
      with: {as: x, key: k}
      started: again
    - event: {event: working, of: x, attempt: 2, takenOver: true}
    - do: finish
      with: {of: x, response: {status: 200, headers: [], body: ""}}
      ok: {}
    - await: again
      ok: {outcome: done, replayed: false}

- name: no-effect retry is not a takeover
  steps:
    - do: idempotent
      with: {as: w, key: k, body: MQ==}
      started: work
    - event: {event: working, of: w}
    - do: fail
      with: {of: w, effect: NONE}
      ok: {}
    - await: work
      error: {kind: WORK}
    - do: idempotent
      with: {as: x, key: k, body: MQ==}
      started: again
    - event: {event: working, of: x, attempt: 2, takenOver: false}
    - do: finish
      with: {of: x, response: {status: 200, headers: [], body: ""}}
      ok: {}
    - await: again
      ok: {outcome: done, replayed: false}

- name: failed work under MARK_UNCERTAIN
  steps:
    - do: idempotent
      with: {as: w, key: k, onLeaseOver: MARK_UNCERTAIN}
      started: work
    - event: {event: working, of: w}
    - do: fail
      with: {of: w}
      ok: {}
    - await: work
      error: {kind: WORK}
    - do: idempotent
      with: {as: x, key: k, onLeaseOver: MARK_UNCERTAIN}
      ok: {outcome: uncertain}
    - noEvent: {of: x}

- name: slow work keeps its claim
  steps:
    - do: idempotent
      with: {as: w, key: k, leaseMs: 3000}
      started: work
    - event: {event: working, of: w}
    - pass: 4500
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1}
      ok: {inFlight: {attempt: "1"}}
    - do: finish
      with: {of: w, response: {status: 200, headers: [], body: ""}}
      ok: {}
    - await: work
      ok: {outcome: done, replayed: false}

- name: takeover returns lost_after_work
  steps:
    - do: idempotent
      with: {as: w, key: k, leaseMs: 1000}
      started: work
    - event: {event: working, of: w}
    - network: black-hole
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1, lease: 60s}
      eventually: {claimed: {takenOver: true}}
    - network: pass
    - do: finish
      with: {of: w, response: {status: 201, headers: [], body: ""}}
      ok: {}
    - await: work
      ok: {outcome: lost_after_work, reason: TAKEN_OVER}
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: CLAIM_STATE_IN_FLIGHT, attempt: "2"}}

- name: work can stop on the loss signal
  steps:
    - do: idempotent
      with: {as: w, key: k, leaseMs: 1000}
      started: work
    - event: {event: working, of: w}
    - do: lost
      with: {of: w}
      started: lost
    - network: black-hole
    - await: lost
      within: 2000
      ok: {reason: NOT_RENEWED}
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1, lease: 60s}
      eventually: {claimed: {takenOver: true}}
    - network: pass
    - do: fail
      with: {of: w}
      ok: {}
    - await: work
      error: {kind: WORK}
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: CLAIM_STATE_IN_FLIGHT, attempt: "2"}}

- name: Complete timeout is NOT_STORED
  callTimeout: 2
  steps:
    - do: idempotent
      with: {as: w, key: k, leaseMs: 60000}
      started: work
    - event: {event: working, of: w}
    - network: black-hole
    - do: finish
      with: {of: w, response: {status: 201, headers: [], body: ""}}
      ok: {}
    - await: work
      within: 3500
      error: {kind: NOT_STORED}
    - network: pass
    # The client keeps retrying Complete in the background.
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: {$oneOf: [CLAIM_STATE_IN_FLIGHT, CLAIM_STATE_COMPLETED]}, attempt: "1"}}

- name: Complete is retried beyond the lease
  callTimeout: 2
  steps:
    - do: idempotent
      with: {as: w, key: k, leaseMs: 2000, onLeaseOver: MARK_UNCERTAIN}
      started: work
    - event: {event: working, of: w}
    - network: cut
    - do: finish
      with: {of: w, response: {status: 201, headers: [], body: ""}}
      ok: {}
    - await: work
      error: {kind: NOT_STORED}
    # Longer than one lease plus a last call.
    - pass: 5000
    - network: pass
    - direct: Claim
      with: {key: k, claimToken: somebody-elses-1}
      eventually: {replay: {response: {status: 201}}}

- name: oversized result is NOT_STORED
  steps:
    - do: idempotent
      with: {as: w, key: k}
      started: work
    - event: {event: working, of: w}
    - do: finish
      with: {of: w, response: {status: 201, headers: [], body: {$repeat: [AAAA, 400000]}}}
      ok: {}
    - await: work
      error: {kind: NOT_STORED}
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: CLAIM_STATE_COMPLETED, attempt: "1"}}

- name: retry resumes from a checkpoint
  env: {CLAIMLOCK_TENANT: ""}
  steps:
    - do: idempotent
      with: {as: w, key: order-1001}
      started: work
    - event: {event: working, of: w, checkpoint: ""}
    - do: checkpoint
      with: {of: w, data: {$bytes: page 7}}
      ok: {outcome: saved}
    - do: downstreamKey
      with: {of: w, name: payment}
      ok: {key: 43419f9ed987f5b9909d09ac6e4526033cb426a2956d22173958a8eed84acae1}
    - do: fail
      with: {of: w}
      ok: {}
    - await: work
      error: {kind: WORK}
    - do: idempotent
      with: {as: x, key: order-1001}
      started: again
    - event: {event: working, of: x, attempt: 2, checkpoint: {$bytes: page 7}}
    - do: downstreamKey
      with: {of: x, name: payment}
      ok: {key: 43419f9ed987f5b9909d09ac6e4526033cb426a2956d22173958a8eed84acae1}

- name: spent token runs no work
  steps:
    - do: idempotent
      with: {as: w, key: k, token: one-execution-0001}
      started: work
    - event: {event: working, of: w}
    - do: fail
      with: {of: w, effect: NONE}
      ok: {}
    - await: work
      error: {kind: WORK}
    - do: idempotent
      with: {as: x, key: k, token: one-execution-0001}
      ok: {outcome: lost, reason: RELEASED}
    - noEvent: {of: x}

# This is what the console and `claims resolve --value` store.
- name: retry gets the value that an operator stored
  steps:
    - do: begin
      with: {as: c, key: k, onLeaseOver: MARK_UNCERTAIN}
      ok: {outcome: claimed, fencingToken: {$save: fence}}
    - do: abandon
      with: {of: c, effect: UNKNOWN}
      ok: {outcome: abandoned}
    - direct: ResolveClaim
      with:
        key: k
        fencingToken: "${fence}"
        reason: it was charged
        complete: {headers: [{name: content-type, value: {$bytes: application/json}}], body: {$bytes: '{"id": "ch-é", "items": [true]}'}}
      ok: {resolved: true}
    - do: replayValue
      with: {key: k, onLeaseOver: MARK_UNCERTAIN}
      ok: {value: {id: ch-é, items: [true]}}
