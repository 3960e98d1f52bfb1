#!/usr/bin/env bash
# Runs a program of v2/ or later with the built clients in a directory, against the server at CLAIMLOCK_ENDPOINT.
#
#   tests/compat/run.sh 2|3|4|5|6 go|java|python|typescript|gateway|operator CLIENTS-DIRECTORY
#
# The server must have the keys of that version's fixtures/clients.json.gz. With RECORD=1, the program creates them instead.
# The clients' programs of v4/, and all later ones, use the rows in DATABASE_URL instead of keys.
# The gateway and the CLI are those of CLAIMLOCK_BIN.
set -euo pipefail
compat=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
version=$1 name=$2
program=$compat/v$version/${name}_v$version
cd "$3"

case $name in
go) CGO_ENABLED=0 go -C go/gocron run "$program.go" ;;
java)
    classes=$(mktemp -d)
    trap 'rm -r "$classes"' EXIT
    classpath=$classes:$(<java/conformance/target/classpath)
    javac -J-XX:TieredStopAtLevel=1 -encoding UTF-8 -proc:none -parameters -cp "$classpath" -d "$classes" "$compat/v$version/JavaV$version.java"
    java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$classpath" "compat.JavaV$version"
    ;;
python | gateway | operator) PYTHONPATH=python/src "$compat/../../clients/python/.venv/bin/python" "$program.py" ;;
# On standard input, a program resolves its imports from the working directory.
typescript) cd typescript && node --input-type=module <"$program.mjs" ;;
*) echo "unknown program: $name" >&2 && exit 2 ;;
esac
