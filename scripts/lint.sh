#!/usr/bin/env bash
# Lints the shell, workflow, Lua and SQL files that are not listed in lint-exempt.txt. Skips the linters in MISSING_TOOLS.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

lint() { # pattern, command...
    local pattern=$1 files
    shift
    mapfile -t files < <(
        find . \( -name target -o -name node_modules -o -name .venv -o -name .git \) -prune -o -path "$pattern" -type f -print |
            cut -c3- | grep -vxFf scripts/lint-exempt.txt
    )
    if [[ ${#files[@]} -gt 0 && " ${MISSING_TOOLS:-} " != *" $1 "* ]]; then
        scripts/install-needs.sh "$1"
        "$@" "${files[@]}"
    fi
}

lint '*.sh' shellcheck .ci/run deploy/debian/{postinst,prerm,postrm}
lint './.github/workflows/*' actionlint
lint '*.lua' luacheck --quiet
lint '*.sql' sqlfluff lint
