#!/usr/bin/env bash
# Installs the packages of the examples, as their lock file names them, unless they are there.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# npm writes this file last.
installed=examples/node_modules/.package-lock.json
if [[ ! -e $installed || examples/package-lock.json -nt $installed ]]; then
    npm ci --prefix examples --ignore-scripts --no-audit --no-fund
    touch "$installed"
fi
