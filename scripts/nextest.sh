#!/usr/bin/env bash
# Runs one profile of .config/nextest.toml.
#
#   scripts/nextest.sh PROFILE [NEXTEST-ARGUMENT...]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The one concurrency budget. Most tests wait for a lease or a timeout, so it is larger than the number of cores.
export NEXTEST_TEST_THREADS=${JOBS:-$((4 * $(getconf _NPROCESSORS_ONLN)))}

# Keep the servers' files in memory if 2 GB are free: on a disk, one test's fsync stalls the others.
if [[ -z ${TMPDIR:-} && -w /dev/shm ]] && ! grep -q ' /dev/shm .*noexec' /proc/mounts &&
    [[ $(df -k --output=avail /dev/shm | tail -n 1) -gt 2000000 ]]; then
    export TMPDIR=/dev/shm
fi

# Hundreds of Python processes start; each would otherwise compile the client again.
unset PYTHONDONTWRITEBYTECODE
# The tests bring their own CAs, and loading certificates slows down every start of Node.js.
unset NODE_EXTRA_CA_CERTS

[[ $1 != ignored-* ]] || set -- "$@" --run-ignored only

# A background job starts with SIGINT ignored, which the programs under test would inherit.
exec env --default-signal cargo nextest run --locked --workspace --all-features --profile "$@"
