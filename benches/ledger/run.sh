#!/usr/bin/env bash
# What the ledger costs, in one run on servers of its own, everything on this machine: prints medians and their ratios.
#
#   benches/ledger/run.sh          some minutes
#   benches/ledger/run.sh --try    the same with so little of each that the figures mean nothing
#   benches/ledger/run.sh --check  the same as without, and fails where a ratio is below what is asked: 0.7 of pgbench, and two
#                                  thirds while rows are swept; also 0.55 of Redis alone without the cache, and 0.8 on the large table
#   PART=ratio benches/ledger/run.sh   only Claim + Complete against Redis alone
#   PART=rows benches/ledger/run.sh    only Claim + Complete with random keys on LARGE (10 million) rows against SMALL (1 million);
#                                      needs about 14 GB in TMPDIR
#
#   1. Claim + Complete through the service, against pgbench with the general functions and the same schema, settings and connections
#   2. a replay from Redis, and one right after Redis was emptied, against one without a ledger
#   3. Claim + Complete while a million expired rows are swept, against the same while nobody sweeps
#
# PostgreSQL runs with fsync on, and Redis with an append-only file that it syncs once a second. Needs
# PostgreSQL's server and pgbench, redis-server, redis-cli, jq, and a user "postgres" where it is run by root. CLAIMLOCK names a
# program to measure in place of this folder's own; CONNECTIONS and CALLERS are those of the service, and ROUNDS, SECONDS_EACH, KEYS
# and EXPIRED can be set too. POSTGRES_FLAGS and BENCH_FLAGS add flags to postgres and to the Claim + Complete benchmark.
# BASELINE names another build, whose Claim + Complete is measured in the same rounds.
set -euo pipefail
cd "$(dirname "$0")/../.."

if [ "${1:-}" = --try ]; then ROUNDS=2 SECONDS_EACH=2 KEYS=500 EXPIRED=10000 SMALL=1000 LARGE=10000; fi
readonly PART=${PART:-} SMALL=${SMALL:-1000000} LARGE=${LARGE:-10000000} MODE=${1:-}
case $PART in '' | ratio | rows) ;; *) echo "unknown PART $PART; expected ratio or rows" >&2 && exit 2 ;; esac
readonly ROUNDS=${ROUNDS:-5} SECONDS_EACH=${SECONDS_EACH:-10} KEYS=${KEYS:-20000} EXPIRED=${EXPIRED:-1000000}
readonly CONNECTIONS=${CONNECTIONS:-16} CALLERS=${CALLERS:-64} BASELINE=${BASELINE:-}
readonly OF_PGBENCH=0.7 WHILE_SWEEPING=0.667 OF_REDIS=0.55 OF_SMALL=0.8

if [ -z "${CLAIMLOCK:-}" ]; then
  cargo build --release --quiet
  CLAIMLOCK=$PWD/target/release/claimlock
fi
bin=$(pg_config --bindir 2>/dev/null || true)
[ -x "$bin/initdb" ] || bin=$(find /usr/lib/postgresql/*/bin -name initdb -printf '%h\n' | sort -V | tail -1)

dir=$(mktemp -d)
children=()
stop() {
  # The service first, and PostgreSQL at once, as nothing in it is needed any more.
  for child in "${children[@]}"; do kill -TERM "$child" 2>/dev/null || true; done
  if [ -s "$dir/postgres/postmaster.pid" ]; then
    kill -QUIT "$(head -n 1 "$dir/postgres/postmaster.pid")" 2>/dev/null || true
  fi
  for child in "${children[@]}"; do wait "$child" 2>/dev/null || true; done
  rm -rf "$dir"
}
trap stop EXIT
trap 'exit 130' INT TERM

as_postgres() { # PostgreSQL refuses to be run by root
  if [ "$(id -u)" = 0 ]; then
    setpriv --reuid postgres --regid postgres --init-groups --reset-env "$@"
  else
    "$@"
  fi
}
if [ "$(id -u)" = 0 ]; then chown postgres "$dir"; fi
chmod 755 "$dir"
as_postgres "$bin/initdb" -D "$dir/postgres" -U postgres --auth trust --encoding UTF8 --locale C.UTF-8 >/dev/null
sql() { # database, statement
  "$bin/psql" -h "$dir" -U postgres -d "$1" -XqtA -v ON_ERROR_STOP=1 -c "$2"
}
soon() { # a command that is to succeed within ten seconds
  for _ in $(seq 200); do if "$@" >/dev/null 2>&1; then return; fi; sleep 0.05; done
  echo "in vain waited for: $*" >&2
  exit 1
}
start_postgres() { # more flags
  # shellcheck disable=SC2086 # they are flags
  as_postgres "$bin/postgres" -D "$dir/postgres" -c listen_addresses= -c unix_socket_directories="$dir" ${POSTGRES_FLAGS:-} "$@" \
    2>"$dir/postgres.log" >&2 &
  children+=($!)
  soon sql postgres 'SELECT 1'
}
restart_postgres() { # more flags
  as_postgres "$bin/pg_ctl" stop -D "$dir/postgres" -s -t 600
  start_postgres "$@"
}
start_postgres
url() { printf 'postgres://postgres@%s/%s' "${dir//\//%2F}" "$1"; }
for database in ledger uncached baseline pgbench small large; do
  sql postgres "CREATE DATABASE $database"
  "$CLAIMLOCK" migrate --ledger-url "$(url "$database")" >/dev/null
done

redis() { redis-cli -s "$dir/$1.sock" "${@:2}"; }
serve() { # name, more flags: a service on a Redis of its own
  mkdir "$dir/$1"
  redis-server --port 0 --unixsocket "$dir/$1.sock" --save '' --appendonly yes --dir "$dir/$1" --logfile "$dir/$1/log" &
  children+=($!)
  soon redis "$1" PING
  "$CLAIMLOCK" serve --redis-url "unix://$dir/$1.sock" --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 "${@:2}" \
    >"$dir/$1/said" 2>"$dir/$1/service.log" &
  children+=($!)
  soon grep -q ' and HTTP on ' "$dir/$1/said"
  soon "$CLAIMLOCK" health --endpoint "$(endpoint "$1")"
}
endpoint() { sed -n 's/.* gRPC on \([^ ]*\) and HTTP.*/http:\/\/\1/p' "$dir/$1/said"; }

bench() { # service, figure of its answer, flags
  "$CLAIMLOCK" bench claim --endpoint "$(endpoint "$1")" -o json "${@:3}" | jq -r "$2"
}
pairs() { # service, more flags
  # shellcheck disable=SC2086 # they are flags
  bench "$1" .perSecond --complete --in-flight "$CALLERS" --retention 24h --duration "${SECONDS_EACH}s" --warm-up 1s ${BENCH_FLAGS:-} "${@:2}"
}
rival() {
  # Unlike the server, pgbench aborts at a lock timeout, which a busy machine can cause.
  sql pgbench 'ALTER FUNCTION claimlock.claim SET lock_timeout = 0; ALTER FUNCTION claimlock.complete_claim SET lock_timeout = 0'
  "$bin/pgbench" -h "$dir" -U postgres -n -M prepared -c "$CONNECTIONS" -j 2 -T "$SECONDS_EACH" \
    -f benches/ledger/pair.sql pgbench 2>"$dir/pgbench.log" | sed -n 's/^tps = \([0-9.]*\).*/\1/p'
}
median() { sort -g "$dir/$1" | awk '{ all[NR] = $1 } END { print (all[int((NR + 1) / 2)] + all[int(NR / 2) + 1]) / 2 }'; }
note() { tee -a "$dir/$1" | sed "s/^/  $1: /" >&2; }
row() { # text, figure, of the other
  awk -v text="$1" -v one="$(median "$2")" -v other="$(median "$3")" \
    'BEGIN { printf "%-62s %9.1f %9.1f %7.2f\n", text, one, other, one / other }'
}
heading() {
  printf '\n%s, PostgreSQL %s, %s connections, %s callers; load %s\n' "$(date -u +%F)" "$(sql ledger 'SHOW server_version')" \
    "$CONNECTIONS" "$CALLERS" "$(cut -d' ' -f1-3 /proc/loadavg)"
  printf '%-62s %9s %9s %7s\n' '' this other ratio
}
below=0
holds() { # what is measured, of the other, the least ratio
  awk -v text="$1 by $2" -v one="$(median "$1")" -v other="$(median "$2")" -v least="$3" 'BEGIN {
    printf "%s: %.2f; at least %s is asked\n", text, one / other, least
    exit one / other < least
  }' || below=1
}
finish() { if [ "$MODE" = --check ]; then exit "$below"; else exit 0; fi; }
insert() { # count, key expression, time to expiry: prints a statement that inserts completed claims
  echo "INSERT INTO claimlock.claims (tenant, scope, key, state, token, fencing_token, last_fencing_token, attempt,
    retention_ms, lease_end, claimed, renewed, ended, expires, receipts_until, version, sweep_at, fingerprint, digest,
    response_status, response_body_bytes, response_until, response_sealed, response_header_names, response_header_values,
    response_body)
  SELECT 'default', 'bench', $2, 'completed', 'token-of-' || md5(n::text), n, n, 1,
    86400000, t, t, t, t, t, t, nextval('claimlock.version'), t, sha256(n::text::bytea), sha256(n::text::bytea),
    201, 200, t, false, '{content-type}', '{application/json}', decode(repeat(md5(n::text), 13), 'hex')
  FROM generate_series(1, $1) n, (SELECT now() + interval '$3') AS expiry (t)"
}
ledger_pairs() { # database, service, more flags: notes the throughput, and the WAL and CPU time per pair, which takes two row versions
  local lsn version before count program
  IFS='|' read -r lsn version < <(sql "$1" 'SELECT pg_current_wal_lsn(), last_value FROM claimlock.version')
  before=$(cpu_ticks)
  pairs "${@:2}" | note "$1"
  count=$(sql "$1" "SELECT (last_value - $version) / 2 FROM claimlock.version")
  sql "$1" "SELECT round((pg_current_wal_lsn() - '$lsn') / $count)" | note "$1-wal"
  join <(echo "$before") <(cpu_ticks) | while read -r program first last; do
    echo $(((last - first) * 1000000 / $(getconf CLK_TCK) / count)) | note "$1-cpu-$program"
  done
}
cpu_ticks() { # by program, for this script's servers and their children
  local postmaster
  postmaster=$(head -n 1 "$dir/postgres/postmaster.pid")
  for pid in "${children[@]}" "$postmaster" $(pgrep -P "$postmaster"); do cat "/proc/$pid/stat" 2>/dev/null || true; done |
    awk '$2 ~ /claimlock|redis|postgres/ { ticks[$2] += $14 + $15 + $16 + $17 } END { for (name in ticks) print name, ticks[name] }' |
    tr -d '()' | sort
}
sizes() { # database
  sql "$1" "SELECT format('$1: %s rows; bytes per row: %s table + %s indexes; WAL bytes per pair: $(median "$1-wal")', count(*),
    pg_table_size('claimlock.claims') / count(*), pg_indexes_size('claimlock.claims') / count(*)) FROM claimlock.claims"
  for samples in "$dir/$1"-cpu-*; do echo "${samples##*-cpu-}: $(median "${samples##*/}") µs of CPU time per pair"; done
}
fill() { # database, rows
  echo "filling $2 rows" >&2
  # TRUNCATE lets the transaction skip the WAL. Random inserts would leave the primary key's pages about 70% full.
  sql "$1" "TRUNCATE claimlock.claims; ALTER TABLE claimlock.claims DROP CONSTRAINT claims_pkey; DROP INDEX claimlock.claims_to_sweep;
    $(insert "$2" 'md5(n::text)' '1 day');
    ALTER TABLE claimlock.claims ADD PRIMARY KEY (tenant, scope, key) WITH (fillfactor = 70);
    CREATE INDEX claims_to_sweep ON claimlock.claims (sweep_at) WITH (deduplicate_items = off);
    UPDATE claimlock.open_claims_scan SET finished_for = 0"
  sql "$1" 'VACUUM ANALYZE claimlock.claims'
}

if [ "$PART" = rows ]; then
  restart_postgres -c wal_level=minimal -c max_wal_senders=0 -c fsync=off -c autovacuum=off -c maintenance_work_mem=1GB -c work_mem=512MB
  fill large "$LARGE"
  fill small "$SMALL"
  restart_postgres
  sync -f "$dir"
  for size in small large; do serve "on-$size" --ledger-url "$(url "$size")" --ledger-connections "$CONNECTIONS"; done
  for _ in $(seq "$ROUNDS"); do
    for size in small large; do ledger_pairs "$size" "on-$size" --random-keys; done
  done
  heading
  row "claim + complete on $LARGE rows, pairs/s; on $SMALL" large small
  for size in small large; do sizes "$size"; done
  holds large small "$OF_SMALL"
  finish
fi

serve with --ledger-url "$(url ledger)" --ledger-connections "$CONNECTIONS"
serve no-cache --ledger-url "$(url uncached)" --ledger-connections "$CONNECTIONS" --no-ledger-cache
if [ -n "$BASELINE" ]; then CLAIMLOCK=$BASELINE serve old --ledger-url "$(url baseline)" --ledger-connections "$CONNECTIONS"; fi
serve without
echo "claim + complete, $ROUNDS rounds" >&2
for _ in $(seq "$ROUNDS"); do
  ledger_pairs ledger with
  ledger_pairs uncached no-cache
  if [ -n "$BASELINE" ]; then ledger_pairs baseline old; fi
  if [ -z "$PART" ]; then rival | note pgbench; fi
  pairs without | note redis
done
for database in ledger uncached; do sizes "$database"; done
heading
row 'claim + complete with a ledger, pairs/s; without' ledger redis
row 'the same with --no-ledger-cache; without a ledger' uncached redis
if [ -n "$BASELINE" ]; then row 'claim + complete with a ledger, pairs/s; the baseline' ledger baseline; fi
holds uncached redis "$OF_REDIS"
if [ "$PART" = ratio ]; then finish; fi

echo "replays, $ROUNDS rounds" >&2
for round in $(seq "$ROUNDS"); do
  keys="--replay --prepared --name replay-$round --keys $KEYS"
  for service in with without; do
    bench "$service" .failed --complete --name "replay-$round" --count "$KEYS" --warm-up 0s --duration 10m --retention 24h >/dev/null
  done
  # shellcheck disable=SC2086 # they are flags
  {
    for service in with without; do
      bench "$service" .calls.claim.p50Us $keys --in-flight 1 --duration "$((SECONDS_EACH / 2))s" | note "replay-$service"
    done
    redis with FLUSHALL >/dev/null
    bench with .calls.claim.p50Us $keys --in-flight 1 --count "$((KEYS / 10))" --warm-up 0s --duration 1m | note replay-emptied
  }
done

echo "sweep of $EXPIRED rows" >&2
# Whoever has this lock sweeps; while it is ours, nobody does.
coproc holder { "$bin/psql" -h "$dir" -U postgres -d ledger -XqtA 2>&1; }
hold() { printf "SELECT 'held' FROM pg_advisory_lock(hashtextextended('claimlock.sweep', 0));\n" >&"${holder[1]}"; read -r _ <&"${holder[0]}"; }
let_go() { printf "SELECT pg_advisory_unlock(hashtextextended('claimlock.sweep', 0));\n" >&"${holder[1]}"; read -r _ <&"${holder[0]}"; }
is_swept() { [ "$(sql ledger "SELECT coalesce(min(sweep_at) > now() - interval '12 hours', true) FROM claimlock.claims")" = t ]; }
hold
sql ledger "$(insert "$EXPIRED" "'expired-' || md5(n::text)" '-1 day')"
# What the service does not do is not to be mistaken for what it does.
sql ledger 'VACUUM ANALYZE claimlock.claims'
sql ledger 'CHECKPOINT'
swept=0
sweeping() { # a command, while rows are swept
  let_go
  local began=$EPOCHREALTIME
  "$@"
  hold
  swept=$(awk "BEGIN { print $swept + $EPOCHREALTIME - $began }")
}
for _ in $(seq "$ROUNDS"); do
  pairs with | note quiet
  sweeping pairs with >"$dir/one"
  # With less than a whole round to do it would be measured while nobody sweeps.
  if is_swept; then break; fi
  note sweeping <"$dir/one"
done
the_rest() {
  "$CLAIMLOCK" bench claim --endpoint "$(endpoint with)" --complete --in-flight "$CALLERS" --duration 1h >/dev/null &
  local load=$!
  until is_swept; do sleep 0.2; done
  kill -TERM "$load"
  wait "$load" 2>/dev/null || true
}
sweeping the_rest

heading
row 'claim + complete with a ledger, pairs/s; pgbench' ledger pgbench
row 'replay from Redis, µs; without a ledger' replay-with replay-without
row 'replay after Redis was emptied, µs; without a ledger' replay-emptied replay-without
if [ -s "$dir/sweeping" ]; then row 'claim + complete while rows are swept, pairs/s; while not' sweeping quiet; fi
printf '%s expired rows were swept in %.0f s under that load\n' "$EXPIRED" "$swept"

holds ledger pgbench "$OF_PGBENCH"
if [ -s "$dir/sweeping" ]; then
  holds sweeping quiet "$WHILE_SWEEPING"
else
  echo 'sweeping by quiet: the rows were gone before a round was over; set more EXPIRED'
  below=1
fi
if [ "$MODE" = --check ]; then exit "$below"; fi
