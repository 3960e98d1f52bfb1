#!/usr/bin/env bash
# Compares Claimlock with alternatives in one run on this machine. Prints ratios of medians, their guards and any failed
# calls, and draws docs/comparison.svg. A guard is the figure published with 0.2.0. A row has regressed if it is worse by more than
# TOLERANCE (0.2), which allows for noise. Ratios depend on the CPU and the disk, so on another machine set GUARDS to a file:
# the first run, of the old build, saves its figures there, and later runs use them as guards.
#
#   benches/compare/run.sh             about 20 minutes
#   benches/compare/run.sh --check     also fails if a row has regressed or a call failed
#   benches/compare/run.sh --try       a smoke test whose figures mean nothing
#   benches/compare/run.sh --only X    a comma-separated list of: middleware, unary, traces, pipeline, locks, one-caller,
#                                      contended, kept-alive, waiters, memory
#
# docs/performance.md describes the baselines. Needs redis-server, redis-cli and jq, and `make clients`. Comparisons with etcd,
# Node.js, Go or Java are skipped if it is missing. CLAIMLOCK selects another binary; ROUNDS and SECONDS_EACH can be set too.
set -euo pipefail
cd "$(dirname "$0")/../.."

parts=middleware,unary,traces,pipeline,locks,one-caller,contended,kept-alive,waiters,memory
only=''
is_try='' is_check=''
fail() { echo "$*" >&2; exit 2; }
while [ $# -gt 0 ]; do
  case $1 in
    --try)
      is_try=1 ROUNDS=1 SECONDS_EACH=1 LOCKS=1000 WAITERS=1000 CLAIMS=1000
      ;;
    --check) is_check=1 ;;
    --only)
      only=${2:?one of $parts}
      for part in ${only//,/ }; do [[ ,$parts, == *,$part,* ]] || fail "no such part: $part; there are $parts"; done
      shift
      ;;
    *) fail "no such flag: $1" ;;
  esac
  shift
done
readonly ROUNDS=${ROUNDS:-5} SECONDS_EACH=${SECONDS_EACH:-3}
readonly LOCKS=${LOCKS:-50000} WAITERS=${WAITERS:-10000} CLAIMS=${CLAIMS:-100000}
does() { [[ -z $only || ,$only, == *,$1,* ]]; }

build() { cargo build --release --quiet --locked --target-dir target "$@"; }
if [ -z "${CLAIMLOCK:-}" ]; then
  build
  CLAIMLOCK=$PWD/target/release/claimlock
fi
build --manifest-path benches/compare/rivals/Cargo.toml
rivals=$PWD/target/release/rivals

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
if does middleware || does pipeline || does contended; then
  if ! command -v npm >/dev/null; then
    missing node 'needs Node.js and npm'
  elif [ ! -e benches/compare/node/node_modules/.package-lock.json ]; then
    npm ci --prefix benches/compare/node --ignore-scripts --no-audit --no-fund >&2 || missing node 'npm could not install its packages'
  fi
fi

if does middleware; then
  CGO_ENABLED=0 go -C benches/compare/go build -o "$PWD/target/go/middleware" . || missing go 'needs Go'
  mvn --batch-mode --quiet --file clients/java --activate-profiles bench -DskipTests package >&2 || missing java 'needs JDK 17 and Maven'
fi

redis() { redis-cli -s "$dir/redis.sock" "$@"; }
mkdir "$dir/redis"
# As in the embedded server. It is emptied often enough not to need a shorter file.
redis-server --port 0 --unixsocket "$dir/redis.sock" --save '' --appendonly yes --auto-aof-rewrite-percentage 0 \
  --dir "$dir/redis" --logfile "$dir/redis/log" &
children+=($!)
soon redis PING

declare -A pid endpoint
serve() { # name, more settings of its environment
  env "${@:2}" "$CLAIMLOCK" serve --redis-url "unix://$dir/redis.sock" --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 \
    >"$dir/$1.said" 2>"$dir/$1.log" &
  pid[$1]=$!
  children+=($!)
  soon grep -q ' and HTTP on ' "$dir/$1.said"
  endpoint[$1]=$(sed -n 's/.* gRPC on \([^ ]*\) and HTTP.*/http:\/\/\1/p' "$dir/$1.said")
  soon "$CLAIMLOCK" health --endpoint "${endpoint[$1]}"
}
metric() { # service, its line's beginning
  local http
  http=$(sed -n 's/.* and HTTP on \([0-9.]*:[0-9]*\).*/\1/p' "$dir/$1.said")
  curl --silent --fail "http://$http/metrics" | sed -n "s/^$2 //p"
}
serve claimlock

"$rivals" null --like "${endpoint[claimlock]}" >"$dir/null.said" &
pid[null]=$!
children+=($!)
soon grep -q http "$dir/null.said"
endpoint[null]=$(cat "$dir/null.said")
if does traces; then
  serve traced OTEL_EXPORTER_OTLP_ENDPOINT="${endpoint[null]}" OTEL_EXPORTER_OTLP_PROTOCOL=grpc \
    OTEL_TRACES_SAMPLER=parentbased_traceidratio OTEL_TRACES_SAMPLER_ARG=0.01
fi

if does locks || does one-caller || does contended; then
  if command -v etcd >/dev/null; then
    free_port() {
      local port=$((20000 + RANDOM % 10000))
      while (: <"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do port=$((port + 1)); done
      echo "$port"
    }
    endpoint[etcd]=http://127.0.0.1:$(free_port)
    peers=http://127.0.0.1:$(free_port)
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
  redis FLUSHALL >/dev/null
  redis CONFIG SET appendonly no >/dev/null
  redis CONFIG SET appendonly yes >/dev/null
  soon is_rewritten
}
is_rewritten() { redis INFO persistence | tr -d '\r' | grep -qx 'aof_rewrite_in_progress:0'; }
note() { tee -a "$dir/$1.samples" | sed "s/^/  $1: /" >&2; } # a sample, of what
failed() { tee -a "$dir/failures" | sed 's/^/  failed: /' >&2; } # a line that says what
bench() { # service, flags
  local status=0
  "$CLAIMLOCK" bench "${@:2}" --endpoint "${endpoint[$1]}" -o json | tee "$dir/answer" || status=$?
  # Some calls failed, and the figures are those of the others.
  if [ "$status" -eq 83 ]; then
    jq -r --arg bench "$*" '"\(.failed) of \(.done + .failed) at \($bench): \(.errors[0] | .code + ", " + .first)"' "$dir/answer" | failed
    status=0
  fi
  return "$status"
}
load() { # service, flags
  bench "$@" --duration "${SECONDS_EACH}s" --warm-up 1s
}
ticks() { awk '{ print $14 + $15 }' "/proc/${pid[$1]}/stat"; }
tick=$(getconf CLK_TCK)
costs() { # service, flags: calls a second, and the service's processor time for each in microseconds
  local before answer
  bench "$@" --duration 1s --warm-up 0s >/dev/null
  before=$(ticks "$1")
  answer=$(bench "$@" --duration "${SECONDS_EACH}s" --warm-up 0s)
  jq -r --argjson ticks "$(($(ticks "$1") - before))" --argjson tick "$tick" \
    '"\(.perSecond) \($ticks / $tick * 1e6 / .done)"' <<<"$answer"
}
resident() { awk '/^VmHWM:/ { print $2 / 1024 }' "/proc/${pid[$1]}/status"; }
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
  unary claimlock unary
  unary null tonic
  if does traces; then unary traced traced; fi
}
middleware() { # name, command: the latency that each middleware adds
  "${@:2}" "${endpoint[claimlock]}" "$dir/redis.sock" "$SECONDS_EACH" >"$dir/one"
  jq '.claimlock - .bare' "$dir/one" | note "$1"
  jq '.redis - .bare' "$dir/one" | note "$1-redis"
}
round_of_middleware() {
  if has node; then
    middleware express node benches/compare/node/middleware.js
    jq '.pipelined - .bare' "$dir/one" | note express-pipeline
  fi
  middleware fastapi clients/python/.venv/bin/python benches/compare/python/middleware.py
  if has go; then middleware go target/go/middleware; fi
  if has java; then middleware spring benches/compare/java/middleware.sh; fi
}
round_of_pipeline() {
  local in_flight=800
  empty
  load claimlock claim --pipeline --in-flight $in_flight | jq .perSecond | note pipeline
  if has node; then
    empty
    node benches/compare/node/claim.js "$dir/redis.sock" "$SECONDS_EACH" $in_flight | note ioredis
    empty
    node benches/compare/node/client.js "${endpoint[claimlock]}" "$SECONDS_EACH" $in_flight | note typescript
  fi
}
etcd_load() { "$rivals" etcd --endpoint "${endpoint[etcd]}" --duration "$SECONDS_EACH" --warm-up 1 "$@"; }
lock_pairs() { # name, flags
  empty
  load claimlock lock --in-flight 128 "${@:2}" | jq .perSecond | note "$1"
}
round_of_locks() {
  lock_pairs locks
  lock_pairs locks-pipeline --pipeline
  lock_pairs fresh --fresh
  lock_pairs fresh-pipeline --fresh --pipeline
  redis CONFIG SET appendfsync always >/dev/null
  lock_pairs fsync
  lock_pairs fsync-pipeline --pipeline
  redis CONFIG SET appendfsync everysec >/dev/null
  if has etcd; then
    etcd_load --in-flight 128 | jq .perSecond | note etcd
    etcd_load --in-flight 128 --fresh | jq .perSecond | note etcd-fresh
  fi
}
round_of_one-caller() {
  load claimlock lock --in-flight 1 | jq "$both_p50" | note one-caller
  if has etcd; then etcd_load --in-flight 1 | jq "$both_p50" | note etcd-one-caller; fi
}
round_of_contended() {
  load claimlock lock --contended 16 |
    jq -r '"\(.perSecond) \(.overtaken) \(.calls.acquire | .p999Us / .meanUs)"' >"$dir/one"
  read -r rate overtaken spread <"$dir/one"
  echo "$rate" | note contended
  echo "$overtaken" | note overtaken
  echo "$spread" | note spread
  if has etcd; then etcd_load --in-flight 16 --contended | jq .perSecond | note etcd-contended; fi
  if has node; then
    node benches/compare/node/lock.js "$dir/redis.sock" "$SECONDS_EACH" 16 | note redlock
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
measure middleware
if does unary || does traces; then rounds_of unary; fi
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
  standing kept-alive 'claimlock_leases{kind="lock"}' "$LOCKS" keepalive --locks "$LOCKS" --lease 30s --duration 25s
fi
if does waiters; then
  standing waiters claimlock_waiters "$WAITERS" wait --locks 1000 --waiters "$WAITERS" --duration 20s
fi

if does memory; then
  echo memory >&2
  used() { redis INFO memory | tr -d '\r' | sed -n 's/^used_memory://p'; }
  empty
  before=$(used)
  bench claimlock claim --complete --response 200 --retention 24h --count "$CLAIMS" --duration 10m --warm-up 0s >/dev/null
  echo $((($(used) - before) / CLAIMS)) | note memory
fi

# ---- What it came to

# One round out of turn is not made good by the others.
if [ -s "$dir/overtaken.samples" ]; then sort -g "$dir/overtaken.samples" | tail -n 1 >"$dir/most-overtaken.samples"; fi
median() { sort -g "$dir/$1.samples" | awk '{ all[NR] = $1 } END { print (all[int((NR + 1) / 2)] + all[int(NR / 2) + 1]) / 2 }'; }
row() { # what, its samples, against whom, its samples or none, 'least' or 'most', guard or none
  [ -s "$dir/$2.samples" ] || return 0
  local other=
  if [ -n "$4" ]; then
    if [ ! -s "$dir/$4.samples" ]; then
      printf '%-52s %9s  skipped: %s\n' "$1" '' "$3"
      return
    fi
    other=$(median "$4")
  fi
  local guard=$6
  if [ -s "${GUARDS:-}" ]; then guard=$(awk -v id="$2/$4" '$1 == id { print $2 }' "$GUARDS"); fi
  awk -v what="$1" -v this="$(median "$2")" -v against="$3" -v other="$other" -v bound="$5" -v guard="$guard" \
    -v tolerance="${TOLERANCE:-0.2}" -v id="$2/$4" -v saved="$dir/guards" '
    function figure(n) { return n == "" ? "" : sprintf(n >= 100 ? "%.0f" : n >= 10 ? "%.1f" : "%.2f", n) }
    BEGIN {
      ratio = other == "" ? "" : this / other
      reached = other == "" ? this : ratio
      print id, figure(reached) >>saved
      regressed = guard != "" && (bound == "least" ? reached < guard * (1 - tolerance) : reached > guard * (1 + tolerance))
      printf "%-52s %9s  %-16s %9s %7s  %-14s%s\n", what, figure(this), against, figure(other), figure(ratio),
        guard, regressed ? "REGRESSED" : ""
    }'
}
versions() {
  redis INFO server | tr -d '\r' | sed -n 's/^redis_version:/Redis /p' | tr -d '\n'
  if [ -n "${endpoint[etcd]:-}" ]; then etcd --version | sed -n 's/^etcd Version: /, etcd /p' | tr -d '\n'; fi
  if { does middleware || does pipeline || does contended; } && has node; then printf ', Node.js %s' "$(node --version | tr -d v)"; fi
}
printf '\n%s, %s cores; %s; load %s\n' "$(date -u +%F)" "$(nproc)" "$(versions)" "$(cut -d' ' -f1-3 /proc/loadavg)"
printf '%-52s %9s  %-16s %9s %7s  %s\n' '' this against other ratio guard
{
  row 'Latency added by Express middleware, µs' express 'two Redis calls' express-redis most 6.1
  row 'The same with pipeline: true, µs' express-pipeline 'two Redis calls' express-redis most 5.0
  row 'Latency added by FastAPI middleware, µs' fastapi 'two Redis calls' fastapi-redis most 5.4
  row 'Latency added by Go middleware, µs' go 'two Redis calls' go-redis most 4.8
  row 'Latency added by Spring filter, µs' spring 'two Redis calls' spring-redis most 3.2
  row 'Unary claims/s' unary 'bare tonic' tonic least 0.46
  row 'Server CPU per unary claim, µs' unary-cpu 'bare tonic' tonic-cpu most 1.87
  row 'Unary claims/s, 1% of traces exported' traced 'no tracing' unary least 1
  row 'Pipeline claims/s' pipeline ioredis ioredis least 0.96
  row 'Pipeline claims/s, TypeScript client' typescript ioredis ioredis least 0.53
  row 'Lock pairs/s, reused, unary' locks etcd etcd least 1.93
  row 'Lock pairs/s, reused, Pipeline' locks-pipeline etcd etcd least 3.42
  row 'Lock pairs/s, fresh, unary' fresh etcd etcd-fresh least 1.52
  row 'Lock pairs/s, fresh, Pipeline' fresh-pipeline etcd etcd-fresh least 3.27
  row 'Lock pairs/s, appendfsync always, unary' fsync etcd etcd least 1.51
  row 'Lock pairs/s, appendfsync always, Pipeline' fsync-pipeline etcd etcd least 2.43
  row 'Lock pair p50, one caller, µs' one-caller etcd etcd-one-caller most 0.63
  row '16 callers on one lock, handovers/s' contended etcd etcd-contended least 7.8
  row '16 callers on one lock, handovers/s' contended node-redlock redlock least 0.19
  row '16 callers on one lock, most overtaken in a round' most-overtaken '' '' most 0
  row '16 callers on one lock, p99.9 wait / mean' spread '' '' most 1.6
  row "$LOCKS leases, % of one core" kept-alive-cpu '' '' most 12
  row "$LOCKS leases, MiB" kept-alive-memory '' '' most 49
  row "$WAITERS waiters on 1000 locks, % of one core" waiters-cpu '' '' most 7
  row "$WAITERS waiters on 1000 locks, MiB" waiters-memory '' '' most 150
  row 'Redis memory per completed claim, bytes' memory '' '' most 676
} | tee "$dir/table"
if [ -n "${GUARDS:-}" ] && [ ! -s "$GUARDS" ]; then cp "$dir/guards" "$GUARDS"; fi
if [ -s "$dir/failures" ]; then sed 's/^/FAILED: /' "$dir/failures"; fi

if [ -z "$only$is_try${GUARDS:-}" ] && has node && has etcd; then
  for samples in "$dir"/*.samples; do
    name=$(basename "$samples" .samples)
    jq -n --arg name "$name" --argjson median "$(median "$name")" '{($name): $median}'
  done | jq -s --argjson cores "$(nproc)" --arg versions "$(versions)" '{$cores, $versions, medians: add}' |
    "$rivals" chart >docs/comparison.svg
fi
if [ -n "$is_check" ] && { [ -s "$dir/failures" ] || grep -q REGRESSED "$dir/table"; }; then exit 1; fi
