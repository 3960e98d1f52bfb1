# Keys are scoped to the user who sent them.

- case: keys are scoped per user
  steps:
    - send: { user: anna, as: hers, expect: { fresh: 201 } }
    - send: { user: bert, as: his, expect: { fresh: 201, other_order_than: hers } }
    - send: { user: anna, expect: { replay: hers } }
    - send: { user: bert, expect: { replay: his } }
    - check: { runs: { k: 2 } }

- case: no mismatch across users
  steps:
    - send: { user: anna, expect: { fresh: 201 } }
    - send: { user: bert, json: { item: coffee, amount: 9 }, as: his, expect: { fresh: 201 } }
    - send: { user: bert, json: { item: coffee, amount: 9 }, expect: { replay: his } }

- case: users do not block each other
  steps:
    - send: { user: anna, do: "gate=g-${id}", as: hers, background: true }
    - until: { runs: { k: 1 } }
    - send: { user: bert, expect: { fresh: 201 } }
    - gate: g
    - answer: { of: hers, expect: { fresh: 201 } }
    - check: { runs: { k: 2 } }

- case: overlong scope is rejected
  steps:
    - send: { user: "${long:300}", expect: { problem: misconfigured } }
    - check: { runs: { k: 0 } }

- case: null or object scope is rejected
  steps:
    - each:
        expect: { problem: misconfigured }
        requests:
          - { user: None }
          - { user: "null" }
          - { user: undefined }
          - { user: "NaN" }
          - { user: <nil> }
          - { user: AnonymousUser }
          - { user: "[object Object]" }
          - { user: "user:[object Promise]" }
          - { user: "<shop.User object at 0x7f3a5c0d1e50>" }
          - { user: undefined, to: /orders/open }
    - check: { runs: { k: 0 } }

- case: ordinary user IDs are scopes
  steps:
    - each:
        expect: { fresh: 201 }
        and_again: true
        requests: [{ user: "42" }, { user: "0" }, { user: "auth0|5f7c" }, { user: nullman }, { user: jörg }, { user: jürg }]
    - check: { runs: { k: 6 }, claim: { user: "42", state: completed } }

- case: hashed scope cannot be spoofed
  steps:
    - send: { user: "utf8-sha256:00", expect: { fresh: 201 } }
    - check: { claim: { user: "utf8-sha256:${sha256:utf8-sha256:00}", state: completed } }

- case: authentication runs first
  in_process: access to the application's authentication
  steps:
    - send: { to: /orders/private, expect: { status: 401, not_ours: true } }
    - send: { to: /orders/private, user: anonymous, as: first, expect: { fresh: 201 } }
    - send: { to: /orders/private, expect: { status: 401, not_ours: true } }
    - send: { to: /orders/private, user: bert, expect: { fresh: 201, other_order_than: first } }
    - send: { to: /orders/private, user: anonymous, expect: { replay: first } }
    - check: { runs: { k: 2 } }
