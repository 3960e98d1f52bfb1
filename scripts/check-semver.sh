#!/usr/bin/env bash
# Checks that the Rust client breaks a release's public API only where tests/compat/rust-breaks.txt says.
# Usage: scripts/check-semver.sh RELEASE_SOURCE
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Exit code 100 means that the comparison ran, and found breaks.
report=$(cargo semver-checks --color never --release-type minor --baseline-root "$1" --package claimlock-client) || [[ $? == 100 ]]

# The report has one indented line for each break, which ends with the item's location.
found=$(sed -nE '/^Failed in:/,/^$/ { s/,? (previously )?in (file )?[^ ]*:[0-9]+$//; s/^  //p }' <<<"$report" | LC_ALL=C sort -u)
listed=$(sed '/^#/d' tests/compat/rust-breaks.txt | LC_ALL=C sort)
if ! diff --unified=0 --label listed --label found <(echo "$listed") <(echo "$found"); then
  echo 'Undo each new break, or give it an upgrade step in CHANGELOG.md and add it to tests/compat/rust-breaks.txt.' >&2
  exit 1
fi
echo 'The Rust client has only the breaks in tests/compat/rust-breaks.txt.'
