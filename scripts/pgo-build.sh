#!/usr/bin/env bash
# Builds target/pgo/claimlock with whole-program and profile-guided optimisation (PGO), for `make dist PGO=1`.
# An instrumented build runs the common workloads, and the final build is optimised for what they executed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
source benches/servers.sh

host=$(rustc --print host-tuple)
target=$PWD/target/pgo
profiles=$target/profiles
binary=$target/$host/release/claimlock
workloads=(
    'claim --complete' 'claim --complete --pipeline' 'claim --complete --in-flight 1'
    'lock --fresh' 'lock --pipeline' 'lock --contended 8' 'keepalive --locks 2000 --lease 3s'
)

# With --target, the flag does not apply to build scripts and macros.
build() { # a flag for rustc
    CARGO_PROFILE_RELEASE_LTO=fat CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1 CARGO_ENCODED_RUSTFLAGS=$1 \
        cargo build --release --locked --bin claimlock --target "$host" --target-dir "$target"
}

build "-Cprofile-generate=$profiles"
rm -rf "$profiles"
start_claimlock "$binary"
for workload in "${workloads[@]}"; do
    read -ra words <<<"$workload"
    "$binary" bench "${words[@]}" --duration 4s
done
# A process writes its profile when it exits.
stop server
"$(rustc --print target-libdir)/../bin/llvm-profdata" merge --output "$target/merged.profdata" "$profiles"

build "-Cprofile-use=$target/merged.profdata"
install "$binary" "$target/claimlock"
