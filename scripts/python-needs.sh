#!/usr/bin/env bash
# Makes an environment in clients/python/.venv with the Python client, what it is checked with and the frameworks that it is
# tested with, unless it is there. `make python-client` also builds the client's extension.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../clients/python"

installed=.venv/.installed
if [[ ! -e $installed || pyproject.toml -nt $installed ]]; then
    python3 -m venv .venv
    .venv/bin/python -m pip install --quiet --upgrade pip
    # An editable installation would compile an optimised extension.
    .venv/bin/python -m pip install --quiet --only-deps '.[grpc]'
    .venv/bin/python -m pip install --quiet --group dev
    echo "$PWD/src" >"$(.venv/bin/python -c 'import site; print(site.getsitepackages()[0])')/claimlock.pth"
    touch "$installed"
fi
