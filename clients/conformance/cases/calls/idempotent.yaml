# Work that is done once: the one function that does it all.

- name: work is done once, and its result replayed to the byte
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

- name: work that somebody else does is in flight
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

- name: who waits for work that somebody else does gets its result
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

- name: a key that was used for other work is a mismatch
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

- name: work that throws is abandoned with an effect that nobody knows, and then taken over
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

- name: work that throws without an effect is done anew, and is nobody's that took over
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

- name: work that throws under MARK_UNCERTAIN is uncertain to whoever comes next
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

- name: work that takes longer than its lease keeps its claim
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

- name: work whose claim was taken over meanwhile is told so, and its result is not stored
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

- name: work that is told of the loss of its claim can end before it is done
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

- name: work whose result cannot be stored is told so, and its claim stands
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
    # A client may go on storing it.
    - direct: GetClaim
      with: {key: k}
      ok: {claim: {state: {$oneOf: [CLAIM_STATE_IN_FLIGHT, CLAIM_STATE_COMPLETED]}, attempt: "1"}}

- name: work whose result is larger than the service keeps is told so, and never done again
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

- name: a checkpoint of an attempt that failed, and its downstream keys, are those of the next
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

- name: a token that was given and is spent does no work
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
