# The rules of docs/reference/middleware.md for marks on one route, and for 307 and 308.

- case: marked PUT and DELETE are protected
  steps:
    - each:
        expect: { fresh: 201 }
        and_again: true
        requests:
          - { key: put, method: PUT, to: /orders/marked, json: { item: tea, amount: 3 } }
          - { key: delete, method: DELETE, to: /orders/marked, json: { item: tea, amount: 3 } }
    - send: { method: PUT, to: /orders/marked, keys: [], json: { item: tea, amount: 3 }, expect: { problem: key-missing } }
    - check: { runs: { put: 1, delete: 1 } }

- case: every write with a key is protected
  steps:
    - each:
        expect: { fresh: 201 }
        and_again: true
        requests:
          - { key: put, method: PUT, to: /orders/any, json: { item: tea, amount: 3 } }
          - { key: delete, method: DELETE, to: /orders/any, json: { item: tea, amount: 3 } }
    - send: { method: DELETE, to: /orders/any, keys: [], json: { item: tea, amount: 3 }, expect: { status: 201, not_ours: true } }
    - check: { runs: { put: 1, delete: 1 } }

- case: handler's 307 is stored
  steps:
    - each:
        expect: { status: 307, headers: { Location: /receipt } }
        and_again: true
        requests: [{ key: a, do: refuse=307 }, { key: b, to: /orders/uncertain, do: refuse=307 }]
    - check: { runs: { a: 1, b: 1 } }

- case: 308 after a checkpoint is stored
  steps:
    - send: { do: checkpoint;refuse=308, as: first, expect: { status: 308 } }
    - send: { expect: { replay: first } }

- case: redirected retry is replayed
  steps:
    - send: &slash { to: /orders/, expect: { status: 307, headers: { Location: /orders } } }
    - send: &moved { to: /orders/moved, expect: { status: 308, headers: { Location: /orders } } }
    - send: { as: first, expect: { fresh: 201, headers: { X-Taken-Over: "false" } } }
    - send: *slash
    - send: *moved
    - send: { expect: { replay: first } }
    - each:
        expect: { problem: mismatch }
        requests: [{ to: /orders/optional }, { to: /orders/optional }, { json: { item: tea, amount: 4 } }]
    - check: { runs: { k: 1 } }
