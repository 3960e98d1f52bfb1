#!/usr/bin/env bash
# Fails if a test belongs to no profile of .config/nextest.toml, or if a file in tests/it is not compiled.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Lists the tests that no profile selects. Only the profiles named ignored-* run #[ignore] tests.
outside() { # default | only
    local filters
    filters=$(awk -F "'" -v mode="$1" '
        /^\[profile/ { is_relevant = (/ignored-/ ? "only" : "default") == mode }
        is_relevant && /^default-filter/ { printf " - (%s)", $2 }' .config/nextest.toml)
    cargo nextest list --locked --workspace --all-features --cargo-quiet --message-format oneline \
        --ignore-default-filter --run-ignored "$1" --filterset "all()$filters"
}

orphans=$(
    set -e
    outside default
    outside only
    find tests/it -name '*.rs' ! -name main.rs | while read -r file; do
        parent=${file%/*}.rs
        grep -qE "mod $(basename "$file" .rs);" "${parent/#tests\/it.rs/tests/it/main.rs}" || echo "$file"
    done
)
if [[ -n $orphans ]]; then
    printf 'these tests belong to no tier:\n%s\n' "$orphans" >&2
    exit 1
fi
