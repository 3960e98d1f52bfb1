#!/usr/bin/env bash
# Three workers fail after calling the provider. Reconciliation completes one claim, forgets one and leaves one.
set -euo pipefail
claimlock=$(realpath "$(command -v "${CLAIMLOCK_BIN:-claimlock}")")
cd "$(dirname "${BASH_SOURCE[0]}")"
scope=demo-$$-$RANDOM
CHARGES=$(mktemp)
export CHARGES
trap 'rm -f "$CHARGES"' EXIT
echo id,request_id,status >"$CHARGES"

charge() { # order, command
    "$claimlock" once "$1" --scope "$scope" -- sh -c "$2" "$claimlock"
}
expect() { # exit code, command...
    local code=0
    "${@:2}" || code=$?
    [[ $code == "$1" ]] || { echo "expected exit code $1, got $code: ${*:2}" >&2 && exit 1; }
}

# shellcheck disable=SC2016 # The worker's shell expands the variables.
worker='if [ -z "${RETRY:-}" ]; then
    reference=$("$0" claims get "$CLAIMLOCK_KEY" --scope "$CLAIMLOCK_SCOPE" --call charge | sed -n "s/^reference  *//p")
    echo "ch-$CLAIMLOCK_KEY,$reference,$CLAIMLOCK_KEY" >>"$CHARGES"
    exit 1
fi
echo charged now'
# Each order is named after the status of its charge.
for order in succeeded pending failed; do expect 1 charge "$order" "$worker"; done

expect 79 "$claimlock" claims reconcile --scope "$scope" --call charge --min-age 0s -- ./check_payment.py

export RETRY=1
[[ $(charge succeeded "$worker") == '{"charge": "ch-succeeded"}' ]]
[[ $(charge failed "$worker") == 'charged now' ]]
expect 79 charge pending "$worker"

"$claimlock" claims resolve pending --scope "$scope" --forget --yes --reason 'end of the demo'
echo 'as it should be'
