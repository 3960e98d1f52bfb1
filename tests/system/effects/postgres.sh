#!/usr/bin/env bash
# Starts a temporary PostgreSQL with the application schema of $CLAIMLOCK_BIN, prints its URL, and stops it when standard input
# closes. For the input lines `crash` and `start`, it does that to the server and prints `done`.
#
#   tests/system/effects/postgres.sh [POSTGRES_OPTION...]
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
schema=$("${CLAIMLOCK_BIN:-$root/target/debug/claimlock}" schema)
# Debian keeps the server's programs off PATH.
for bin in /usr/lib/postgresql/*/bin; do PATH=$bin:$PATH; done
directory=$(mktemp -d /tmp/claimlock-postgres-XXXXXX)
cd "$directory"

# PostgreSQL refuses to run as root.
[[ $EUID -ne 0 ]] || chown postgres .
run() {
    if [[ $EUID -eq 0 ]]; then set -- setpriv --reuid postgres --regid postgres --clear-groups "$@"; fi
    "$@" --pgdata data </dev/null >>"$directory/output" 2>&1
}
trap 'run pg_ctl stop --mode immediate || true; rm -rf "$directory"' EXIT
fail() { cat output >&2 && exit 1; }

# initdb takes most of a start, so later servers copy its output.
initdb=(initdb --username postgres --auth trust --encoding UTF8 --locale C --no-sync)
cache=$root/target/tmp/initdb-$(cksum <<<"$EUID $(initdb --version) ${initdb[*]}" | tr ' ' -).tar
if [[ -f $cache ]]; then
    tar -xf "$cache"
else
    run "${initdb[@]}" || fail
    mkdir -p "${cache%/*}" && tar -cf "$cache.$$" data && mv "$cache.$$" "$cache"
fi
port=$("$root/scripts/reserve-port.sh" $$)
options="-h 127.0.0.1 -p $port -k '' -N 300 -F $*"
start() { run pg_ctl start --wait --options "$options" || fail; }
start
url=postgresql://postgres@127.0.0.1:$port/postgres
psql --no-psqlrc --quiet --set ON_ERROR_STOP=1 "$url" <<<"$schema" >&2
echo "$url"
while read -r command; do
    case $command in
        crash) run pg_ctl stop --mode immediate || fail ;;
        start) start ;;
        *) continue ;;
    esac
    echo "done"
done
