#!/usr/bin/env bash
# Installs a Python client and the benchmarks' packages into target/bench-python/NAME, and prints that environment's interpreter.
# clients/python/.venv will not do, because its extension is not optimised.
#
#   benches/python-env.sh NAME CLIENT    CLIENT is a directory or a wheel
set -euo pipefail
venv=$(realpath "$(dirname "$0")/..")/target/bench-python/$1
pip() { env -u MATURIN_PEP517_ARGS "$venv/bin/python" -m pip --quiet --disable-pip-version-check "$@" >&2; }

[[ -x $venv/bin/pip ]] || python3 -m venv "$venv"
echo "installing $2 into $venv" >&2
# pip would keep an installed wheel of the same version.
pip uninstall --quiet --yes claimlock
pip install --requirement "$(dirname "$0")/requirements.txt" "$(realpath "$2")"
echo "$venv/bin/python"
