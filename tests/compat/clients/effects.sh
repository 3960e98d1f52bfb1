#!/usr/bin/env bash
# Runs a release's checkout services against today's application schema and the server in CLAIMLOCK_BIN.
#
#   tests/compat/clients/effects.sh target/released/COMMIT/source
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
source=$(cd "$1" && pwd)
[[ -d $source/tests/effects ]] || exit 0
CLAIMLOCK_BIN=$(realpath "$CLAIMLOCK_BIN")
export RUST_CHECKOUT=$source/../claimlock-rust-checkout
pytest=("$root/clients/python/.venv/bin/python" -m pytest --quiet)

# The release's tree, with today's schema.
copy=$root/target/compat-clients/effects
rm -rf "$copy"
mkdir -p "$copy"/{src/ledger,tests}
cp -R "$source/tests/effects" "$copy/tests"
cp "$root/src/application/schema.sql" "$copy/src/ledger/effects.sql"
ln -s "$source"/{clients,docs,target} "$copy"
cd "$copy/tests/effects"
mapfile -t exceptions < <(sed '/^#/d; /^$/d; s/^/--deselect=/' "$root/tests/compat/clients/effects.exceptions")
PYTHONPATH=$source/clients/python/src "${pytest[@]}" --rootdir . "${exceptions[@]}"

cd "$root/tests/system/effects"
export CHECKOUT_ROOT=$source
"${pytest[@]}" test_upgrade.py test_rolling_deployment.py
# The control for today's clients: the released ones must strand calls.
"${pytest[@]}" test_database_faults.py -k released
