"""Reports events in single functions through ``sys.monitoring``, under one tool ID for the whole package."""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from types import CodeType

# Debuggers, coverage tools and profilers have the lower ones.
_TOOL_IDS = (3, 4, 5)


@cache
def tool_id() -> int:
    """Takes a tool ID once. Raises ``RuntimeError`` if none is free."""
    for candidate in _TOOL_IDS:
        with suppress(ValueError):
            sys.monitoring.use_tool_id(candidate, "claimlock")
            return candidate
    owners = ", ".join(str(sys.monitoring.get_tool(each)) for each in _TOOL_IDS)
    raise RuntimeError(f"claimlock needs a free sys.monitoring tool ID: disable one of {owners}")


def watch(code: CodeType, event: int, callback: Callable[[CodeType, int], None]) -> None:
    """Adds an event to those that are reported for this code. An event has one callback for all code."""
    tool = tool_id()
    events = sys.monitoring.get_local_events(tool, code)
    if not events & event:
        sys.monitoring.register_callback(tool, event, callback)
        sys.monitoring.set_local_events(tool, code, events | event)
