#!/usr/bin/env bash
# Shares the debug builds of Rust dependencies between fresh checkouts. The workspace's own crates are never cached.
#
#   scripts/dependency-cache.sh restore   before a build; does nothing if target/debug exists
#   scripts/dependency-cache.sh save      after it; does nothing unless `restore` found no archive
#
# DEPENDENCY_CACHE names the directory. An empty value disables the cache.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

directory=${DEPENDENCY_CACHE-${XDG_CACHE_HOME:-$HOME/.cache}/claimlock/dependencies}
[[ -n $directory ]] || exit 0
# Cargo checks every fingerprint, so the key affects only how much is rebuilt.
archive=$directory/$({ rustc -vV && cat Cargo.lock Cargo.toml; } | sha256sum | cut -c-16).tar
missed=target/dependency-cache-missed

if [[ $1 == restore && ! -e target/debug ]]; then
    mkdir -p target
    if [[ ! -e $archive ]]; then
        touch "$missed"
    elif ! tar --extract --file "$archive"; then
        echo "discarding the damaged $archive" >&2
        rm -rf target/debug "$archive"
        touch "$missed"
    fi
elif [[ $1 == save && -e $missed ]]; then
    mkdir -p "$directory"
    rm -f "$missed" "$directory"/*.tar "$directory"/*.partial
    # Cargo compares modification times, which only the pax format stores exactly. Test binaries have no extension.
    tar --create --format pax --file "$archive.$$.partial" --exclude '*claimlock*' \
        target/debug/{.fingerprint,build} target/debug/deps/*.*
    mv "$archive.$$.partial" "$archive"
fi
