# The first request runs the handler, and every retry gets the same response.

- case: first request runs the handler
  steps:
    - send:
        user: anna
        expect:
          fresh: 201
          json: { order: "${order}", item: tea, amount: 3, by: anna }
          headers:
            Location: /orders/${order}
            Set-Cookie: session=${order}; Path=/
            Cache-Control: no-store
            X-Attempt: "1"
            X-Taken-Over: "false"
            X-Downstream: any
    - check: { runs: { k: 1 } }

- case: retry gets the stored response
  steps:
    - send: { as: first, expect: { fresh: 201 } }
    - send: { expect: { replay: first } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: replay omits credentials and hop headers
  steps:
    - send: { as: first, do: hop;credential, expect: { fresh: 201, headers: { Set-Cookie: any, Authorization: any } } }
    - send:
        expect:
          replay: first
          headers: { Set-Cookie: none, Authorization: none, X-Hop: none, Proxy-Authenticate: none }
    - check: { runs: { k: 1 } }

- case: stored credentials are not replayed
  steps:
    - claim: { as: theirs, expect: claimed }
    - complete: { of: theirs, status: 201, headers: [[Authorization, Bearer t], [X-Auth-Token, t], [X-A, "1"]], text: done }
    - send: { expect: { status: 201, replayed: true, headers: { Authorization: none, X-Auth-Token: none, X-A: "1" } } }

- case: gateway's host digest is not replayed
  in_process: shared keys for different hosts
  steps:
    - claim: { as: theirs, expect: claimed }
    - complete: { of: theirs, status: 201, headers: [[claimlock-host-sha256, "00"]], text: done }
    - send: { expect: { status: 201, replayed: true, headers: { claimlock-host-sha256: none } } }

- case: transient headers are not stored
  steps:
    - send: { as: first, do: hop;credential, expect: { fresh: 201 } }
    - claim:
        expect: replay
        response:
          same_body_as: first
          status: 201
          headers:
            Location: /orders/${order}
            X-Order: ${order}
            Cache-Control: no-store
            Set-Cookie: none
            Authorization: none
            Connection: none
            X-Hop: none
            Keep-Alive: none
            Proxy-Authenticate: none
            Transfer-Encoding: none
            Content-Length: none
            Date: none
            Idempotency-Replayed: none

- case: repeated header is replayed
  steps:
    - send: { as: first, do: twice, expect: { fresh: 201, headers: { Link: any } } }
    - send: { expect: { replay: first } }

- case: empty 204 is replayed
  steps:
    - send: { as: first, do: empty, expect: { fresh: 204, length: 0 } }
    - send: { expect: { replay: first, length: 0 } }
    - check: { runs: { k: 1 } }

- case: binary body is replayed
  steps:
    - send:
        as: first
        do: binary
        expect: { fresh: 201, length: 256, pattern: true, headers: { Content-Type: application/octet-stream } }
    - send: { expect: { replay: first, length: 256, pattern: true } }

- case: streamed response is replayed
  steps:
    - send: { as: first, do: stream, expect: { fresh: 201, text: "one of ${order},two of ${order},three of ${order}" } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: PATCH is protected
  steps:
    - send: { as: first, method: PATCH, to: /orders/patch, expect: { fresh: 201 } }
    - send: { method: PATCH, to: /orders/patch, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: 303 redirect is stored
  steps:
    - send: { as: first, do: status=303, expect: { fresh: 303 } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: empty request runs once
  steps:
    - send: { as: first, empty: true, expect: { fresh: 201 } }
    - send: { empty: true, expect: { replay: first } }
    - send: { expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }

- case: chunking keeps the fingerprint
  steps:
    - send: { as: first, chunked: 5, expect: { fresh: 201, json: { order: "${order}", item: tea, amount: 3, by: anonymous } } }
    - send: { expect: { replay: first } }
    - send: { chunked: 3, text: '{"item":"tea","amount":4}', expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }

- case: response restored from a reference
  in_process: storeAs callback
  steps:
    - send: { as: first, to: /orders/reference, expect: { fresh: 201, headers: { Set-Cookie: any } } }
    - claim:
        operation: POST /orders/reference
        expect: replay
        response: { json: { order: "${order}" } }
    # Headers derived from the claim are not restored, because a replay holds no claim.
    - send:
        to: /orders/reference
        expect:
          status: 201
          replayed: true
          same_body_as: first
          same_headers: { as: first, names: [Location, X-Order, Cache-Control] }
          headers: { Content-Type: any, Set-Cookie: none }
    - check: { runs: { k: 1 } }

- case: connection stays reusable
  # An unread body or a wrong Content-Length would break the next request.
  steps:
    - each:
        one_connection: true
        requests:
          - { keys: [], fill: 300000, expect: { problem: key-missing } }
          - { as: first, expect: { fresh: 201 } }
          - { expect: { replay: first } }
          - { json_fill: 400000, expect: { problem: mismatch } }
          - { key: s, as: streamed, do: stream, expect: { fresh: 201 } }
          - { key: s, expect: { replay: streamed } }
          - { key: e, as: empty, do: empty, expect: { fresh: 204, length: 0 } }
          - { key: e, expect: { replay: empty } }
          - { key: b, do: big=1500000, expect: { fresh: 201, length: 1500000, pattern: true } }
          - { key: b, expect: { problem: response-gone } }
          - { method: HEAD, to: /orders/1, expect: { status: 200, length: 0 } }
          - { key: t, do: throw, expect: { status: 500, not_ours: true } }
          - { key: c, chunked: 7, as: last, expect: { fresh: 201 } }
          - { key: c, expect: { replay: last } }
