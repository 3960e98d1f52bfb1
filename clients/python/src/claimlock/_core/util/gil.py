"""Shortens the waits for the GIL while the application's threads starve the client's.

A renewal takes the GIL about 15 times, on four threads. Each time it competes with every computing thread, and the
interpreter is not fair: with eight of them, a wait can take a second. The waits are proportional to the interpreter's
switch interval, so a starved loop lowers that while it has urgent work.
"""

import math
import os
import sys

from .clock import monotonic

# Durations are in seconds. A computing thread gives up the GIL after 5 ms, so a shorter delay has another cause.
_MIN_DELAY = 0.004
# The loop counts as starved for this long once consecutive delays add up to ``_STARVED``.
_STARVED_FOR = 10.0
_STARVED = 0.025
# The switch interval during a call. With eight computing threads, it costs them about a tenth of their speed.
_CALL_INTERVAL = 0.0001
# A call that takes longer is waiting for the server.
_MAX_CALL = 5.0
# The loop wakes this often during a call, because it cannot see the waits of grpc's threads.
_PROBE_INTERVAL = 0.02
# The switch interval during a short sleep. A short lease cannot afford even one long wait at its end.
_SLEEP_INTERVAL = 0.001
_MAX_SLEEP = 2.0

# The application's switch interval and its replacement, while that is in effect.
_intervals: tuple[float, float] | None = None


class GilMonitor:
    """A context manager around each call and renewal. Use it only on its loop."""

    def __init__(self) -> None:
        self._pending = 0
        self._delay = 0.0
        self._due = math.inf
        self._call_until = self._starved_until = -math.inf

    def __enter__(self) -> None:
        self._pending += 1
        self._call_until = monotonic() + _MAX_CALL

    def __exit__(self, *error: object) -> None:
        self._pending -= 1

    def before_poll(self, timeout: float | None) -> float | None:
        """Returns the timeout for the loop's next poll."""
        now = monotonic()
        # Starting a grpc call gives up the GIL too.
        if now - self._due >= _MIN_DELAY:
            self._add_delay(now)
        if timeout != 0:
            interval = _SLEEP_INTERVAL if timeout is not None and timeout < _MAX_SLEEP else math.inf
            if self._pending and now < self._call_until:
                interval = _CALL_INTERVAL
                timeout = _PROBE_INTERVAL if timeout is None else min(timeout, _PROBE_INTERVAL)
            _limit_interval(interval if now < self._starved_until else math.inf)
        self._due = math.inf if timeout is None else now + timeout
        return timeout

    def on_wake(self) -> None:
        """Records that another thread has interrupted the poll. Thread-safe."""
        self._due = min(self._due, monotonic())

    def after_poll(self) -> None:
        now = monotonic()
        if now - self._due >= _MIN_DELAY:
            self._add_delay(now)
        else:
            self._delay = 0.0
        self._due = now

    def _add_delay(self, now: float) -> None:
        self._delay += now - self._due
        if self._delay >= _STARVED:
            self._starved_until = now + _STARVED_FOR
        if now < self._starved_until:
            _limit_interval(_CALL_INTERVAL)


def _limit_interval(limit: float = math.inf) -> None:
    """Without a limit, restores the application's switch interval. One that it sets meanwhile replaces the old one."""
    global _intervals
    if _intervals is None and limit == math.inf:
        return
    original = current = sys.getswitchinterval()
    if _intervals is not None and current == _intervals[1]:
        original = _intervals[0]
    # The interpreter truncates to microseconds.
    sys.setswitchinterval(min(original, limit) + 1e-9)
    _intervals = (original, sys.getswitchinterval()) if limit < original else None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_limit_interval)
