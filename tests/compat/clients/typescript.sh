#!/usr/bin/env bash
# Compiles and runs a release's own TypeScript tests against today's built client and the server in CLAIMLOCK_BIN,
# except those in typescript.exceptions.
#
#   tests/compat/clients/typescript.sh SOURCE [TEST...]    # TEST is, for example, web/nest
set -euo pipefail
shopt -s globstar nullglob
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
source=$(cd "$1" && pwd)
release=$(basename "$(dirname "$source")")
released=$source/clients/typescript
shift
[[ -d $released ]] || exit 0
tree=$root/target/compat-clients/typescript
copy=$tree/clients/typescript
rm -rf "$tree"
mkdir -p "$copy/dist"
"$root/tests/compat/link-release.sh" "$source" "$tree"
cd "$copy"
cp -R --no-preserve=mode "$released"/{test,docs,README.md,tsconfig.json} "$root/clients/typescript/package.json" .
[[ ! -d test/effects ]] || install -D -m 644 {"$released",.}/conformance/transaction.ts
cp -R "$root/clients/typescript/dist/src" dist
cp -R dist/src .
ln -s "$root/clients/typescript/node_modules" .

while IFS= read -r exception; do
    exception=${exception#"$release "}
    case $exception in
        'file '*) rm -rf "test/${exception#* }" ;;
        'test '*) sed -i "s/(\"${exception#* }/.skip&/" test/**/*.ts ;;
        'edit '*) sed -i "${exception#* }" test/**/*.ts ;;
    esac
done <"$root/tests/compat/clients/typescript.exceptions"

node_modules/.bin/tsc
tests=("${@/#/dist/test/}")
tests=("${tests[@]/%/.test.js}")
(($#)) || tests=(dist/test/**/*.test.js)
node --test --test-force-exit --test-timeout 600000 --test-reporter spec --test-concurrency 2 "${tests[@]}"
