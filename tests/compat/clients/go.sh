#!/usr/bin/env bash
# Runs a release's own Go tests against today's client and the server in CLAIMLOCK_BIN, except those in go.exceptions.
#
#   tests/compat/clients/go.sh SOURCE [GO_TEST_FLAG...]
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
source=$(cd "$1" && pwd)
release=$(basename "$(dirname "$source")")
released=$source/clients/go
[[ -d $released ]] || exit 0
tree=$root/target/compat-clients/go
copy=$tree/clients/go
rm -rf "$tree"
mkdir -p "$copy"
"$root/tests/compat/link-release.sh" "$source" "$tree"
cp -R "$root/clients/go/." "$copy"
[[ ! -d $released/docs ]] || cp -R --no-preserve=mode "$released/docs" "$copy"
find "$copy" -name '*_test.go' -delete
(cd "$released" && find . -name '*_test.go' -exec cp --parents --no-preserve=mode --target-directory "$copy" {} +)
exceptions=$(sed "s/^$release //; /^#/d; /^$/d; / /d" "$root/tests/compat/clients/go.exceptions" | paste -s -d '|')
CGO_ENABLED=0 go -C "$copy" test -count 1 -skip "$exceptions" "${@:2}" work
