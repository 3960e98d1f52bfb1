#!/usr/bin/env bash
# Runs a release's checkout services against today's application schema and the server in CLAIMLOCK_BIN.
#
#   tests/compat/clients/effects.sh target/released/COMMIT/source
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
source=$(cd "$1" && pwd)
release=$(basename "$(dirname "$source")")
suite=tests/system/effects schema=src/application/schema.sql
[[ $release != 01565665 ]] || suite=tests/effects schema=src/ledger/effects.sql
[[ -d $source/$suite ]] || exit 0
CLAIMLOCK_BIN=$(realpath "$CLAIMLOCK_BIN")
export RUST_CHECKOUT=${source%/*}/claimlock-rust-checkout
pytest=("$root/clients/python/.venv/bin/python" -m pytest --quiet)

# The release's tree, with today's schema. Since 0.6.0, its tests get that from CLAIMLOCK_BIN instead of this file.
copy=$root/target/compat-clients/effects
rm -rf "$copy"
mkdir -p "$copy/${schema%/*}"
cp -R "$source/tests" "$copy"
"$CLAIMLOCK_BIN" schema >"$copy/$schema"
ln -s "$source"/{clients,deploy,docs,scripts,target} "$copy"
cd "$copy/$suite"
# Before 0.6.0, the tests expect orders in sequence, but do not sort them.
sed -i 's/\(SELECT id FROM orders WHERE key = %s\)"/\1 ORDER BY id"/' shop.py
mapfile -t exceptions < <(sed -n "s/^[^ #]*${release}[^ ]* /--deselect=/p" "$root/tests/compat/clients/effects.exceptions")
PYTHONPATH=$source/clients/python/src "${pytest[@]}" --rootdir . "${exceptions[@]}"

cd "$root/tests/system/effects"
export CHECKOUT_ROOT=$source
"${pytest[@]}" test_upgrade.py test_rolling_deployment.py
# The control for today's clients: those of 0.4.0 must strand calls.
[[ $release != 01565665 ]] || "${pytest[@]}" test_database_faults.py -k released
