#!/usr/bin/env bash
# Runs every example against a Claimlock of its own, and tells which came out as it should.
#
#   examples/run-all.sh [NAME...]    all of them, or those named
#
# Needs what the examples need (README.md), and a built service: CLAIMLOCK_BIN, or target/debug/claimlock. Python is
# $PYTHON, python3 unless set. Whatever it starts listens on 127.0.0.1, on free ports, and is ended.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

service=${CLAIMLOCK_BIN:-../target/debug/claimlock}
python=${PYTHON:-python3}
# Seconds that one example may take.
BOUND=360

declare -A commands=(
    [hand-written]="node hand-written/run.js"
    [moving-page]="node hand-written/check-page.js"
    [payments-express]="node payments-express/demo.js"
    [claims-fastapi]="$python claims-fastapi/demo.py"
    [webhook-receiver]="node webhook-receiver/demo.js"
    [queue-consumer]="$python queue-consumer/demo.py"
    [queue-bullmq]="node queue-bullmq/demo.js"
    [nightly-job]="node nightly-job/demo.js"
    [storm]="$python storm/demo.py"
    [gateway-php]="$python gateway-php/demo.py"
    [own-transaction]="$python own-transaction/demo.py"
    [election]="$python election/demo.py"
    [exactly-once]="$python exactly-once/demo.py"
    [reconcile]="reconcile/demo.sh"
)
names=("$@")
if [[ ${#names[@]} -eq 0 ]]; then
    names=(moving-page hand-written payments-express claims-fastapi webhook-receiver queue-consumer nightly-job storm gateway-php
        own-transaction reconcile queue-bullmq election exactly-once)
fi

folder=$(mktemp -d)
pid=
running=
clean_up() {
    local tries
    # It hands the signal on to all that it started.
    [[ -z $running ]] || kill "$running" 2>/dev/null || true
    if [[ -n $pid ]]; then
        # Asked again and again, as a signal is lost that comes before the program has begun.
        for ((tries = 0; tries < 150; tries++)); do
            kill "$pid" 2>/dev/null || break
            sleep 0.1
        done
        kill -KILL "$pid" 2>/dev/null || true
    fi
    rm -rf "$folder"
}
trap clean_up EXIT
trap 'exit 130' INT TERM

: >"$folder/serves"
env -u CLAIMLOCK_BIN "$service" serve --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 --data-dir "$folder/data" --log-level warn \
    --store-timeout 10s \
    >"$folder/serves" 2>"$folder/log" &
pid=$!
for ((tries = 0; tries < 600; tries++)); do
    address=$(sed -n 's/^claimlock serves gRPC on \([^ ]*\) .*/\1/p' "$folder/serves")
    [[ -z $address ]] || break
    kill -0 "$pid" 2>/dev/null || break
    sleep 0.1
done
if [[ -z $address ]]; then
    echo "the service did not start:" >&2
    cat "$folder/log" >&2
    exit 1
fi
export CLAIMLOCK_ENDPOINT=http://$address CLAIMLOCK_BIN=$service

passed=0
failed=0
for name in "${names[@]}"; do
    if [[ -z ${commands[$name]:-} ]]; then
        echo "no such example: $name" >&2
        exit 2
    fi
    echo "== $name"
    read -ra command <<<"${commands[$name]}"
    # In the background, so that a signal to this script is not kept waiting for the example.
    timeout --kill-after=10 "$BOUND" "${command[@]}" </dev/null &
    running=$!
    if wait "$running"; then
        passed=$((passed + 1))
    else
        echo "FAILED: $name (exit code $?)"
        failed=$((failed + 1))
    fi
    running=
done
echo "examples: $passed passed, $failed failed"
[[ $failed -eq 0 ]]
