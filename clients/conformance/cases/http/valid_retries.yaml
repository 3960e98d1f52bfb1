# A retry may differ from the first request in its credentials, its multipart boundary and the encodings that it accepts.

- case: early rejection frees the key
  steps:
    - each:
        requests:
          - { headers: { X-Limit: "401" }, expect: { status: 401, not_ours: true } }
          - { headers: { X-Limit: "429" }, expect: { status: 429, not_ours: true } }
          - { to: /orders/uncertain, headers: { X-Limit: "401" }, expect: { status: 401, not_ours: true } }
          - { to: /orders/uncertain, headers: { X-Limit: "429" }, expect: { status: 429, not_ours: true } }
    - send: { as: first, expect: { fresh: 201, headers: { X-Taken-Over: "false" } } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: handler's rejection follows the policy
  needs: sees-handler
  steps:
    - each:
        requests:
          - { key: a, to: /orders/uncertain, do: refuse=401, expect: { status: 401, not_ours: true } }
          - { key: a, to: /orders/uncertain, expect: { problem: uncertain } }
          - { key: b, to: /orders/uncertain, do: refuse=429, expect: { status: 429, not_ours: true } }
          - { key: b, to: /orders/uncertain, expect: { problem: uncertain } }
          - { key: c, do: refuse=429, expect: { status: 429, not_ours: true } }
          - { key: c, expect: { fresh: 201, headers: { X-Taken-Over: "true" } } }
    - check: { runs: { a: 1, b: 1, c: 2 } }

- case: late rejection keeps the key
  steps:
    - each:
        expect: { status: 401 }
        and_again: true
        requests: [{ key: a, do: checkpoint;refuse=401 }, { key: b, do: status=401 }]
    - send: { to: /orders/uncertain, key: c, do: checkpoint;refuse=429, expect: { status: 429 } }
    - send: { to: /orders/uncertain, key: c, expect: { problem: uncertain } }
    - send: { to: /orders/uncertain, key: d, do: status=429, expect: { status: 429 } }
    - send: { to: /orders/uncertain, key: d, expect: { problem: uncertain } }
    - check: { runs: { a: 1, b: 1, c: 1, d: 1 } }

- case: rejection keeps takeover flag
  steps:
    - send: { do: throw, expect: { status: 500 } }
    - send: { headers: { X-Limit: "401" }, expect: { status: 401 } }
    - send: { expect: { fresh: 201, headers: { X-Taken-Over: "true" } } }

- case: status setting covers rejections
  steps:
    - send: { to: /orders/keep-errors, do: refuse=401, as: first, expect: { status: 401 } }
    - send: { to: /orders/keep-errors, expect: { replay: first } }
    - send: { to: /orders/drop-4xx, key: dropped, do: refuse=401, expect: { status: 401 } }
    - send: { to: /orders/drop-4xx, key: dropped, expect: { fresh: 201, headers: { X-Taken-Over: "true" } } }

- case: form is compared by content
  steps:
    - send:
        form: &upload
          boundary: first
          parts:
            - &note { name: note, text: grüße }
            - &scan { name: scan, filename: ä.pdf, type: application/pdf, fill: 300000, text: a }
        as: first
        expect: { fresh: 201 }
    - send: { form: { boundary: second, parts: [*note, *scan] }, chunked: 4093, expect: { replay: first } }
    - send: { form: { boundary: third, parts: [*scan, *note] }, expect: { replay: first } }
    - claim: { form: *upload, by_parts: true, expect: replay }
    - each:
        expect: { problem: mismatch }
        requests:
          - form: { boundary: first, parts: [*note] }
          - form: { boundary: first, parts: [*note, *scan, *note] }
          - form: { boundary: first, parts: [{ name: note, text: other }, *scan] }
          - form: { boundary: first, parts: [*note, { name: scan, filename: ä.pdf, type: application/pdf, fill: 300000, text: b }] }
          - form: { boundary: first, parts: [*note, { name: scan, filename: b.pdf, type: application/pdf, fill: 300000, text: a }] }
          - form: { boundary: first, parts: [*note, { name: scan, filename: ä.pdf, type: image/png, fill: 300000, text: a }] }
    - check: { runs: { k: 1 } }

- case: repeated form field order matters
  steps:
    - send: { form: { boundary: b, parts: [{ name: via, text: a }, { name: via, text: b }] }, expect: { fresh: 201 } }
    - send: { form: { boundary: b, parts: [{ name: via, text: b }, { name: via, text: a }] }, expect: { problem: mismatch } }

- case: 0.1.0 form fingerprint replays
  steps:
    - claim: { form: &small { boundary: b, parts: [*note] }, as: small, expect: claimed }
    - send: { form: *small, expect: { problem: in-flight } }
    - complete: { of: small, status: 201, text: small }
    - send: { form: *small, expect: { replayed: true, text: small } }
    - claim: { key: large, form: *upload, digest: true, as: large, expect: claimed }
    - complete: { of: large, status: 201, text: large }
    - send: { key: large, form: *upload, expect: { replayed: true, text: large } }
    - check: { runs: { k: 0, large: 0 } }

- case: replay honours Accept-Encoding
  steps:
    - send: { do: gzip, headers: { Accept-Encoding: gzip }, as: first, expect: { fresh: 201, headers: { Content-Encoding: gzip } } }
    - each:
        expect: { replay: first }
        requests: [{ headers: { Accept-Encoding: "br, GZIP;q=0.5" } }, { headers: { Accept-Encoding: "*" } }]
    - each:
        expect:
          replayed: true
          headers: { Content-Encoding: none }
          json: { order: "${order}", item: tea, amount: 3, by: anonymous }
        requests: [{ headers: { Accept-Encoding: identity } }, { headers: { Accept-Encoding: "gzip;q=0, *" } }, {}]
    - check: { runs: { k: 1 } }

- case: CORS headers are per request
  in_process: CORS support
  steps:
    - send:
        to: /orders/cors
        headers: { Origin: "https://a.example" }
        expect: { fresh: 201, headers: { Access-Control-Allow-Origin: "https://a.example" } }
    - send:
        to: /orders/cors
        headers: { Origin: "https://b.example" }
        expect: { status: 201, replayed: true, headers: { Access-Control-Allow-Origin: "https://b.example" } }
    - send:
        to: /orders/cors
        headers: { Origin: "https://b.example" }
        json: { item: tea, amount: 4 }
        expect: { problem: mismatch, headers: { Access-Control-Allow-Origin: "https://b.example" } }
    - check: { runs: { k: 1 } }
