#!/usr/bin/env bash
# The entry point of all benchmarks. Without arguments, it lists them.
set -euo pipefail

# Name, command, needs and subject. In a command, BIN and BASE stand for the binaries, BASE? for an optional baseline, and ARGS for
# the caller's arguments, which otherwise come last.
index='
checkout        | python checkout/run.py                | postgresql ip   | a checkout, against hand-written code, DBOS, Restate and Temporal
compare         | compare/run.sh                        | curl            | middleware, claims and locks, against Powertools, etcd and Redis code
compression     | python3 compression/run.py BIN        | python       | Redis memory with compressed responses
distant         | python3 distant/run.py ARGS BIN BASE? | python          | batching with a distant Redis; takes its delay in ms
election        | lab election                          | go etcd         | leader handover against etcd, observers and lock groups
features        | features features/run.py              | python          | every feature through every interface, at two sizes
gateway         | gateway/run.sh                        |                 | the gateway, against nginx
gateway-restart | with_server python3 gateway/restart.py BIN | python node | keys that restarts of an upstream leave uncertain
hostile         | hostile/run.sh                        | python          | latency during reset floods and half-open connections
idle            | idle/run.sh BIN                       |                 | Redis commands of an idle instance
instructions    | compare/instructions.sh BIN BASE      | valgrind        | instructions in Redis and the server per operation, against BASELINE_BIN
ledger          | ledger/run.sh                         | postgresql      | the cost of the ledger
once            | python once/run.py                    | postgresql      | the latency of a step and of a resumable function
overload        | overload/run.sh                       | go              | goodput, recovery and lost leases under overload
python-cpu      | python_cpu compare/python/run.py      | python          | application CPU in Python, against 0.7.0, redis-py and Powertools
quorum          | lab quorum                            | build go etcd   | quorum locks, against three-node etcd
quotas          | quotas/run.sh                         |                 | latency while another tenant exceeds its rate limit
replication     | lab replication                       | go              | the cost of replica acknowledgements and of Cluster
functions       | python once/functions.py              | postgresql      | the cost of long resumable functions, and the speed of a resumer
tables          | python once/tables.py                 | postgresql      | queries on large tables of steps'

fail() { echo "error: $*" >&2 && exit 2; }
executable() { realpath "$(command -v "$1")" 2>/dev/null || fail "not an executable: $1"; }

python() {
    make --silent python-client >&2
    # The extension of that environment is not optimised.
    export PYTHONPATH=$PWD/target/bench-python/optimised
    rm -rf "$PYTHONPATH"
    env -u MATURIN_PEP517_ARGS clients/python/.venv/bin/python -m pip install --quiet --no-deps --target "$PYTHONPATH" "$PYTHON_CLIENT" >&2
    exec clients/python/.venv/bin/python "$@"
}

lab() { # the name of a benchmark in tests/robustness/cmd, flags...
    [[ $1 != quorum ]] || cargo build --release --locked --target-dir target --package rivals
    [[ $1 != replication ]] || set -- "$1" -baseline "$baseline" "${@:2}"
    CGO_ENABLED=0 go -C tests/robustness build -o "$PWD/target/lab/" "./cmd/bench-$1"
    exec "target/lab/bench-$1" "${@:2}"
}

with_server() {
    # shellcheck source=benches/servers.sh
    source benches/servers.sh
    start_claimlock "$binary"
    SERVER_DIR=$dir SERVER_PID=${pid[server]} "$@"
}

features() {
    interpreter=$(benches/python-env.sh current "$PYTHON_CLIENT")
    if [[ -z ${PREBUILT:-} ]]; then
        make --silent typescript-client go-client java-lint >&2
        cargo build --release --locked --target-dir target --package claimlock --package claimlock-conformance
    fi
    RUST_PROGRAMS=${PREBUILT:-target/release} with_server "$interpreter" "$@"
}

python_cpu() {
    interpreter=$(benches/python-env.sh current "$PYTHON_CLIENT")
    make --silent target/released/8f129467/source >&2
    released=$(benches/python-env.sh baseline target/released/8f129467/source/clients/python)
    BASELINE_PYTHON=$released with_server "$interpreter" "$@"
}

if [[ ${1:--h} == -h || $1 == --help ]]; then
    echo "usage: [CLAIMLOCK_BIN=BINARY] [BASELINE_BIN=BINARY] $0 NAME [ARGUMENT...]"
    awk -F ' *[|] *' '{ print NF ? sprintf("  %-16s %s", $1, $4) : "" }' <<<"$index"
    exit
fi
IFS='|' read -r _ template needs _ < <(awk -v name="$1" '$1 == name' <<<"$index") || fail "no such benchmark: $1; $0 lists them"
[[ $template != *' BASE '* || -n ${BASELINE_BIN:-} ]] || fail "$1 needs BASELINE_BIN"
[[ $template != *ARGS* || $# -gt 1 ]] || fail "$1 needs an argument; see $0 --help"
[[ $template == *ARGS* ]] || template+=' ARGS'
binary=${CLAIMLOCK_BIN:+$(executable "$CLAIMLOCK_BIN")}
baseline=${BASELINE_BIN:+$(executable "$BASELINE_BIN")}
PYTHON_CLIENT=$(realpath -e "${PYTHON_CLIENT:-$(dirname "$0")/../clients/python}")
export PYTHON_CLIENT

cd "$(dirname "$0")/.."
export TOOLS_DIR=${TOOLS_DIR:-$HOME/.local/share/claimlock-tools}
PATH=$(printf '%s:' "$TOOLS_DIR"/{node,go,java,maven,python}/bin)$PATH:$HOME/.cargo/bin
read -ra words <<<"$needs"
scripts/install-needs.sh redis-server jq "${words[@]}"
if [[ -z $binary ]]; then
    scripts/install-needs.sh build
    cargo build --release --locked --target-dir target
    binary=$PWD/target/release/claimlock
fi

# The quick build of `make run` prints a warning on standard error.
for server in "$binary" "$baseline"; do
    [[ -z $server ]] || "$server" --version 2>&1 >/dev/null | sed "s|^claimlock:|warning: $server:|" >&2
done

command=()
read -ra words <<<"$template"
for word in "${words[@]}"; do
    case $word in
        BIN) command+=("$binary") ;;
        BASE*) command+=(${baseline:+"$baseline"}) ;;
        ARGS) command+=("${@:2}") ;;
        */*) command+=("benches/$word") ;;
        *) command+=("$word") ;;
    esac
done
# The older scripts have their own names for the binaries.
export CLAIMLOCK_BIN=$binary CLAIMLOCK=$binary BASELINE_BIN=$baseline BASELINE=$baseline BASELINE_CLAIMLOCK=$baseline
declare -F "${command[0]}" >/dev/null || exec "${command[@]}"
"${command[@]}"
