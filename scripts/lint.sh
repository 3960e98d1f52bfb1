#!/usr/bin/env bash
# Finds the files of a language and checks all that lint-exempt.txt does not list. The targets in mk/lint.mk install the tools.
#
#   scripts/lint.sh [scripts|python|javascript|go]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

files() { # regular expression for the path
    find . \( -name target -o -name node_modules -o -name .venv -o -name .git -o -path ./dist -o -path './clients/*/dist' \) -prune \
        -o -type f -print | cut -c3- | grep -E "$1" | grep -vxFf scripts/lint-exempt.txt | sort
}

# Runs a command with the lines of standard input as its last arguments.
run() { tr '\n' '\0' | xargs -0 "$@"; }

directories() { run -n 1 dirname | sort -u; }

unless_missing() { # regular expression, command...
    [[ " ${MISSING_TOOLS:-} " != *" $2 "* ]] || return 0
    scripts/install-needs.sh "$2"
    files "$1" | run "${@:2}"
}

case ${1:-scripts} in
    scripts)
        unless_missing '\.sh$|^\.ci/run$|^deploy/debian/(pre|post)' shellcheck
        unless_missing '^\.github/workflows/' actionlint
        unless_missing '\.lua$' luacheck --quiet
        unless_missing '\.rb$' rubocop --format quiet
        unless_missing '\.sql$' sqlfluff lint
        ;;
    python)
        PATH=$PWD/clients/python/.venv/bin:$PATH
        files '\.pyi?$' | run ruff check
        files '\.pyi?$' | run ruff format --check
        (cd clients/python && mypy)
        # One directory at a time, because programs import their siblings and share names. A demo is an example's test.
        sources=$(files '\.py$' | grep -vE '^(tests|clients/python)/|/demo\.py$' | sed 's|^|./|')
        directories <<<"$sources" | while read -r directory; do
            grep -E "^$directory/[^/]+$" <<<"$sources" | run mypy --strict --cache-dir target/mypy
        done
        ;;
    javascript)
        PATH=$PWD/clients/typescript/node_modules/.bin:$PATH
        files '\.[cm]?[jt]sx?$|^clients/typescript/.*\.json$' | run biome check
        # The client's build checks its own types.
        files '/tsconfig\.json$' | grep -v '^clients/typescript/' | run -n 1 tsc --project
        ;;
    go)
        export CGO_ENABLED=0
        files '\.go$' | run gofmt -d
        staticcheck=$(go -C tests/robustness tool -n staticcheck)
        # The client's modules form one workspace.
        files '/go\.mod$' | directories | grep -v '^clients/go/' | while read -r module; do
            (cd "$module" && go vet work && "$staticcheck" work)
        done
        ;;
    *) echo "usage: $0 [scripts|python|javascript|go]" >&2 && exit 2 ;;
esac
