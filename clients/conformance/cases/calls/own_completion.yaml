# The holder has completed its claim in SQL: docs/guides/complete-in-your-transaction.md. tests/system/effects covers renewals, with a real ledger.

- name: holder's SQL completion succeeds
  standIn:
    Claim: &claimed [response: {claimed: {claimToken: one-execution-0001, fencingToken: "1", attempt: 1, leaseLeft: 300s}}]
    Complete: [&own {response: {lost: {reason: LOSS_REASON_COMPLETED, completedByHolder: true}}}]
  steps:
    - &begin {do: begin, with: {as: c, key: k}, ok: {outcome: claimed}}
    - {do: complete, with: {of: c, response: &created {status: 201, headers: [], body: ""}}, ok: {outcome: completed}}
    - {do: idempotent, with: {as: w, key: other}, started: work}
    - event: {event: working, of: w}
    - {do: finish, with: {of: w, response: *created}, ok: {}}
    - {await: work, ok: {outcome: done, replayed: false, response: {status: 201}}}

- name: conflicting second Complete is lost
  standIn:
    Claim: *claimed
    Complete: [status: {code: INTERNAL}, *own]
  steps:
    - *begin
    - {do: complete, with: {of: c, response: *created}, error: {kind: DEFECT}}
    - {do: complete, with: {of: c, response: {status: 500, headers: [], body: ""}}, ok: {outcome: lost, reason: COMPLETED}}
