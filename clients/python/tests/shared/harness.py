"""Ports and waits for every Python test suite in the repository."""

import atexit
import gc
import inspect
import time
from collections.abc import Callable
from contextlib import ExitStack

from claimlock.testing import Service
from claimlock.testing._ports import reserve_port

_PORTS = ExitStack()
atexit.register(_PORTS.close)


def free_port() -> int:
    """A port that stays reserved until this process exits. It refuses connections while no server listens on it."""
    return reserve_port(_PORTS)


def until[T](
    read: Callable[[], T],
    condition: Callable[[T], object] = bool,
    *,
    what: str = "a condition",
    within: float = 60,
    interval: float = 0.1,
) -> T:
    """Polls until ``condition`` accepts a value, and returns it."""
    deadline = time.monotonic() + within
    while not condition(value := read()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {within} s waiting for: {what}\n{_describe(read, value)}")
        time.sleep(interval)
    return value


def _describe(read: Callable[[], object], value: object) -> str:
    lines = [f"last saw: {value!r} {getattr(value, 'text', '')}"]
    # Most callers poll a comparison, whose operands say more than `False`.
    if inspect.isfunction(read):
        lines += [f"  {name} = {operand!r:.500}" for name, operand in inspect.getclosurevars(read).nonlocals.items()]
    # Searching for the servers saves every caller from passing them.
    servers = [each for each in gc.get_objects() if type(each) is Service]
    lines += [f"log of {server.endpoint}:\n{server.log[-4000:]}" for server in servers if server.log]
    return "\n".join(lines)
