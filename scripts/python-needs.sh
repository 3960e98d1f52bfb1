#!/usr/bin/env bash
# Makes an environment in clients/python/.venv with the Python client, what it is checked with and the frameworks that it is
# tested with, unless it is there.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../clients/python"

installed=.venv/.installed
if [[ ! -e $installed || pyproject.toml -nt $installed ]]; then
    python3 -m venv .venv
    .venv/bin/python -m pip install --quiet --upgrade pip
    .venv/bin/python -m pip install --quiet --editable . --group dev
    touch "$installed"
fi
