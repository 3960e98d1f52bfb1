# Every stored state: `write` creates it with one version of the server, and `read` checks it with another.
#
# A step is [RPC, holder, request, expected response]. The entry's name is the key or resource, and the holder selects the
# token. Patterns are those of clients/conformance/README.md. A recorded `write` cannot change: add a state to a new group.

claims:
  in flight:
    write:
      - [Claim, a, {holder: pod-a, lease: 3600s, operation: charge}, &granted {claimed: {fencingToken: {$save: fence}}}]
      - &checkpoint [RenewClaim, a, {checkpoint: {$bytes: step 2}, checkpointSequence: 2}, {renewed: {}}]
    read:
      - [Claim, b, {operation: charge}, {inFlight: {holder: pod-a, attempt: "1", leaseLeft: {$all: [{$above: 3400000}, {$atMost: 3601000}]}}}]
      - [RenewClaim, a, {checkpoint: {$bytes: step 1}, checkpointSequence: 1}, {renewed: {fencingToken: "${fence}"}}]
      - [Claim, a, {operation: charge}, {claimed: {alreadyHeld: true, checkpoint: {$bytes: step 2}}}]
      - &complete
        - Complete
        - a
        - response: &response {status: 201, headers: [{name: link, value: AP8=}, {name: link, value: Lw==}], body: AAH+/w==}
        - completed: {}
      - [Claim, b, {operation: charge}, &replay {replay: {response: *response}}]
  completed with a JSON fingerprint:
    write:
      - [Claim, a, {operation: charge, retention: 7200s, jsonBody: {$bytes: '{"b": 1.0, "a": "é"}'}}, *granted]
      - *complete
    read:
      - [Claim, b, {operation: charge, jsonBody: {$bytes: '{"a":"\u00e9","b":1}'}}, *replay]
      - [Claim, b, {operation: charge, jsonBody: {$bytes: '{}'}}, {mismatch: {operation: charge}}]
      - *complete
      - [GetClaim, "", {}, {claim: {fencingToken: "${fence}", retentionLeft: {$all: [{$above: 7000000}, {$atMost: 7201000}]}}}]
  completed with a body fingerprint and a large response:
    write:
      - [Claim, a, {body: AAE=}, *granted]
      - [Complete, a, &large {response: {status: 200, body: {$bytes: {$repeat: [large, 1000]}}}}, {completed: {}}]
    read:
      - [Claim, b, {body: AAE=}, {replay: *large}]
      - [Claim, b, {body: AAI=}, {mismatch: {}}]
  completed with a digest and no response:
    write:
      - [Claim, a, &digest {fingerprint: {$bytes: {$repeat: [d, 32]}}}, *granted]
      - [Complete, a, {}, {completed: {}}]
    read:
      - [Claim, b, *digest, &empty {replay: {response: null, attempt: "1"}}]
      - [Claim, b, {}, {mismatch: {}}]
  "escaped {name}/100%":
    write:
      - [Claim, a, &scoped {tenant: shop, scope: "user/{1}"}, *granted]
      - [Complete, a, {tenant: shop, scope: "user/{1}", response: *response, responseRetention: 3600s}, {completed: {}}]
    read:
      - [Claim, b, *scoped, *replay]
      - [ListClaims, "", {tenant: shop}, {claims: [{scope: "user/{1}", key: "escaped {name}/100%"}]}]
  response expired:
    write:
      - &claim [Claim, a, {lease: 3600s}, *granted]
      - [Complete, a, {response: *response, responseRetention: 0.001s}, {completed: {}}]
    read:
      - [Claim, b, {}, *empty]
  response erased:
    write:
      - *claim
      - *complete
      - [ResolveClaim, "", {fencingToken: "${fence}", reason: test, eraseResponse: {}}, {resolved: true}]
    read:
      - [Claim, b, {}, *empty]
  retention expired:
    write:
      - *claim
      - [Complete, a, {retention: 1s}, {completed: {}}]
    read:
      - [Claim, a, {}, *empty]
      - &fresh [Claim, b, {}, {claimed: {takenOver: false, fencingToken: {$above: "${fence}"}}}]
  lease expired:
    write:
      - &brief [Claim, a, {lease: 0.001s, onLeaseOver: LEASE_OVER_POLICY_TAKE_OVER}, *granted]
    read:
      - [GetClaim, "", {}, {claim: {state: CLAIM_STATE_LEASE_OVER}}]
      - &takeover [Claim, b, {wait: 5s, lease: 3600s}, {claimed: {takenOver: true, attempt: "2", fencingToken: {$above: "${fence}"}}}]
  taken over:
    write: [*brief, *takeover]
    read:
      - [Complete, a, {}, {lost: {reason: LOSS_REASON_TAKEN_OVER}}]
      - [Claim, b, {}, {claimed: {alreadyHeld: true, takenOver: true, attempt: "2"}}]
  uncertain after its lease:
    write:
      - [Claim, a, {holder: pod-a, lease: 0.001s, onLeaseOver: LEASE_OVER_POLICY_MARK_UNCERTAIN}, *granted]
    read:
      - [Claim, b, {}, {uncertain: {holder: pod-a}}]
      - &resolve [ResolveClaim, "", {fencingToken: "${fence}", reason: test, complete: *response}, {resolved: true}]
  uncertain after Abandon:
    write:
      - &strict [Claim, a, {onLeaseOver: LEASE_OVER_POLICY_MARK_UNCERTAIN}, *granted]
      - *checkpoint
      - &unknown [Abandon, a, {effect: ABANDON_EFFECT_UNKNOWN, reason: timeout}, {abandoned: {}}]
    read:
      - [Claim, b, {}, {uncertain: {checkpoint: {$bytes: step 2}}}]
      - [GetClaim, "", {}, {claim: {state: CLAIM_STATE_UNCERTAIN, abandonReason: timeout}}]
  abandoned with unknown effect:
    write: [[Claim, a, {onLeaseOver: LEASE_OVER_POLICY_TAKE_OVER}, *granted], *unknown]
    read: [*unknown, *takeover]
  abandoned with no effect:
    write:
      - *claim
      - *checkpoint
      - [Abandon, a, {effect: ABANDON_EFFECT_NONE, keepCheckpoint: true}, {abandoned: {}}]
    read:
      - [Claim, a, {}, &released {lost: {reason: LOSS_REASON_RELEASED}}]
      - [Claim, b, {}, {claimed: {takenOver: false, checkpoint: {$bytes: step 2}}}]
  completed by an operator:
    write: [*strict, *unknown, *resolve]
    read:
      - [Claim, b, {}, *replay]
  forgotten by an operator:
    write:
      - *strict
      - *unknown
      - [ResolveClaim, "", {fencingToken: "${fence}", reason: test, forget: {}}, {resolved: true}]
    read:
      - [Complete, a, {}, {lost: {}}]
      - *fresh

# These also pass when the record is lost.
receipts:
  receipt:
    write:
      - [Claim, a, {lease: 3600s, body: AAE=}, {claimed: {receipt: {$save: receipt}}}]
    read:
      - [Complete, a, {response: *response, receipt: "${receipt}"}, {completed: {}}]
      - [Claim, b, {body: AAE=}, *replay]

locks:
  "exclusive {name}/100%":
    write:
      - &acquire [AcquireLock, a, {holder: pod-a, lease: 3600s}, &acquired {acquired: {fencingToken: {$save: fence}}}]
    read:
      - [AcquireLock, b, {}, {held: {holders: [{holder: pod-a, fencingToken: "${fence}", mode: LOCK_MODE_EXCLUSIVE}]}}]
      - [ListLocks, "", {resourcePrefix: exclusive}, {locks: [{resource: "exclusive {name}/100%"}]}]
      - [RenewLock, a, {}, {renewed: {fencingToken: "${fence}", leaseLeft: {$above: 3400000}}}]
      - &release [ReleaseLock, a, {}, {released: {}}]
      - &next [AcquireLock, b, {}, {acquired: {fencingToken: {$above: "${fence}"}}}]
  released:
    write: [*acquire, *release]
    read: [*release, [AcquireLock, a, {}, *released], *next]
  released within hold_at_least:
    write: [[AcquireLock, a, {holdAtLeast: 3600s}, *acquired], *release]
    read:
      - [AcquireLock, b, {}, {held: {holders: []}}]
      - [GetLock, "", {}, {lock: {freeIn: {$above: 3400000}}}]
  expired within lock_delay:
    write:
      - [AcquireLock, a, {lease: 1s, lockDelay: 60s}, *acquired]
    read:
      - [AcquireLock, b, {}, {held: {holders: []}}]
      - [RenewLock, a, {}, {lost: {reason: LOSS_REASON_LEASE_OVER}}]
  expired:
    write:
      - [AcquireLock, a, {lease: 1s}, *acquired]
    read: [*next, [RenewLock, a, {}, {lost: {reason: LOSS_REASON_TAKEN_OVER}}]]
  released by an operator:
    write: [*acquire, [ForceReleaseLock, "", {reason: test}, {releasedHolders: 1}]]
    read: [[RenewLock, a, {}, {lost: {reason: LOSS_REASON_FORCED}}], *next]

# A quorum does not support these.
shared locks:
  shared with a limit:
    write:
      - [AcquireLock, a, {mode: LOCK_MODE_SHARED, lease: 3600s, maxHolders: 2}, *acquired]
      - [AcquireLock, b, &shared {mode: LOCK_MODE_SHARED, lease: 3600s}, *acquired]
    read:
      - [AcquireLock, c, *shared, {held: {holders: {$length: 2}}}]
      - *release
      - [AcquireLock, c, *shared, *acquired]

# These groups are only for format version 1, which rounded long numbers and had no index of open claims.
v1 fingerprints:
  long fraction:
    write:
      - [Claim, a, &fraction {lease: 3600s, jsonBody: {$bytes: '{"n":1.000000000000000001}'}}, *granted]
    read:
      # The control: only a fingerprint of the rounded number matches this one.
      - [Claim, b, {jsonBody: {$bytes: '{"n":1}'}}, {inFlight: {}}]
      - [Claim, b, *fraction, {inFlight: {}}]
      - [Claim, a, *fraction, {claimed: {alreadyHeld: true}}]
      - *complete
      - [Claim, b, *fraction, *replay]
      - [Claim, b, {jsonBody: {$bytes: '{"n":2.000000000000000001}'}}, {mismatch: {}}]
  long integer:
    write:
      - [Claim, a, &integer {jsonBody: {$bytes: '{"n": 1234567890123456789, "a": 1.0}'}}, *granted]
      - *complete
    read:
      - [Claim, b, *integer, *replay]
      - [Claim, b, {jsonBody: {$bytes: '{"n": 1234567890123456788, "a": 1.0}'}}, {mismatch: {}}]

v1 open claims:
  unindexed:
    write:
      - &lapsing [Claim, a, {lease: 0.001s, onLeaseOver: LEASE_OVER_POLICY_MARK_UNCERTAIN}, *granted]
    read:
      - [ListUncertainClaims, "", {}, {claims: [{claim: {key: unindexed}, etag: {$save: etag}}]}]
      - [ResolveInspectedClaim, "", {etag: "${etag}", reason: test, forget: {}}, {resolved: true}]
      - *fresh
  unindexed and completed late:
    write: [*lapsing, [Claim, b, {wait: 5s}, {uncertain: {}}], *complete]
    read:
      - [Claim, b, {}, *replay]

# These groups need format version 3. Their fixtures are recorded with --compress-responses and --ledger-cache-ttl.
v3 claims:
  compressed:
    write: [*claim, [Complete, a, *large, {completed: {}}]]
    read: [[Claim, b, {}, {replay: *large}], [Complete, a, *large, {completed: {}}]]
  indexed and extended:
    write:
      - *strict
      - *unknown
      - [InspectClaim, "", {}, {claim: {etag: {$save: etag}}}]
      - [ResolveInspectedClaim, "", {etag: "${etag}", reason: test, extend: 3600s}, {resolved: true}]
    read:
      - [ListUncertainClaims, "", {keyPrefix: indexed and}, {claims: [{etag: "${etag}"}]}]
      - [ResolveInspectedClaim, "", {etag: "${etag}", reason: test, complete: *response}, {resolved: true}]
      - [ListUncertainClaims, "", {keyPrefix: indexed and}, {claims: []}]
  renewed after its lease:
    write:
      - [Claim, a, {lease: 0.001s, onLeaseOver: LEASE_OVER_POLICY_MARK_UNCERTAIN}, *granted]
      - [Claim, b, {wait: 5s}, {uncertain: {}}]
      - *checkpoint
    read:
      - [ListUncertainClaims, "", {keyPrefix: renewed}, {claims: [{lateChange: LATE_CHANGE_BY_HOLDER}]}]

v3 quorum locks:
  forced after its release:
    write: [[AcquireLock, a, {holdAtLeast: 3600s}, *acquired], *release, [ForceReleaseLock, "", {reason: test}, {}]]
    read: [*release, *next]

# These groups need format version 4. Their fixtures are recorded with --record-data-loss.
v4 claims:
  # Applications store both values, and derive references from the identity.
  identified:
    write:
      - - Claim
        - a
        - &order {scope: anna, operation: charge, lease: 3600s, onLeaseOver: LEASE_OVER_POLICY_TAKE_OVER, jsonBody: {$bytes: '{"cents": 4200}'}}
        - claimed: {identity: {$save: identity}, requestDigest: {$save: digest}}
    read:
      - [Claim, a, *order, &identified {claimed: {identity: "${identity}", requestDigest: "${digest}"}}]
      - [Abandon, a, {scope: anna, effect: ABANDON_EFFECT_UNKNOWN}, {abandoned: {}}]
      - [Claim, b, *order, *identified]
  # An etag also identifies the recorded losses.
  inspected after a data loss:
    write: [*strict, *unknown, [InspectClaim, "", {}, {claim: {etag: {$save: etag}}}]]
    read: [[ResolveInspectedClaim, "", {etag: "${etag}", reason: test, forget: {}}, {resolved: true}], *fresh]

v4 quorum locks:
  renewed:
    write: [*acquire, &renew [RenewLock, a, {}, {renewed: {fencingToken: "${fence}"}}]]
    read: [*renew, *release, *next]

# This group needs format version 7.
v7 locks:
  traced:
    traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01
    write: [*acquire]
    read:
      - &traced [GetLock, "", {}, {lock: {holders: [{holder: pod-a, traceId: 0af7651916cd43dd8448eb211c80319c}]}}]
      - *renew
      - *traced
      - *release
      - *next
