# A key is bound to one request: its method, path, query and body.

- case: different body is a mismatch
  steps:
    - send: { as: first, expect: { fresh: 201 } }
    - send: { json: { item: tea, amount: 4 }, expect: { problem: mismatch } }
    - send: { expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: different path is a mismatch
  steps:
    - send: { as: first, expect: { fresh: 201 } }
    - send: { to: /orders/optional, expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }

- case: different query is a mismatch
  steps:
    - send: { to: "/orders?currency=EUR", as: first, expect: { fresh: 201 } }
    - send: { to: "/orders?currency=USD", expect: { problem: mismatch } }
    - send: { to: /orders, expect: { problem: mismatch } }
    - send: { to: "/orders?currency=EUR", expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: query is compared verbatim
  steps:
    - send: { to: "/orders?a=1&b=%20", as: first, expect: { fresh: 201 } }
    - check: { claim: { operation: "POST /orders?sha256:9191f4930051f043f447034618321467" } }
    - send: { to: "/orders?b=%20&a=1", expect: { problem: mismatch } }
    - send: { to: "/orders?a=1&b=+", expect: { problem: mismatch } }

- case: different route is a mismatch
  steps:
    - send: { method: PATCH, to: /orders/patch, expect: { fresh: 201 } }
    - send: { method: POST, to: /orders, expect: { problem: mismatch } }

- case: mismatch while in flight
  steps:
    - send: { as: first, do: "gate=g-${id}", background: true }
    - until: { runs: { k: 1 } }
    - send: { json: { item: coffee, amount: 1 }, expect: { problem: mismatch } }
    - gate: g
    - answer: { of: first, expect: { fresh: 201 } }
    - check: { runs: { k: 1 } }

- case: JSON is canonicalized
  steps:
    - send: { text: '{"item":"tea","amount":3}', type: application/json, as: first, expect: { fresh: 201 } }
    - send: { text: "{ \"amount\" : 3,\n  \"item\" : \"tea\" }\n", type: application/json, expect: { replay: first } }
    - send: { text: '{"amount":3.0,"item":"\u0074ea"}', type: application/json, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: JSON is compared deeply
  steps:
    - send: { text: '{"item":{"b":[1,2],"a":null},"amount":3}', as: first, expect: { fresh: 201 } }
    - send: { text: '{"amount":3,"item":{"a":null,"b":[1,2]}}', expect: { replay: first } }
    - send: { text: '{"amount":3,"item":{"a":null,"b":[2,1]}}', expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }

- case: JSON is detected by content type
  steps:
    - each:
        expect: { status: 201 }
        requests:
          - { text: '{"item":"tea","amount":3}', type: application/json, key: plain }
          - { text: '{"item":"tea","amount":3}', type: "application/json; charset=utf-8", key: charset }
          - { text: '{"item":"tea","amount":3}', type: "Application/JSON", key: upper }
          - { text: '{"item":"tea","amount":3}', type: application/vnd.orders+json, key: suffix }
    - each:
        expect: { status: 201, replayed: true }
        requests:
          - { text: '{"amount": 3, "item": "tea"}', type: application/json, key: plain }
          - { text: '{"amount": 3, "item": "tea"}', type: "application/json; charset=utf-8", key: charset }
          - { text: '{"amount": 3, "item": "tea"}', type: "Application/JSON", key: upper }
          - { text: '{"amount": 3, "item": "tea"}', type: application/vnd.orders+json, key: suffix }
    - check: { runs: { plain: 1, charset: 1, upper: 1, suffix: 1 } }

- case: non-JSON body is compared bytewise
  steps:
    - send: { text: '{"item":"tea","amount":3}', type: text/plain, as: first, expect: { fresh: 201 } }
    - send: { text: '{"item":"tea","amount":3}', type: text/plain, expect: { replay: first } }
    - send: { text: '{"amount":3,"item":"tea"}', type: text/plain, expect: { problem: mismatch } }
    - send: { text: '{"item":"tea","amount":3}', type: application/json, expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }

- case: binary body is compared bytewise
  steps:
    - send: { fill: 70000, as: first, expect: { fresh: 201, json: { order: "${order}", item: null, amount: 70000, by: anonymous } } }
    - send: { fill: 70000, expect: { replay: first } }
    - send: { fill: 69999, expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }

- case: body over 256 KiB is hashed
  steps:
    - send: { fill: 300000, as: first, expect: { fresh: 201, json: { order: "${order}", item: null, amount: 300000, by: anonymous } } }
    - send: { fill: 300000, expect: { replay: first } }
    - send: { fill: 300000, last_byte: 255, expect: { problem: mismatch } }
    - claim: { fill: 300000, digest: true, expect: replay, response: { same_body_as: first } }
    - check: { runs: { k: 1 } }

- case: JSON over 256 KiB is hashed
  steps:
    - send: { json_fill: 300000, as: first, expect: { fresh: 201 } }
    - send: { json_fill: 300000, expect: { replay: first } }
    - claim: { json_fill: 300000, digest: true, expect: replay, response: { same_body_as: first } }
    - check: { runs: { k: 1 } }

- case: 256 KiB body is sent unhashed
  steps:
    - send: { fill: 262144, as: first, key: raw, expect: { fresh: 201 } }
    - claim: { fill: 262144, key: raw, expect: replay, response: { same_body_as: first } }
    - send: { json_fill: 262144, as: second, key: json, expect: { fresh: 201 } }
    - claim: { json_fill: 262144, key: json, expect: replay, response: { same_body_as: second } }
    - send: { fill: 262145, as: third, key: over, expect: { fresh: 201 } }
    - claim: { fill: 262145, digest: true, key: over, expect: replay, response: { same_body_as: third } }

- case: 3 MB request runs once
  steps:
    - send: { fill: 3000000, as: first, expect: { fresh: 201, json: { order: "${order}", item: null, amount: 3000000, by: anonymous } } }
    - send: { fill: 3000000, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: gRPC client sees the same claim
  steps:
    - send: { user: anna, as: first, expect: { fresh: 201 } }
    - check: { claim: { user: anna, operation: POST /orders, state: completed, attempt: 1, response_status: 201 } }
    - claim: { user: anna, text: '{ "amount": 3, "item": "tea" }', expect: replay, response: { status: 201, same_body_as: first } }
    - claim: { user: anna, json: { item: tea, amount: 4 }, expect: mismatch }

- case: gRPC client's result is replayed
  steps:
    - claim: { as: theirs, expect: claimed }
    - complete: { of: theirs, status: 202, headers: [[Content-Type, text/plain], [X-Made-By, another]], text: done elsewhere }
    - send:
        expect:
          status: 202
          text: done elsewhere
          replayed: true
          headers: { Content-Type: text/plain, X-Made-By: another, X-Order: none }
    - check: { runs: { k: 0 } }

- case: long operation is hashed
  steps:
    - send: { to: "/orders?note=${long:300}", as: first, expect: { fresh: 201 } }
    - check: { claim: { operation: "POST sha256:${sha256:/orders?note=${long:300}}" } }
    - send: { to: "/orders?note=${long:300}", expect: { replay: first } }
    - send: { to: "/orders?note=${long:301}", expect: { problem: mismatch } }
    - check: { runs: { k: 1 } }
