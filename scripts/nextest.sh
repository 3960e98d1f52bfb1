#!/usr/bin/env bash
# Runs one profile of .config/nextest.toml.
#
#   scripts/nextest.sh PROFILE [NEXTEST-ARGUMENT...]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

# The one concurrency budget. Most tests wait for a lease or a timeout, so it is larger than the number of cores.
export NEXTEST_TEST_THREADS=${JOBS:-$((4 * $(getconf _NPROCESSORS_ONLN)))}

# The profile's filter selects the tests. #[ignore] only keeps a test out of `cargo test`.
exec scripts/test-env.sh cargo nextest run --locked --workspace --all-features --run-ignored all --profile "$@"
