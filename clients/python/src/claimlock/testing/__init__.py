"""Test helpers: a real server, a fault-injecting proxy, deterministic tokens, and in-memory steps.

>>> with start_claimlock() as service, Claimlock(service.endpoint) as client: ...

For pytest there are fixtures in :mod:`claimlock.testing.pytest_plugin`.
"""

from .proxy import Proxy
from .rehearsal import Rehearsal, rehearse
from .service import BinaryMissing, Service, find_binary, start_claimlock
from .tokens import fixed_tokens

__all__ = [
    "BinaryMissing",
    "Proxy",
    "Rehearsal",
    "Service",
    "find_binary",
    "fixed_tokens",
    "rehearse",
    "start_claimlock",
]
