#!/usr/bin/env bash
# What others notice of a tenant that calls at 20 times the rate of its quota, in one run on a service of its own, everything on this
# machine: prints the p99 of another tenant's claims beside it, as medians, and their ratio to the p99 beside one that keeps to its rate,
# which is to be 1.5 at most.
#
#   benches/quotas/run.sh            a minute or two
#   benches/quotas/run.sh --check    the same, and fails where that ratio is above 1.5
#   benches/quotas/run.sh --try      the same with so little of each that the figures mean nothing
#
# The loud one asks again whatever it is told, as no client of ours would. Needs redis-server and jq. CLAIMLOCK names a program to measure
# in place of this folder's own; ROUNDS, SECONDS_EACH and RATE, of the quota, can be set too.
set -euo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" = --try ]; then ROUNDS=1 SECONDS_EACH=1; fi
readonly ROUNDS=${ROUNDS:-9} SECONDS_EACH=${SECONDS_EACH:-3} RATE=${RATE:-100}
readonly MOST=1.5
if [ -z "${CLAIMLOCK:-}" ]; then
  cargo build --release --quiet --locked
  CLAIMLOCK=$PWD/target/release/claimlock
fi

# shellcheck source=benches/servers.sh
source benches/servers.sh
printf '[tenants.loud]\ncalls-per-second = %s\n' "$RATE" >"$dir/settings.toml"
start_claimlock "$CLAIMLOCK" --config "$dir/settings.toml"

bench() { # tenant, calls a second, seconds
  "$CLAIMLOCK" bench claim --endpoint "$endpoint" --tenant "$1" --rate "$2" --in-flight 100 --duration "$3s" --warm-up 1s -o json
}
beside() { # name of the sample, tenant, calls a second
  # Over its quota its calls fail, which is what it is there for.
  bench "$2" "$3" $((SECONDS_EACH + 1)) >"$dir/loud" || true &
  local loud=$!
  bench quiet 200 "$SECONDS_EACH" | jq .calls.claim.p99Us >>"$dir/$1"
  wait "$loud"
  echo "  $1: $(tail -n 1 "$dir/$1") µs, beside $(jq -r '"\(.perSecond | round) claims a second and \(.failed) that failed"' "$dir/loud")" >&2
}
for _ in $(seq "$ROUNDS"); do
  beside at-its-rate loud "$RATE"
  beside 20-times-its-rate loud $((20 * RATE))
  beside 20-times-without-quota unlimited $((20 * RATE))
done

median() { sort -g "$dir/$1" | awk '{ all[NR] = $1 } END { print (all[int((NR + 1) / 2)] + all[int(NR / 2) + 1]) / 2 }'; }
for situation in at-its-rate 20-times-its-rate 20-times-without-quota; do
  awk -v what="$situation" -v p99="$(median "$situation")" -v base="$(median at-its-rate)" \
    'BEGIN { printf "%-24s p99 %6.0f µs  %5.2f\n", what, p99, p99 / base }'
done
if [ "${1:-}" = --check ]; then
  awk -v p99="$(median 20-times-its-rate)" -v base="$(median at-its-rate)" -v most="$MOST" \
    'BEGIN { printf "%.2f beside one at 20 times its rate; at most %.1f is asked\n", p99 / base, most; exit p99 / base > most }'
fi
