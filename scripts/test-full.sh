#!/usr/bin/env bash
# Runs make targets, then prints their results and fails if any failed. Usage: test-full.sh COMMIT TARGET...
set -uo pipefail
trap 'exit 130' INT
logs=target/test-full status=0
mkdir -p $logs
rows=("Commit $1" "" "| Part | Result | Duration |" "|---|---|---|")
for part in "${@:2}"; do
    SECONDS=0 result=passed
    if ! make --no-print-directory --keep-going "$part" 2>&1 | tee "$logs/$part.log"; then
        result=failed status=1
    elif grep -q '^SKIPPED ' "$logs/$part.log"; then
        result=skipped
    fi
    rows+=("$(printf '| %-18s | %-7s | %3d min %02d s |' "$part" $result $((SECONDS / 60)) $((SECONDS % 60)))")
done
printf '%s\n' "" "${rows[@]}" | tee $logs/summary.md
exit $status
