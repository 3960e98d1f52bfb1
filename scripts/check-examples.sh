#!/usr/bin/env bash
# Runs the examples against CLAIMLOCK_BIN or the service in target/debug, and checks their results.
#
#   scripts/check-examples.sh [NAME]...     all of them unless named
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

scripts/typescript-needs.sh
(cd clients/typescript && npm run --silent build)
scripts/examples-needs.sh

make --no-print-directory python-client
python=$PWD/clients/python/.venv/bin/python
installed=clients/python/.venv/.installed-examples
if [[ ! -e $installed || examples/requirements.txt -nt $installed ]]; then
    "$python" -m pip install --quiet --requirement examples/requirements.txt
    touch "$installed"
fi

export CLAIMLOCK_BIN=${CLAIMLOCK_BIN:-$PWD/target/debug/claimlock}
PYTHON=$python examples/run-all.sh "$@"

# The tutorial of generated-stubs, with the install lines that CI leaves out.
if [[ $# -eq 0 ]]; then
    scripts/install-needs.sh go ruby-grpc
    INSTALL=1 "$python" -m pytest --quiet tests/system/docs -k 'tutorial or install'
fi
