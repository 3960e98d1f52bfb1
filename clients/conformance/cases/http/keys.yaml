# The Idempotency-Key header: an RFC 8941 string, or the same key without quotes.

- case: missing required key is rejected
  steps:
    - send: { keys: [], expect: { problem: key-missing } }

- case: optional key may be omitted
  steps:
    - send: { keys: [], to: /orders/optional, as: first, expect: { fresh: 201, headers: { X-Attempt: none, Set-Cookie: any } } }
    - send: { keys: [], to: /orders/optional, expect: { fresh: 201, other_order_than: first } }

- case: optional key is honoured
  steps:
    - send: { to: /orders/optional, as: first, expect: { fresh: 201 } }
    - send: { to: /orders/optional, expect: { replay: first } }
    - check: { runs: { k: 1 } }

- case: malformed optional key is rejected
  steps:
    - send: { keys: ['"open-${id}'], to: /orders/optional, expect: { problem: key-malformed } }

- case: quoted and bare keys match
  steps:
    - send: { keys: ['"same-${id}"'], as: first, expect: { fresh: 201 } }
    - send: { keys: ['same-${id}'], expect: { replay: first } }
    - check: { runs: { same: 1 } }
    - send: { keys: ['bare-${id}'], as: second, expect: { fresh: 201 } }
    - send: { keys: ['"bare-${id}"'], expect: { replay: second } }
    - check: { runs: { bare: 1 } }

- case: number and token as bare keys
  steps:
    - send: { keys: ['42${id}'], as: number, expect: { fresh: 201 } }
    - send: { keys: ['"42${id}"'], expect: { replay: number } }
    - send: { keys: ['*token:/${id}'], as: token, expect: { fresh: 201 } }
    - send: { keys: ['"*token:/${id}"'], expect: { replay: token } }

- case: UUID key, quoted or bare
  steps:
    - send: { keys: ['8e03978e-40d5-43dd-bc93-${long:12}'], as: first, expect: { fresh: 201 } }
    - send: { keys: ['"8e03978e-40d5-43dd-bc93-${long:12}"'], expect: { replay: first } }

- case: escapes in a quoted key
  steps:
    - send: { keys: ['"a\"b\\c-${id}"'], as: first, expect: { fresh: 201 } }
    - send: { keys: ['"a\"b\\c-${id}"'], expect: { replay: first } }
    # The server receives the unescaped key.
    - check: { runs: { 'a"b\c': 1 } }
    - check: { claim: { key: 'a"b\c', state: completed } }

- case: delimiters in a quoted key
  steps:
    - send: { keys: ['"a b,c;d-${id}"'], as: first, expect: { fresh: 201 } }
    - send: { keys: ['"a b,c;d-${id}"'], expect: { replay: first } }
    - check: { runs: { 'a b,c;d': 1 } }

- case: key parameters are ignored
  steps:
    - send: { keys: ['"p-${id}";v=1'], as: first, expect: { fresh: 201 } }
    - send: { keys: ['"p-${id}"'], expect: { replay: first } }
    - send: { keys: ['"p-${id}"; a;b=?1; c="x;y"; d=1.5'], expect: { replay: first } }
    - check: { runs: { p: 1 } }

- case: key whitespace is trimmed
  steps:
    - send: { keys: ['  w-${id}  '], as: first, expect: { fresh: 201 } }
    - send: { keys: ['"w-${id}" '], expect: { replay: first } }
    - check: { runs: { w: 1 } }

- case: keys are case-sensitive
  steps:
    - send: { keys: ['case-${id}'], as: lower, expect: { fresh: 201 } }
    - send: { keys: ['CASE-${id}'], expect: { fresh: 201, other_order_than: lower } }

- case: key length limit is 255
  steps:
    - send: { keys: ['${long:255}'], as: first, expect: { fresh: 201 } }
    - send: { keys: ['"${long:255}"'], expect: { replay: first } }
    - check: { runs: { '${long:255}': 1 } }
    - send: { keys: ['${long:256}'], expect: { problem: key-malformed } }
    - send: { keys: ['"${long:256}"'], expect: { problem: key-malformed } }
    - check: { runs: { '${long:256}': 0 } }

- case: key length excludes escapes
  steps:
    - send: { keys: ['"\"\\${long:253}"'], as: first, expect: { fresh: 201 } }
    - send: { keys: ['"\"\\${long:253}"'], expect: { replay: first } }

- case: malformed keys are rejected
  steps:
    - each:
        expect: { problem: key-malformed }
        requests:
          # Empty keys, unbalanced quotes and invalid escapes.
          - keys: ['']
          - keys: ['""']
          - keys: ['"']
          - keys: ['"open-${id}']
          - keys: ['shut-${id}"']
          - keys: ['in"side-${id}']
          - keys: ['"wrong\escape-${id}"']
          - keys: ['back\slash-${id}']
          # Lists, and delimiters in a bare key.
          - keys: ['a-${id},b-${id}']
          - keys: ['"a-${id}", "b-${id}"']
          - keys: ['a-${id} b-${id}']
          - keys: ['a-${id};p=1']
          # Only valid parameters may follow a string.
          - keys: ['"a-${id}" b']
          - keys: ['"a-${id}"b']
          - keys: ['"a-${id}";']
          - keys: ['"a-${id}";P=1']
          - keys: ['"a-${id}";p="open']
          # Non-ASCII characters, and control characters that HTTP allows.
          - keys: ["\"caf\u00e9-${id}\""]
          - keys: ["caf\u00e9-${id}"]
          - keys: ["\"tab\t-${id}\""]
          - keys: ["tab\t-${id}"]

- case: repeated key header is rejected
  steps:
    - each:
        expect: { problem: key-malformed }
        requests:
          - keys: ['two-${id}', 'two-${id}']
          - keys: ['"two-${id}"', '"two-${id}"']
          - keys: ['"two-${id}"', '"three-${id}"']
    - check: { runs: { two: 0, three: 0 } }

- case: control characters are rejected
  # Most servers refuse it before the middleware sees it.
  steps:
    - each:
        expect: { status: 400 }
        requests:
          - keys: ["\"bell\u0007-${id}\""]
          - keys: ["bell\u0007-${id}"]
          - keys: ["\"delete\u007f-${id}\""]

- case: malformed key claims nothing
  steps:
    - send: { keys: ['m-${id};p=1'], expect: { problem: key-malformed } }
    - check: { runs: { m: 0, 'm-${id};p=1': 0 } }
    - check: { claim: { key: m, state: absent } }

- case: custom problem body
  in_process: problem body callback
  steps:
    - send: { to: /orders/shaped, keys: [], expect: { status: 400, json: { error: { code: key-missing } } } }
    - claim: { operation: POST /orders/shaped, expect: claimed }
    - send: { to: /orders/shaped, expect: { status: 409, json: { error: { code: in-flight } }, headers: { Retry-After: any } } }
    - send: { to: /orders/shaped, json: { item: coffee }, expect: { status: 422, json: { error: { code: mismatch } } } }
