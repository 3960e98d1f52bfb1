"""The client's clock. Leases and deadlines follow real time, even if a test uses freezegun or time-machine."""

import sys
import time
from functools import partial
from types import BuiltinFunctionType

# freezegun replaces time.monotonic in every module, but not inside a partial.
monotonic = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "clock_gettime") else partial(time.monotonic)
)


def is_wall_clock_fake() -> bool:
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    return not isinstance(time.time, BuiltinFunctionType) or (hatch is not None and hatch.is_travelling())
