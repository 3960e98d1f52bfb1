#!/usr/bin/env bash
# Generates the stubs of the TypeScript, Python, Go or Rust client from the wire contract. Needs what `make clients`
# installs. For TypeScript, also generates the root package.json.
#
#   scripts/generate-clients.sh typescript|python|go|rust            over the client's own
#   scripts/generate-clients.sh typescript|python|go|rust --check    beside them; fails where the client's own differ
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
client=$1
folder=$root/clients/$client
out=$folder
if [[ ${2:-} == --check ]]; then
    out=$(mktemp -d)
    trap 'rm -rf "$out"' EXIT
fi

minimum_version() {
    sed -n "s/.*\"$1>=\([0-9.]*\).*/\1/p" "$folder/pyproject.toml"
}

case $client in
    typescript)
        stubs=src/gen
        (cd "$folder" && npx --no-install buf generate --output "$out")
        manifest=$(node "$root/scripts/root-package.mjs")
        if [[ $out == "$folder" ]]; then
            echo "$manifest" >"$root/package.json"
        elif [[ $manifest != "$(<"$root/package.json")" ]]; then
            echo "error: package.json is out of date with clients/typescript/package.json: make generate" >&2
            exit 1
        fi
        ;;
    python)
        stubs=src/claimlock/v1
        mkdir -p "$out/src"
        "$folder/.venv/bin/python" -m grpc_tools.protoc -I "$root/proto" \
            --python_out="$out/src" --pyi_out="$out/src" --grpc_python_out="$out/src" \
            "$root"/proto/claimlock/v1/*.proto
        # The stubs refuse to load on a runtime older than their generator. Lower that limit to the minimum versions in
        # pyproject.toml, which `make test-install` tests. An older generator has no wheels for the newest Python.
        protobuf=$(minimum_version protobuf)
        grpcio=$(minimum_version grpcio)
        perl -0pi -e "s/Domain.PUBLIC,\K(\s+\d+,){3}/ ${protobuf//./, },/ or die" "$out/$stubs"/*_pb2.py
        perl -0pi -e "s/GRPC_GENERATED_VERSION = '\K[\d.]+/$grpcio/ or die" "$out/$stubs"/*_pb2_grpc.py
        ;;
    go)
        stubs=claimlock/v1
        (cd "$folder" && "$root/clients/typescript/node_modules/.bin/buf" generate --output "$out")
        ;;
    rust)
        # The crate's build script generates the code from this descriptor.
        stubs=src/generated
        mkdir -p "$out/$stubs"
        "$root/clients/typescript/node_modules/.bin/buf" build "$root/proto" --as-file-descriptor-set --exclude-source-info \
            --output "$out/$stubs/contract.binpb"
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
