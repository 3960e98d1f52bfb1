#!/usr/bin/env bash
# Runs the Go adapters' tests on the newest release of each framework and driver, with the server in CLAIMLOCK_BIN.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
copy=$root/target/newest/go
rm -rf "$copy"
mkdir -p "$copy/clients"
cp -R "$root/clients/go" "$copy/clients"
ln -s "$root"/{CHANGELOG.md,docs,scripts,src,tests} "$copy"
cd "$copy/clients/go"

# A new release can need a newer Go.
export CGO_ENABLED=0 GOTOOLCHAIN=auto
for module in . echo echov5 gin gocron otel internal/effects internal/frameworks; do
    GOWORK=off go -C "$module" list -mod=mod -m -f '{{if not (or .Main .Indirect)}}{{.Path}}@latest{{end}}' all |
        GOWORK=off xargs go -C "$module" get
done
go work use
go test -count 1 work
