#!/usr/bin/env bash
# Compares Claimlock with alternatives, and optionally with a baseline build, interleaved in one run. Prints ratios of medians
# and any failed calls. A full run takes about 20 minutes, or twice that with a baseline, and draws docs/images/comparison.svg.
#
#   --baseline REF   also measures the server and clients of this commit (0.7.0 is 8f129467). A row has
#                    regressed if it is worse than the baseline's by more than TOLERANCE (0.2), which allows for noise
#   --check          fails if a row has regressed or a call failed
#   --only LIST      comma-separated: middleware (or express, fastapi, go, spring), unary, traces, pipeline, locks,
#                    one-caller, contended, kept-alive, waiters, memory
#   --no-rivals      skips etcd, ioredis, node-redlock and the no-op server, which `traces` needs
#   --try            a smoke test whose figures mean nothing
#
# CLAIMLOCK and BASELINE_CLAIMLOCK select prebuilt servers, which must have the same build profile. This runs no cargo build:
#
#   CLAIMLOCK=/path/to/new BASELINE_CLAIMLOCK=/path/to/old benches/compare/run.sh --baseline 8f129467 --no-rivals --only unary
#
# docs/performance.md describes the alternatives. Needs redis-server, redis-cli and jq, and `make clients`. Comparisons with etcd,
# Node.js, Go or Java are skipped if it is missing. ROUNDS (5) and SECONDS_EACH (3) set the duration.
set -euo pipefail
cd "$(dirname "$0")/../.."

parts=middleware,express,fastapi,go,spring,unary,traces,pipeline,locks,one-caller,contended,kept-alive,waiters,memory
only=''
is_try='' is_check='' no_rivals='' baseline=''
fail() { echo "$*" >&2; exit 2; }
while [ $# -gt 0 ]; do
  case $1 in
    --try)
      is_try=1 ROUNDS=1 SECONDS_EACH=1 LOCKS=1000 WAITERS=1000 CLAIMS=1000
      ;;
    --check) is_check=1 ;;
    --no-rivals) no_rivals=1 ;;
    --baseline)
      baseline=$(git rev-parse --quiet --verify --short=8 "${2:-}^{commit}") || fail "--baseline needs a commit; got '${2:-}'"
      shift
      ;;
    --only)
      only=${2:?one of $parts}
      for part in ${only//,/ }; do [[ ,$parts, == *,$part,* ]] || fail "no such part: $part; there are $parts"; done
      only=${only/middleware/express,fastapi,go,spring}
      shift
      ;;
    *) fail "no such flag: $1" ;;
  esac
  shift
done
readonly ROUNDS=${ROUNDS:-5} SECONDS_EACH=${SECONDS_EACH:-3}
readonly LOCKS=${LOCKS:-50000} WAITERS=${WAITERS:-10000} CLAIMS=${CLAIMS:-100000}
does() { # any of these parts
  local IFS='|'
  [[ -z $only || ,$only, =~ ,($*), ]]
}
compares() { [ -z "$no_rivals" ] && does "$@"; }

[[ -n $baseline || -z ${BASELINE_CLAIMLOCK:-} ]] || fail 'BASELINE_CLAIMLOCK needs --baseline, with the commit that it was built from'
[[ -z $no_rivals || ,$only, != *,traces,* ]] || fail 'traces exports to the no-op server; remove --no-rivals'
for binary in "${CLAIMLOCK:-}" "${BASELINE_CLAIMLOCK:-}"; do
  [ -z "$binary" ] || command -v "$binary" >/dev/null || fail "not an executable: $binary"
done
build() { cargo build --release --quiet --locked --target-dir target "$@"; }
if [ -z "${CLAIMLOCK:-}" ]; then
  build
  CLAIMLOCK=$PWD/target/release/claimlock
fi
if compares unary traces locks one-caller contended; then build --package rivals; fi
rivals=$PWD/target/release/rivals

# The middleware benchmarks add a variant if these are set.
unset BASELINE_SOURCE BASELINE_ENDPOINT BASELINE_PYTHON
checkouts=("$PWD")
if [ -n "$baseline" ]; then
  export BASELINE_SOURCE=$PWD/target/released/$baseline/source
  checkouts+=("$BASELINE_SOURCE")
  make --silent "target/released/$baseline/source" >&2
  if [ -z "${BASELINE_CLAIMLOCK:-}" ]; then
    BASELINE_CLAIMLOCK=target/released/$baseline/claimlock
    make --silent "$BASELINE_CLAIMLOCK" >&2
  fi
fi

# Runs a command for this build and for the baseline, which take turns to go first. `side` is the suffix of the names of
# each build's servers, Redis and samples.
side=''
both() {
  local side sides=('' ${baseline:+.baseline})
  if ((${round:-1} % 2 == 0)); then sides=(${baseline:+.baseline} ''); fi
  for side in "${sides[@]}"; do "$@"; done
}

dir=$(mktemp -d)
children=()
stop() {
  # Those that others depend on last.
  for ((i = ${#children[@]} - 1; i >= 0; i--)); do
    kill -TERM "${children[i]}" 2>/dev/null || true
    wait "${children[i]}" 2>/dev/null || true
  done
  rm -rf "$dir"
}
trap stop EXIT
trap 'exit 130' INT TERM
soon() { # a command that is to succeed within a minute
  for _ in $(seq 1200); do if "$@" >/dev/null 2>&1; then return; fi; sleep 0.05; done
  echo "in vain waited for: $*" >&2
  exit 1
}

# ---- Who is there

declare -A skipped
missing() { # rival, why
  [ -n "${skipped[$1]:-}" ] || echo "skipped: $1: $2" >&2
  skipped[$1]=$2
}
has() { [ -z "${skipped[$1]:-}" ]; }
if does express pipeline contended; then
  if ! command -v npm >/dev/null; then
    missing node 'needs Node.js and npm'
  elif [ benches/compare/node/package-lock.json -nt benches/compare/node/node_modules/.package-lock.json ]; then
    npm ci --prefix benches/compare/node --ignore-scripts --no-audit --no-fund >&2 || missing node 'npm could not install its packages'
  fi
fi

if does express pipeline && has node && [[ -n $baseline && ! -e $BASELINE_SOURCE/typescript-built ]]; then
  (cd "$BASELINE_SOURCE/clients/typescript" && npm ci --ignore-scripts --no-audit --no-fund && npm run --silent build) >&2
  touch "$BASELINE_SOURCE/typescript-built"
fi
if does fastapi; then
  python=$(benches/python-env.sh current "${PYTHON_CLIENT:-clients/python}")
  if [ -n "$baseline" ]; then
    BASELINE_PYTHON=$(benches/python-env.sh baseline "$BASELINE_SOURCE/clients/python")
    export BASELINE_PYTHON
  fi
fi
for checkout in "${checkouts[@]}"; do
  if does go; then
    CGO_ENABLED=0 go -C "$checkout/benches/compare/go" build -o "$checkout/target/go/middleware" . ||
      missing go "needs Go, and the benchmark in $checkout"
  fi
  if does spring; then
    mvn --batch-mode --quiet --file "$checkout/clients/java" --activate-profiles bench -DskipTests package >&2 ||
      missing java "needs JDK 25, Maven, and the benchmark in $checkout"
  fi
done

redis() { redis-cli -s "$dir/redis$side.sock" "$@"; }
start_redis() {
  mkdir "$dir/redis$side"
  # The append-only file is emptied often enough not to need a rewrite.
  redis-server --port 0 --unixsocket "$dir/redis$side.sock" --save '' --appendonly yes --auto-aof-rewrite-percentage 0 \
    --dir "$dir/redis$side" --logfile "$dir/redis$side/log" &
  children+=($!)
  soon redis PING
}
both start_redis

declare -A pid endpoint
serve() { # name, more settings of its environment
  local name=$1$side binary=${side:+$BASELINE_CLAIMLOCK}
  env "${@:2}" "${binary:-$CLAIMLOCK}" serve --redis-url "unix://$dir/redis$side.sock" --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 \
    >"$dir/$name.said" 2>"$dir/$name.log" &
  pid[$name]=$!
  children+=($!)
  soon grep -q ' and HTTP on ' "$dir/$name.said"
  endpoint[$name]=$(sed -n 's/.* gRPC on \([^ ]*\) and HTTP.*/http:\/\/\1/p' "$dir/$name.said")
  soon "$CLAIMLOCK" health --endpoint "${endpoint[$name]}"
}
metric() { # service, its line's beginning
  local http
  http=$(sed -n 's/.* and HTTP on \([0-9.]*:[0-9]*\).*/\1/p' "$dir/$1$side.said")
  curl --silent --fail "http://$http/metrics" | sed -n "s/^$2 //p"
}
both serve claimlock
if [ -n "$baseline" ]; then export BASELINE_ENDPOINT=${endpoint[claimlock.baseline]}; fi

if compares unary traces; then
  "$rivals" null --like "${endpoint[claimlock]}" >"$dir/null.said" &
  pid[null]=$!
  children+=($!)
  soon grep -q http "$dir/null.said"
  endpoint[null]=$(cat "$dir/null.said")
fi
if compares traces; then
  both serve traced OTEL_EXPORTER_OTLP_ENDPOINT="${endpoint[null]}" OTEL_EXPORTER_OTLP_PROTOCOL=grpc \
    OTEL_TRACES_SAMPLER=parentbased_traceidratio OTEL_TRACES_SAMPLER_ARG=0.01
fi

if [ -n "$no_rivals" ]; then
  skipped[etcd]=--no-rivals
elif does locks one-caller contended; then
  if command -v etcd >/dev/null; then
    endpoint[etcd]=http://127.0.0.1:$(scripts/reserve-port.sh $$)
    peers=http://127.0.0.1:$(scripts/reserve-port.sh $$)
    etcd --data-dir "$dir/etcd" --logger zap --log-level error --log-outputs "$dir/etcd.log" \
      --listen-client-urls "${endpoint[etcd]}" --advertise-client-urls "${endpoint[etcd]}" \
      --listen-peer-urls "$peers" --initial-advertise-peer-urls "$peers" --initial-cluster "default=$peers" &
    children+=($!)
    soon "$rivals" etcd --endpoint "${endpoint[etcd]}" --duration 0
  else
    missing etcd 'scripts/install-needs.sh etcd installs it'
  fi
fi

# ---- How it is measured

# What one measurement leaves behind is not to slow down the next.
empty() {
  redis --eval benches/compare/delete-data.lua >/dev/null
  redis CONFIG SET appendonly no >/dev/null
  redis CONFIG SET appendonly yes >/dev/null
  soon is_rewritten
}
is_rewritten() { redis INFO persistence | tr -d '\r' | grep -qx 'aof_rewrite_in_progress:0'; }
note() { tee -a "$dir/$1$side.samples" | sed "s/^/  $1$side: /" >&2; } # a sample, of what
failed() { tee -a "$dir/failures" | sed 's/^/  failed: /' >&2; } # a line that says what
bench() { # service, flags
  local status=0
  "$CLAIMLOCK" bench "${@:2}" --endpoint "${endpoint[$1$side]}" -o json | tee "$dir/answer" || status=$?
  # Some calls failed, and the figures are those of the others.
  if [ "$status" -eq 83 ]; then
    jq -r --arg bench "$1$side ${*:2}" '"\(.failed) of \(.done + .failed) at \($bench): \(.errors[0] | .code + ", " + .first)"' "$dir/answer" | failed
    status=0
  fi
  return "$status"
}
load() { # service, flags
  bench "$@" --duration "${SECONDS_EACH}s" --warm-up 1s
}
ticks() { awk '{ print $14 + $15 }' "/proc/${pid[$1$side]}/stat"; }
tick=$(getconf CLK_TCK)
costs() { # service, flags: calls a second, and the service's processor time for each in microseconds
  local before answer
  bench "$@" --duration 1s --warm-up 0s >/dev/null
  before=$(ticks "$1")
  answer=$(bench "$@" --duration "${SECONDS_EACH}s" --warm-up 0s)
  jq -r --argjson ticks "$(($(ticks "$1") - before))" --argjson tick "$tick" \
    '"\(.perSecond) \($ticks / $tick * 1e6 / .done)"' <<<"$answer"
}
resident() { awk '/^VmHWM:/ { print $2 / 1024 }' "/proc/${pid[$1$side]}/status"; }
busy() { # service, seconds: percent of one core
  local before
  before=$(ticks "$1")
  sleep "$2"
  awk "BEGIN { print ($(ticks "$1") - $before) / $tick / $2 * 100 }"
}
both_p50='.calls.acquire.p50Us + .calls.release.p50Us'

unary() { # service, its name in the figures
  empty
  read -r rate cost < <(costs "$1" claim --in-flight 256)
  echo "$rate" | note "$2"
  echo "$cost" | note "$2-cpu"
}

# ---- What is measured

round_of_unary() {
  both unary claimlock unary
  if compares unary traces; then unary null tonic; fi
  if compares traces; then both unary traced traced; fi
}
middleware() { # name, command: the latency and application CPU that each variant adds
  "${@:2}" "${endpoint[claimlock]}" "$dir/redis.sock" "$SECONDS_EACH" >"$dir/one"
  jq -r --arg name "$1" '
    def added($prefix): .bare as $bare | del(.bare, .cpu) | to_entries[]
      | "\($prefix)\({claimlock: "", baseline: ".baseline"}[.key] // "-" + .key) \(.value - $bare)";
    added($name), (.cpu // empty | added($name + "-cpu"))' "$dir/one" |
    while read -r name value; do note "$name" <<<"$value"; done
}
round_of_middleware() {
  if does express && has node; then middleware express node benches/compare/node/middleware.js; fi
  if does fastapi; then middleware fastapi "$python" benches/compare/python/run.py --middleware; fi
  if does go && has go; then middleware go target/go/middleware; fi
  if does spring && has java; then middleware spring benches/compare/java/middleware.sh; fi
}
throughput() { # name, flags
  empty
  load claimlock "${@:2}" | jq .perSecond | note "$1"
}
typescript() { # calls in flight
  local checkout=${side:+$BASELINE_SOURCE}
  empty
  node "${checkout:-.}/benches/compare/node/client.js" "${endpoint[claimlock$side]}" "$SECONDS_EACH" "$1" | note typescript
}
round_of_pipeline() {
  local in_flight=800
  both throughput pipeline claim --pipeline --in-flight $in_flight
  if compares pipeline && has node; then
    empty
    node benches/compare/node/claim.js "$dir/redis.sock" "$SECONDS_EACH" $in_flight | note ioredis
  fi
  if has node; then both typescript $in_flight; fi
}
etcd_load() { "$rivals" etcd --endpoint "${endpoint[etcd]}" --duration "$SECONDS_EACH" --warm-up 1 "$@"; }
lock_pairs() { both throughput "$1" lock --in-flight 128 "${@:2}"; } # name, flags
round_of_locks() {
  lock_pairs locks
  lock_pairs locks-pipeline --pipeline
  lock_pairs fresh --fresh
  lock_pairs fresh-pipeline --fresh --pipeline
  both redis CONFIG SET appendfsync always >/dev/null
  lock_pairs fsync
  lock_pairs fsync-pipeline --pipeline
  both redis CONFIG SET appendfsync everysec >/dev/null
  if has etcd; then
    etcd_load --in-flight 128 | jq .perSecond | note etcd
    etcd_load --in-flight 128 --fresh | jq .perSecond | note etcd-fresh
  fi
}
one_caller() { load claimlock lock --in-flight 1 | jq "$both_p50" | note one-caller; }
round_of_one-caller() {
  both one_caller
  if has etcd; then etcd_load --in-flight 1 | jq "$both_p50" | note etcd-one-caller; fi
}
contended() {
  load claimlock lock --contended 16 |
    jq -r '"\(.perSecond) \(.overtaken) \(.calls.acquire | .p999Us / .meanUs)"' >"$dir/one"
  read -r rate overtaken spread <"$dir/one"
  echo "$rate" | note contended
  echo "$overtaken" | note overtaken
  echo "$spread" | note spread
}
round_of_contended() {
  both contended
  if has etcd; then etcd_load --in-flight 16 --contended | jq .perSecond | note etcd-contended; fi
  if compares contended && has node; then
    node benches/compare/node/lock.js "$dir/redis.sock" "$SECONDS_EACH" 16 | note redlock
    node benches/compare/node/lock.js "${endpoint[claimlock]}" "$SECONDS_EACH" 16 | note typescript-contended
  fi
}

rounds_of() { # part
  local round status
  echo "$1, $ROUNDS rounds" >&2
  for round in $(seq "$ROUNDS"); do
    # Ends at the first command that fails, as it would not in a condition, and leaves the others to go on.
    set +e
    (set -e; "round_of_$1")
    status=$?
    set -e
    if [ "$status" -ne 0 ]; then echo "round $round of $1, which ended there with $status" | failed; fi
  done
}
measure() { if does "$1"; then rounds_of "$1"; fi; } # part
if does express fastapi go spring; then rounds_of middleware; fi
if does unary traces; then rounds_of unary; fi
measure pipeline
measure locks
measure one-caller
measure contended

# What stands still, each on a service that did nothing before.
counts() { [ "$(metric "$1" "$2")" -ge "$3" ]; }
standing() { # name, metric, how many, flags: what they cost while nothing changes
  echo "$1" >&2
  empty
  serve "$1"
  bench "$1" "${@:4}" >"$dir/one" &
  local load=$!
  soon counts "$1" "$2" "$3"
  busy "$1" 10 | note "$1-cpu"
  resident "$1" | note "$1-memory"
  wait "$load"
}
if does kept-alive; then
  both standing kept-alive 'claimlock_leases{kind="lock"}' "$LOCKS" keepalive --locks "$LOCKS" --lease 30s --duration 25s
fi
if does waiters; then
  both standing waiters claimlock_waiters "$WAITERS" wait --locks 1000 --waiters "$WAITERS" --duration 20s
fi

used() { redis INFO memory | tr -d '\r' | sed -n 's/^used_memory://p'; }
memory() {
  empty
  before=$(used)
  bench claimlock claim --complete --response 200 --retention 24h --count "$CLAIMS" --duration 10m --warm-up 0s >/dev/null
  echo $((($(used) - before) / CLAIMS)) | note memory
}
if does memory; then both memory; fi

# ---- What it came to

# One round out of turn is not made good by the others.
most_overtaken() { sort -g "$dir/overtaken$side.samples" | tail -n 1 >"$dir/most-overtaken$side.samples"; }
if [ -s "$dir/overtaken.samples" ]; then both most_overtaken || true; fi
median() { # prints nothing without samples
  [ -s "$dir/$1.samples" ] || return 0
  sort -g "$dir/$1.samples" | awk '{ all[NR] = $1 } END { print (all[int((NR + 1) / 2)] + all[int(NR / 2) + 1]) / 2 }'
}
# Each round starts new Express processes, whose CPU times differ by as much as Powertools adds. A median would pick one of them.
mean() { [ ! -s "$dir/$1.samples" ] || awk '{ sum += $1 } END { print sum / NR }' "$dir/$1.samples"; }
typical() { if [[ $1 == express-cpu* ]]; then mean "$1"; else median "$1"; fi; }
columns='%-52s %9s  %-16s %9s %7s %9s %7s  %s\n'
row() { # what, its samples, against whom, its samples or none, whether 'higher' or 'lower' is better
  [ -s "$dir/$2.samples" ] || return 0
  awk -v what="$1" -v this="$(typical "$2")" -v against="$3" -v other="$(typical "$4")" -v old="$(typical "$2.baseline")" \
    -v better="$5" -v tolerance="${TOLERANCE:-0.2}" -v columns="$columns" '
    function figure(n) { return n == "" ? "" : sprintf(n >= 100 ? "%.0f" : n >= 10 ? "%.1f" : "%.2f", n) }
    function ratio(n) { return n + 0 > 0 ? figure(this / n) : "" }
    BEGIN {
      regressed = old != "" && (better == "higher" ? this < old * (1 - tolerance) : this > old * (1 + tolerance))
      printf columns, what, figure(this), against, against != "" && other == "" ? "skipped" : figure(other), ratio(other),
        figure(old), ratio(old), regressed ? "REGRESSED" : ""
    }'
}
versions() {
  redis INFO server | tr -d '\r' | sed -n 's/^redis_version:/Redis /p' | tr -d '\n'
  if [ -n "${endpoint[etcd]:-}" ]; then etcd --version | sed -n 's/^etcd Version: /, etcd /p' | tr -d '\n'; fi
  if does express pipeline contended && has node; then printf ', Node.js %s' "$(node --version | tr -d v)"; fi
}
printf '\n%s, %s cores; %s; load %s\n' "$(date -u +%F)" "$(nproc)" "$(versions)" "$(cut -d' ' -f1-3 /proc/loadavg)"
# shellcheck disable=SC2059 # the format is a constant
printf "$columns" '' this against other ratio "$baseline" "${baseline:+ratio}" ''
{
  row 'Latency added by Express middleware, µs' express 'two Redis calls' express-redis lower
  row 'The same with pipeline: true, µs' express-pipelined 'two Redis calls' express-redis lower
  row 'Latency added by FastAPI middleware, µs' fastapi 'two Redis calls' fastapi-redis lower
  row 'Latency added by Go middleware, µs' go 'two Redis calls' go-redis lower
  row 'Latency added by Spring filter, µs' spring 'two Redis calls' spring-redis lower
  row 'Application CPU added by Express middleware, µs' express-cpu Powertools express-cpu-powertools lower
  row 'Application CPU added by FastAPI middleware, µs' fastapi-cpu Powertools fastapi-cpu-powertools lower
  row 'Unary claims/s' unary 'bare tonic' tonic higher
  row 'Server CPU per unary claim, µs' unary-cpu 'bare tonic' tonic-cpu lower
  row 'Unary claims/s, 1% of traces exported' traced 'no tracing' unary higher
  row 'Pipeline claims/s' pipeline '' '' higher
  row 'Pipeline claims/s, TypeScript client' typescript ioredis ioredis higher
  row 'Lock pairs/s, reused, unary' locks etcd etcd higher
  row 'Lock pairs/s, reused, Pipeline' locks-pipeline etcd etcd higher
  row 'Lock pairs/s, fresh, unary' fresh etcd etcd-fresh higher
  row 'Lock pairs/s, fresh, Pipeline' fresh-pipeline etcd etcd-fresh higher
  row 'Lock pairs/s, appendfsync always, unary' fsync etcd etcd higher
  row 'Lock pairs/s, appendfsync always, Pipeline' fsync-pipeline etcd etcd higher
  row 'Lock pair p50, one caller, µs' one-caller etcd etcd-one-caller lower
  row '16 callers on one lock, handovers/s' contended etcd etcd-contended higher
  row 'The same from the TypeScript client' typescript-contended node-redlock redlock higher
  row '16 callers on one lock, most overtaken in a round' most-overtaken '' '' lower
  row '16 callers on one lock, p99.9 wait / mean' spread '' '' lower
  row "$LOCKS leases, % of one core" kept-alive-cpu '' '' lower
  row "$LOCKS leases, MiB" kept-alive-memory '' '' lower
  row "$WAITERS waiters on 1000 locks, % of one core" waiters-cpu '' '' lower
  row "$WAITERS waiters on 1000 locks, MiB" waiters-memory '' '' lower
  row 'Redis memory per completed claim, bytes' memory '' '' lower
} | tee "$dir/table"
if [ -s "$dir/failures" ]; then sed 's/^/FAILED: /' "$dir/failures"; fi

if [ -z "$only$is_try" ] && has node && has etcd; then
  for samples in "$dir"/*.samples; do
    name=$(basename "$samples" .samples)
    jq -n --arg name "$name" --argjson median "$(median "$name")" '{($name): $median}'
  done | jq -s --argjson cores "$(nproc)" --arg versions "$(versions)" '{$cores, $versions, medians: add}' |
    "$rivals" chart >docs/images/comparison.svg
fi
if [ -n "$is_check" ] && { [ -s "$dir/failures" ] || grep -q REGRESSED "$dir/table"; }; then exit 1; fi
