# The safe defaults of docs/reference/client-contract.md.

- name: claim without a policy is refused
  steps:
    - {do: begin, with: {as: c, key: k, onLeaseOver: null}, error: {kind: INVALID}}
    - {do: idempotent, with: {as: w, key: k, onLeaseOver: null}, error: {kind: INVALID}}
    - noEvent: {of: w}
    - {direct: GetClaim, with: {key: k}, ok: {claim: {$absent: true}}}

- name: null scope is refused
  steps:
    - {do: begin, with: {as: c, key: k, scope: null}, error: {kind: INVALID}}
    - {do: idempotent, with: {as: w, key: k, scope: null}, error: {kind: INVALID}}
    - {do: begin, with: {as: c, key: k, scope: None}, error: {kind: INVALID}}
    - {do: begin, with: {as: c, key: k, scope: undefined}, error: {kind: INVALID}}
    - {direct: GetClaim, with: {key: k}, ok: {claim: {$absent: true}}}
    # An empty or omitted scope is shared.
    - {do: begin, with: {as: c, key: k, scope: ""}, ok: {outcome: claimed}}
    - {do: begin, with: {as: d, key: k}, ok: {outcome: in_flight}}

- name: downstream key needs a tenant
  steps:
    - {do: begin, with: {as: c, key: k}, ok: {outcome: claimed}}
    - {do: downstreamKey, with: {of: c, name: payment}, error: {kind: INVALID}}

- name: only first caller gets credentials
  steps:
    - {do: idempotent, with: {as: w, key: k}, started: work}
    - event: {event: working, of: w}
    - do: finish
      with:
        of: w
        response: &secret
          status: 200
          headers: [[Set-Cookie, s=1], [X-A, "1"], [authorization, Bearer t], [X-Auth-Token, t]]
          body: ""
      ok: {}
    - {await: work, ok: {outcome: done, replayed: false, response: {headers: {$length: 4}}}}
    - {do: begin, with: {as: c, key: handle}, ok: {outcome: claimed}}
    - {do: complete, with: {of: c, response: *secret}, ok: {outcome: completed}}
    - {direct: Claim, with: {key: k}, ok: {replay: {response: {headers: {$length: 1}}}}}
    - {direct: Claim, with: {key: handle}, ok: {replay: {response: {headers: {$length: 1}}}}}

- name: stored credentials are not replayed
  steps:
    - {direct: Claim, with: {key: k, claimToken: somebody-elses-1}, ok: {claimed: {$present: true}}}
    - direct: Complete
      with:
        key: k
        claimToken: somebody-elses-1
        response: {status: 200, headers: [{name: Set-Cookie, value: {$bytes: s=1}}, {name: X-A, value: {$bytes: "1"}}]}
      ok: {completed: {$present: true}}
    - {do: idempotent, with: {as: w, key: k}, ok: {outcome: done, replayed: true, response: {headers: [[X-A, "1"]]}}}
    - {do: begin, with: {as: c, key: k}, ok: {outcome: replay, response: {headers: [[X-A, "1"]]}}}

- name: renewed lease has a lock delay
  alsoOnQuorum: true
  steps:
    - {do: tryLock, with: {as: a, resource: renewed, leaseMs: 3000}, ok: {outcome: acquired}}
    - {do: lockAll, with: {as: g, resources: [{resource: group}], leaseMs: 3000}, ok: {outcome: acquired}}
    - {do: lead, with: {as: l, resource: leader, leaseMs: 3000}, started: campaign}
    - event: {event: working, of: l}
    - {do: tryLock, with: {as: b, resource: ends, leaseMs: 3000, endOnClose: true}, ok: {outcome: acquired}}
    - {do: tryLock, with: {as: c, resource: zero, leaseMs: 3000, lockDelayMs: 0}, ok: {outcome: acquired}}
    - {do: tryLock, with: {as: d, resource: fixed, leaseMs: 3000, renew: false}, ok: {outcome: acquired}}
    - {direct: AcquireLock, with: {resource: adopted, lockToken: handed-over-token, lease: 3s}, ok: {acquired: {$present: true}}}
    - {do: adopt, with: {as: e, ticket: "lock1:default:exclusive:3000:handed-over-token:adopted", renew: true}, ok: {outcome: acquired}}
    - driver: kill
    - {direct: GetLock, with: {resource: ends}, eventually: {lock: {freeIn: {$above: 5000}}}}
    - {direct: GetLock, with: {resource: renewed}, eventually: &delayed {lock: {freeIn: {$all: [{$above: 0}, {$atMost: 5000}]}}}}
    - {direct: GetLock, with: {resource: group}, eventually: *delayed}
    - {direct: GetLock, with: {resource: leader}, eventually: *delayed}
    - {direct: GetLock, with: {resource: adopted}, eventually: *delayed}
    - {direct: GetLock, with: {resource: zero}, within: 3500, eventually: {lock: {$absent: true}}}
    - {direct: GetLock, with: {resource: fixed}, within: 3500, eventually: {lock: {$absent: true}}}

- name: default lock delay fits a quorum
  alsoOnQuorum: true
  steps:
    # The quorum's limit is 60 s.
    - {do: tryLock, with: {as: a, resource: longest, leaseMs: 60000}, ok: {outcome: acquired}}
    - {do: tryLock, with: {as: b, resource: extended}, ok: {outcome: acquired}}
    - {do: renew, with: {of: b, leaseMs: 60000}, ok: {outcome: renewed}}

- name: holder cannot forge a log line
  steps:
    - direct: AcquireLock
      with: {resource: r, lockToken: somebody-elses-1, holder: "a\nERROR forged\r\e[2J\u2028"}
      ok: {acquired: {$present: true}}
    - do: withLock
      with: {as: w, resource: r}
      error:
        kind: HELD
        message: {$not: {$oneOf: [{$contains: "\n"}, {$contains: "\r"}, {$contains: "\e"}, {$contains: "\u2028"}]}}

- name: token needs TLS beyond loopback
  env: {CLAIMLOCK_ENDPOINT: "http://127.0.0.1:1,http://claimlock.invalid:7420", CLAIMLOCK_CREDENTIAL: s3cret}
  refused: true
  steps:
    - {exits: 2, stderr: {$all: [{$contains: CLAIMLOCK_INSECURE}, {$not: {$contains: s3cret}}]}}

- name: insecure allows a token without TLS
  env: {CLAIMLOCK_ENDPOINT: "http://claimlock.invalid:7420", CLAIMLOCK_CREDENTIAL: s3cret, CLAIMLOCK_INSECURE: "true"}
  steps:
    - {do: close, ok: {}}
    - exits: 0
