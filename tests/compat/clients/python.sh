#!/usr/bin/env bash
# Runs a release's own Python tests against today's client and the server in CLAIMLOCK_BIN, except those in python.exceptions.
#
#   tests/compat/clients/python.sh target/released/COMMIT/source [PYTEST_ARGUMENT...]
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../.." && pwd)
source=$(cd "$1" && pwd)
[[ -d $source/clients/python ]] || exit 0
release=$(basename "$(dirname "$source")")
CLAIMLOCK_BIN=$(realpath "$CLAIMLOCK_BIN")

# The tests also run the examples of the release's documentation.
copy=$root/target/compat-clients/python/$release
rm -rf "$copy"
mkdir -p "$copy/clients/python"
cp --no-preserve=mode "$source/README.md" "$copy"
cp -R --no-preserve=mode "$source"/clients/python/{README.md,docs,pyproject.toml,tests} "$copy/clients/python"
cp -R "$root/clients/python/src" "$copy/clients/python"
"$root/tests/compat/link-release.sh" "$source" "$copy"

# The tests use private modules that have since moved from _core into its subpackages. Each import gets its own statement
# first. A path holds @ until the end, so that it is not rewritten again when a subpackage is named after a module.
moves=':split; s/(from claimlock\._core import )(\w+), /\1\2; \1/; t split'
for file in "$root"/clients/python/src/claimlock/_core/*/[a-z]*.py; do
    module=$(basename "$file" .py) package=$(basename "${file%/*}")
    [[ -f $source/clients/python/src/claimlock/_core/$module.py ]] || continue
    moves+="; s/claimlock\._core(\.| import )$module\b/claimlock._core@$package\1$module/g"
done
sed -Ei "$moves; s/_core@/_core./g" "$copy"/clients/python/tests/*.py

exceptions=()
while read -r releases test; do
    [[ $releases == *"$release"* ]] || continue
    if [[ $test == *::* ]]; then exceptions+=("--deselect=tests/$test"); else exceptions+=("--ignore=tests/$test"); fi
done <"$root/tests/compat/clients/python.exceptions"

cd "$copy/clients/python"
PYTHONPATH=$PWD/src exec "$root/clients/python/.venv/bin/python" -m pytest --quiet -m 'not stress' "${exceptions[@]}" "${@:2}"
