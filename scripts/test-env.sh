#!/usr/bin/env bash
# Runs a command in the environment that suits the tests.
#
#   scripts/test-env.sh COMMAND...
set -euo pipefail

# Keep the servers' files in memory if 2 GB are free: on a disk, one test's fsync stalls the others.
if [[ -z ${TMPDIR:-} && -w /dev/shm ]] && ! grep -q ' /dev/shm .*noexec' /proc/mounts &&
    [[ $(df -k --output=avail /dev/shm | tail -n 1) -gt 2000000 ]]; then
    export TMPDIR=/dev/shm
fi

# Hundreds of Python processes start; each would otherwise compile the client again.
unset PYTHONDONTWRITEBYTECODE
# The tests bring their own CAs, and loading certificates slows down every start of Node.js.
unset NODE_EXTRA_CA_CERTS

# A background job starts with SIGINT ignored, which the programs under test would inherit.
exec env --default-signal "$@"
