#!/usr/bin/env bash
# Runs a program of v2/ with the built clients in a directory, against the server at CLAIMLOCK_ENDPOINT.
#
#   tests/compat/run-v2.sh go|java|python|typescript|gateway CLIENTS-DIRECTORY
#
# The server must have the keys of v2/fixtures/clients.json.gz. With RECORD=1, the program creates them instead.
# The gateway is that of CLAIMLOCK_BIN.
set -euo pipefail
compat=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$2"

case $1 in
go) CGO_ENABLED=0 go -C go/gocron run "$compat/v2/go_v2.go" ;;
java)
    classes=$(mktemp -d)
    trap 'rm -r "$classes"' EXIT
    classpath=$classes:$(<java/conformance/target/classpath)
    javac -J-XX:TieredStopAtLevel=1 -encoding UTF-8 -proc:none -parameters -cp "$classpath" -d "$classes" "$compat/v2/JavaV2.java"
    java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$classpath" compat.JavaV2
    ;;
python | gateway) PYTHONPATH=python/src "$compat/../../clients/python/.venv/bin/python" "$compat/v2/$1_v2.py" ;;
# On standard input, a program resolves its imports from the working directory.
typescript) cd typescript && node --input-type=module <"$compat/v2/typescript_v2.mjs" ;;
*) echo "unknown program: $1" >&2 && exit 2 ;;
esac
