"""Converts the durations that callers pass."""

import math
from datetime import timedelta

from ...request import Duration

FOREVER = 10 * 365 * 24 * 3600.0
"""An effectively infinite wait in seconds, small enough not to overflow any clock."""


def seconds(duration: Duration) -> float:
    """Converts a duration to seconds."""
    value = duration.total_seconds() if isinstance(duration, timedelta) else float(duration)
    if math.isnan(value):
        raise ValueError("duration is NaN: pass seconds or a timedelta")
    return value


def milliseconds(duration: Duration) -> int:
    """Rounds to whole milliseconds and clamps to ``FOREVER``."""
    return round(min(seconds(duration), FOREVER) * 1000)
