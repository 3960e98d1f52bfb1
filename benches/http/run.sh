#!/usr/bin/env bash
# Compares JSON claims over HTTP/1.1 (wrk) with unary gRPC claims (claimlock bench), each with 256 in flight. Needs Linux and jq.
#
#   benches/http/run.sh BINARY [BASELINE_BINARY]    prints medians of ROUNDS; the baseline runs only gRPC
set -euo pipefail
readonly binary=${1:?the claimlock binary} ROUNDS=${ROUNDS:-7} SECONDS_EACH=${SECONDS_EACH:-4}
"$(dirname "$0")/../../scripts/install-needs.sh" server wrk
# shellcheck source=benches/servers.sh
source "$(dirname "$0")/../servers.sh"

cat >"$dir/load.lua" <<'LUA'
local count, template = 0, '{"scope":"bench","key":"%d","claimToken":"%032d","operation":"charge","lease":"30s","onLeaseOver":1,"body":"%s"}'
function request()
  count = count + 1
  return wrk.format("POST", nil, { ["Content-Type"] = "application/json" }, template:format(count, count, ("A"):rep(268)))
end
function response(_, _, body)
  if not body:find('^{"claimed"') then io.stderr:write(body, "\n") os.exit(1) end
end
function done(summary) print(summary.requests / summary.duration * 1e6) end
LUA
json() { wrk -t 1 -c 256 -d "${SECONDS_EACH}s" -s "$dir/load.lua" "$1/claimlock.v1.CoordinationService/Claim" | tail -n 1; }
grpc() {
  TOKIO_WORKER_THREADS=1 "$binary" bench claim --endpoint "$1" --in-flight 256 --warm-up 0s --duration "${SECONDS_EACH}s" -o json |
    jq .perSecond
}

measure() { # name, server binary, load
  local rate
  start_claimlock "$2" --data-dir "$(mktemp -dp "$dir")" --log-level error
  sleep 0.5
  rate=$("$3" "$endpoint")
  echo "[\"$1\", $rate, $(awk '{ print $14 + $15 }' "/proc/${pid[server]}/stat")]" >>"$dir/rounds"
}
for _ in $(seq "$ROUNDS"); do
  measure grpc "$binary" grpc
  measure json "$binary" json
  if [ -n "${2:-}" ]; then measure baseline "$2" grpc; fi
done
jq -sc --argjson ticks "$(($(getconf CLK_TCK) * SECONDS_EACH))" 'def median(f): map(f) | sort | .[length / 2 | floor] | round;
  group_by(.[0])[] | {name: .[0][0], perSecond: median(.[1]), serverCpuUs: median(.[2] / $ticks / .[1] * 1e6)}' "$dir/rounds"
