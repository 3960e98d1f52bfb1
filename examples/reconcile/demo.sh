#!/usr/bin/env bash
# Three workers fail after saving a request ID. Reconciliation completes one claim, forgets one and leaves one.
set -euo pipefail
claimlock=$(realpath "$(command -v "${CLAIMLOCK_BIN:-claimlock}")")
cd "$(dirname "${BASH_SOURCE[0]}")"
scope=demo-$$-$RANDOM

charge() { # order, command
    "$claimlock" once "$1" --scope "$scope" --uncertain -- sh -c "$2" "$claimlock"
}
expect() { # exit code, command...
    local code=0
    "${@:2}" || code=$?
    [[ $code == "$1" ]] || { echo "expected exit code $1, got $code: ${*:2}" >&2 && exit 1; }
}

# shellcheck disable=SC2016 # The worker's shell expands the variables.
worker='if [ -z "${RETRY:-}" ]; then
    echo "req-$CLAIMLOCK_KEY" | "$0" renew claim "$CLAIMLOCK_KEY" --token "$CLAIMLOCK_TOKEN" --checkpoint - >/dev/null
    exit 1
fi
echo charged now'
for order in paid pending unpaid; do expect 1 charge "$order" "$worker"; done

expect 79 "$claimlock" claims reconcile --scope "$scope" --min-age 0s -- ./check_payment.py

export RETRY=1
[[ $(charge paid "$worker") == '{"charge": "ch-42"}' ]]
[[ $(charge unpaid "$worker") == 'charged now' ]]
expect 79 charge pending "$worker"

"$claimlock" claims resolve pending --scope "$scope" --forget --yes --reason 'end of the demo'
echo 'as it should be'
