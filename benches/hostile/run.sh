#!/usr/bin/env bash
# What callers notice of peers that mean harm: p99 of their calls beside a flood of resets, and beside half-open connections, by
# p99 without, taken by turns in one run on servers of its own. Each is to be 2 at most.
#
#   benches/hostile/run.sh           about a minute
#   benches/hostile/run.sh --check   the same, and fails where a ratio is above 2
#
# Needs redis-server, python3 and jq. CLAIMLOCK names a program to measure in place of this folder's own; ROUNDS, SECONDS_EACH,
# RATE (claims a second), FLOODING and HALF_OPEN (connections) can be set too. Whoever means harm has a machine of its own, and
# so runs here with the lowest priority.
set -euo pipefail
cd "$(dirname "$0")/../.."
readonly ROUNDS=${ROUNDS:-5} SECONDS_EACH=${SECONDS_EACH:-3} RATE=${RATE:-1000} FLOODING=${FLOODING:-8} HALF_OPEN=${HALF_OPEN:-1000}
readonly MOST=2

if [ -z "${CLAIMLOCK:-}" ]; then
  cargo build --release --quiet --locked --target-dir target
  CLAIMLOCK=$PWD/target/release/claimlock
fi
ulimit -n "$(ulimit -Hn)"

# shellcheck source=benches/servers.sh
source benches/servers.sh
start_claimlock "$CLAIMLOCK"

measure() { # what it is a sample of
  "$CLAIMLOCK" bench claim --endpoint "$endpoint" --rate "$RATE" --in-flight 1000 --duration "${SECONDS_EACH}s" --warm-up 1s \
    -o json >"$dir/bench.json"
  jq -e '.failed == 0' "$dir/bench.json" >/dev/null || { echo "calls failed beside $1:" >&2; cat "$dir/bench.json" >&2; exit 1; }
  jq '.calls.claim.p99Us' "$dir/bench.json" | tee -a "$dir/$1.p99" | sed "s/^/  $1: p99 in µs: /" >&2
}
beside() { # resets or half-open, connections
  start hostile nice -n 19 python3 benches/hostile/hostile.py "$1" "${endpoint#http://}" "$2"
  await hostile grep -q opened "$dir/hostile.out"
  measure "$1"
  stop hostile
  sed -n '2s/^/    /p' "$dir/hostile.out" >&2
  cat "$dir/hostile.log" >&2
}
median() { sort -n "$dir/$1.p99" | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

for round in $(seq "$ROUNDS"); do
  echo "round $round of $ROUNDS" >&2
  measure nobody
  beside resets "$FLOODING"
  beside half-open "$HALF_OPEN"
done

over=0
for kind in resets half-open; do
  awk -v kind="$kind" -v with="$(median "$kind")" -v without="$(median nobody)" -v most="$MOST" 'BEGIN {
    ratio = with / without
    printf "p99 beside %-10s %5.2f times p99 without (%d µs, %d µs); at most %d is asked\n", kind ":", ratio, with, without, most
    exit ratio > most
  }' || over=1
done
if [ "${1:-}" = --check ]; then exit "$over"; fi
