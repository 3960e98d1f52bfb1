#!/usr/bin/env bash
# What `make run` prints before it serves.
set -euo pipefail

cat <<'HINT'

This is a quick build; `cargo build --release` makes the optimised one.

Claimlock runs until you press Ctrl-C. By default, it serves the API on 127.0.0.1:7420, and
health checks and metrics on 127.0.0.1:7421. In another terminal, try:

  export PATH="$PWD/target/release:$PATH"
  claimlock health
  claimlock claim try-1    # prints "claimed", and "inFlight" if you repeat it within 30 s

README.md continues with a replay and a lock.

HINT
