#!/usr/bin/env bash
# Generates the stubs of the TypeScript or the Python client from the wire contract. Needs what `make clients`
# installs.
#
#   scripts/generate-clients.sh typescript|python            over the client's own
#   scripts/generate-clients.sh typescript|python --check    beside them; fails where the client's own differ
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
client=$1
folder=$root/clients/$client
out=$folder
if [[ ${2:-} == --check ]]; then
    out=$(mktemp -d)
    trap 'rm -rf "$out"' EXIT
fi

case $client in
    typescript)
        stubs=src/gen
        (cd "$folder" && npx --no-install buf generate --output "$out")
        ;;
    python)
        stubs=src/claimlock/v1
        mkdir -p "$out/src"
        "$folder/.venv/bin/python" -m grpc_tools.protoc -I "$root/proto" \
            --python_out="$out/src" --pyi_out="$out/src" --grpc_python_out="$out/src" \
            "$root"/proto/claimlock/v1/*.proto
        ;;
    *)
        echo "error: no such client: $client" >&2
        exit 1
        ;;
esac

if [[ $out != "$folder" ]]; then
    diff --recursive --brief --exclude __init__.py --exclude __pycache__ "$folder/$stubs" "$out/$stubs" || {
        echo "error: the stubs in clients/$client/$stubs are not those of proto/: make generate" >&2
        exit 1
    }
fi
