"""Test helpers: a real server, a fault-injecting proxy and deterministic tokens.

>>> with start_claimlock() as service, Claimlock(service.endpoint) as client: ...

For pytest there are fixtures in :mod:`claimlock.testing.pytest_plugin`.
"""

from __future__ import annotations

from .proxy import Proxy
from .service import BinaryMissing, Service, find_binary, start_claimlock
from .tokens import fixed_tokens

__all__ = ["BinaryMissing", "Proxy", "Service", "find_binary", "fixed_tokens", "start_claimlock"]
