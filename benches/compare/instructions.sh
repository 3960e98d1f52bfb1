#!/usr/bin/env bash
# Counts the instructions that Redis and the server execute per operation for two claimlock binaries, and prints their ratio.
#
#   benches/compare/instructions.sh BINARY BASELINE_BINARY
#
# Needs valgrind, redis-server and jq. The counts depend only slightly on the machine's load, through the batch sizes.
set -euo pipefail

# shellcheck source=benches/servers.sh
source "$(dirname "$0")/../servers.sh"

# --hz 1 keeps background tasks, which depend on elapsed time, out of the counts.
redis_wrapper=(valgrind --quiet --tool=callgrind --callgrind-out-file="$dir/redis-counts")
server_wrapper=(valgrind --quiet --tool=callgrind --callgrind-out-file="$dir/server-counts")
start_redis redis --appendonly yes --hz 1

# Name and arguments of `claimlock bench`. A round with a key per caller reuses its lock, so spent tokens are trimmed.
workloads=(
    'claim|claim --in-flight 1 --count 1000'
    'claim, batched|claim --in-flight 64 --count 2000'
    'claim, pipelined|claim --pipeline --in-flight 64 --count 4000'
    'claim + complete|claim --complete --in-flight 1 --count 500'
    'pair, batched|claim --complete --in-flight 64 --count 2000'
    'uncertain pair|claim --complete --uncertain --in-flight 1 --count 500'
    'uncertain pair, batched|claim --complete --uncertain --in-flight 64 --count 2000'
    'lock pair|lock --in-flight 1 --count 500'
    'lock pair, batched|lock --in-flight 32 --count 1000'
    'handover|lock --contended 16 --count 500'
)
declare -A instructions
for binary in "$1" "$2"; do
    start_claimlock "$binary" --redis-url "unix://$dir/redis.sock" --store-timeout 10s
    "$1" bench lock --in-flight 8 --count 200 --duration 10m --endpoint "$endpoint" >/dev/null
    for workload in "${workloads[@]}"; do
        read -ra arguments <<<"${workload#*|}"
        redis-cli -s "$dir/redis.sock" --eval "$(dirname "$0")/delete-data.lua" >/dev/null
        callgrind_control --zero "${pid[redis]}" "${pid[server]}" >/dev/null 2>&1
        rounds=$("$1" bench "${arguments[@]}" --warm-up 0s --duration 10m --endpoint "$endpoint" -o json | jq .done)
        callgrind_control --dump "${pid[redis]}" "${pid[server]}" >/dev/null 2>&1
        for process in redis server; do
            instructions[$process$binary$workload]=$(($(sed -n 's/^totals: //p' "$dir/$process"-counts.*) / rounds))
            rm "$dir/$process"-counts.*
        done
    done
done

for process in redis server; do
    printf '%-24s %10s %10s %6s\n' "$process instructions per" this baseline ratio
    for workload in "${workloads[@]}"; do
        awk -v name="${workload%%|*}" -v this="${instructions[$process$1$workload]}" -v baseline="${instructions[$process$2$workload]}" \
            'BEGIN { printf "%-24s %10d %10d %6.3f\n", name, this, baseline, this / baseline }'
    done
done
