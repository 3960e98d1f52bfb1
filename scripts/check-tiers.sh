#!/usr/bin/env bash
# Fails if a test belongs to no profile of .config/nextest.toml, if a file in tests/it is not compiled, or if `cargo test` and
# nextest disagree about which tests `make test` runs, so that one would run twice or never.
#
#   scripts/check-tiers.sh FILTER    the nextest filter for the tests of `make test`
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

list() { # which ignored tests (default, only or all), filter
    cargo nextest list --locked --workspace --all-features --cargo-quiet --message-format oneline \
        --ignore-default-filter --run-ignored "$1" --filterset "$2"
}

uncompiled() {
    find tests/it -name '*.rs' ! -name main.rs | while read -r file; do
        parent=${file%/*}.rs
        grep -qE "mod $(basename "$file" .rs);" "${parent/#tests\/it.rs/tests/it/main.rs}" || echo "$file"
    done
}

expect_none() { # message, command...
    local found
    found=$("${@:2}")
    [[ -z $found ]] || { printf '%s:\n%s\n' "$1" "$found" >&2 && exit 1; }
}

profiles=$(awk -F "'" '/^default-filter/ { printf " - (%s)", $2 }' .config/nextest.toml)
expect_none 'these tests belong to no profile' list all "all()$profiles"
expect_none 'these files are not compiled' uncompiled
expect_none 'these tests never run, because they have #[ignore]' list only "default() & ($1)"
expect_none 'these tests need #[ignore], to keep them out of cargo test' list default 'package(claimlock) & (not default() | test(realtime_))'
