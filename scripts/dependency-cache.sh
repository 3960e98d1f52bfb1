#!/usr/bin/env bash
# Shares the debug builds of Rust dependencies between fresh checkouts. The workspace's own crates are always rebuilt.
#
#   scripts/dependency-cache.sh restore   before a build; does nothing if target/debug exists
#   scripts/dependency-cache.sh save      after it; does nothing unless `restore` found no archive
#
# DEPENDENCY_CACHE names the directory. An empty value disables the cache. An unusable cache is only a warning.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

directory=${DEPENDENCY_CACHE-${XDG_CACHE_HOME:-$HOME/.cache}/claimlock}
[[ -n $directory ]] || exit 0
prefix=$directory/claimlock-dependencies
# Cargo checks every fingerprint, so the key affects only how much is rebuilt.
archive=$prefix-$({ rustc -vV && cat Cargo.lock Cargo.toml; } | sha256sum | cut -c-16).tar
missed=target/dependency-cache-missed

case ${1:-} in
    restore)
        [[ ! -e target/debug ]] || exit 0
        if [[ ! -e $archive ]] || ! tar --extract --file "$archive"; then
            rm -rf target/debug
            mkdir -p target
            touch "$missed"
        fi
        ;;
    save)
        [[ -e $missed ]] || exit 0
        rm "$missed"
        partial=$archive.$$
        # Cargo compares modification times, which only the pax format stores exactly.
        if mkdir -p "$directory" && tar --create --format pax --file "$partial" --exclude '*claimlock*' target/debug/build; then
            rm -f "$prefix"-*.tar
            mv "$partial" "$archive"
        else
            rm -f "$partial" || true
            echo "warning: cannot save the dependency cache in $directory" >&2
        fi
        ;;
    *)
        echo "usage: $0 restore|save" >&2
        exit 2
        ;;
esac
