"""The client's clock. Leases and deadlines follow real time, even if a test uses freezegun or time-machine."""

import time
from functools import partial

# freezegun replaces time.monotonic in every module, but not inside a partial.
monotonic = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else partial(time.monotonic)
)
