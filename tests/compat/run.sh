#!/usr/bin/env bash
# Runs a program of programs/ with the built clients in a directory, against the server at CLAIMLOCK_ENDPOINT.
#
#   tests/compat/run.sh go|java|python|typescript|gateway|cli FIXTURE CLIENTS-DIRECTORY
#
# The program replays what a release stored. With RECORD=1, it stores that instead. FIXTURE is one of these:
#
#   keys                       the server has the keys of clients.json.gz
#   steps, functions, resends  DATABASE_URL has the rows of the fixture with that name
#
# The gateway and the CLI are those of CLAIMLOCK_BIN.
set -euo pipefail
programs=$(cd "$(dirname "${BASH_SOURCE[0]}")/programs" && pwd)
python=$programs/../../../clients/python/.venv/bin/python
name=$1 fixture=$2
cd "$3"

case $name in
go) CGO_ENABLED=0 go -C go/internal/effects run "$programs/client.go" "$fixture" ;;
java)
    classes=$(mktemp -d)
    trap 'rm -r "$classes"' EXIT
    classpath=$classes:$(<java/conformance/target/classpath)
    javac -J-XX:TieredStopAtLevel=1 -encoding UTF-8 -proc:none -parameters -cp "$classpath" -d "$classes" "$programs/Client.java"
    java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp "$classpath" compat.Client "$fixture"
    ;;
python) PYTHONPATH=python/src "$python" "$programs/client.py" "$fixture" ;;
gateway | cli) "$python" "$programs/$name.py" "$fixture" ;;
# On standard input, a program resolves its imports from the working directory.
typescript) cd typescript && node --input-type=module - "$fixture" <"$programs/client.mjs" ;;
*) echo "unknown program: $name" >&2 && exit 2 ;;
esac
