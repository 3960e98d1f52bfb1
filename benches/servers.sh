#!/usr/bin/env bash
# Starts servers for a benchmark in the temporary directory $dir, and stops them in reverse order at exit. Shell scripts source it.
# Other programs run it with one function call. It then prints $dir and $endpoint, and exits when standard input closes:
#
#   benches/servers.sh start_claimlock BINARY [FLAG...]
set -euo pipefail
dir=$(mktemp -d) endpoint='' started=()
declare -gA pid=()

start() { # name, command...: sets pid[name], and writes to $dir/name.out and $dir/name.log
    : >"$dir/$1.out"
    "${@:2}" >"$dir/$1.out" 2>"$dir/$1.log" &
    pid[$1]=$!
    started=("$1" "${started[@]}")
}

stop() { # name
    [[ -n ${pid[$1]:-} ]] || return 0
    # A paused process handles SIGTERM only once it continues.
    { kill -TERM "${pid[$1]}" && kill -CONT "${pid[$1]}" && wait "${pid[$1]}"; } 2>/dev/null || true
    pid[$1]=''
}

stop_all() {
    local name
    for name in "${started[@]}"; do stop "$name"; done
    rm -rf "$dir"
}
trap stop_all EXIT
trap 'exit 130' INT TERM

await() { # name, a command that succeeds once it is ready
    local deadline=$((SECONDS + 60))
    until "${@:2}" >/dev/null 2>&1; do
        if ((SECONDS > deadline)) || ! kill -0 "${pid[$1]}" 2>/dev/null; then
            echo "$1 did not start; waited for: ${*:2}" | cat - "$dir/$1.out" "$dir/$1.log" >&2
            exit 1
        fi
        sleep 0.05
    done
}

# Commands that run redis-server and the server, such as a profiler.
redis_wrapper=() server_wrapper=()
start_redis() { # name, flags...: listens on $dir/name.sock
    start "$1" "${redis_wrapper[@]}" redis-server --port 0 --unixsocket "$dir/$1.sock" --save '' --dir "$dir" "${@:2}"
    await "$1" redis-cli -s "$dir/$1.sock" PING
}

start_claimlock() { # binary, flags...: replaces the process named "server", and sets $endpoint
    local store=()
    [[ $* == *--redis-url* || $* == *--data-dir* ]] || store=(--data-dir "$dir/data")
    stop server
    "$1" --version >/dev/null # a quick build prints a warning
    start server env -u CLAIMLOCK_BIN "${server_wrapper[@]}" "$1" serve --grpc-addr 127.0.0.1:0 --http-addr 127.0.0.1:0 "${store[@]}" "${@:2}"
    await server grep -q ' and HTTP on ' "$dir/server.out"
    endpoint=$(sed -n 's|.* gRPC on \([^ ]*\) and HTTP.*|http://\1|p' "$dir/server.out")
    export CLAIMLOCK_ENDPOINT=$endpoint
    await server "$1" health
}

start_listener() { # port, command...: any other server, run in $dir
    start listener env --chdir "$dir" "${@:2}"
    await listener bash -c ": </dev/tcp/127.0.0.1/$1"
    endpoint=127.0.0.1:$1
}

if [[ ${BASH_SOURCE[0]} == "$0" ]]; then
    "$@"
    printf '%s\n' "$dir" "$endpoint"
    while read -r _; do :; done
fi
