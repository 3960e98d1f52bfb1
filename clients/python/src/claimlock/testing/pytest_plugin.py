"""pytest fixtures. Enable them in ``conftest.py``: ``pytest_plugins = ["claimlock.testing.pytest_plugin"]``.

If the server binary is missing, tests that need it are skipped, or fail if ``CI`` is set.
"""

import os
from collections.abc import Iterator

import pytest

from .. import AsyncClaimlock, Claimlock
from . import BinaryMissing, Proxy, Service, fixed_tokens, start_claimlock

__all__ = [
    "async_claimlock_client",
    "claimlock_client",
    "claimlock_proxy",
    "claimlock_service",
    "claimlock_tokens",
]


@pytest.fixture(scope="session")
def claimlock_service() -> Iterator[Service]:
    """A real server, shared by the session. Use unique keys and lock names in each test."""
    try:
        service = start_claimlock()
    except BinaryMissing as missing:
        if os.environ.get("CI"):
            raise
        pytest.skip(f"{missing}")
    with service:
        yield service


@pytest.fixture
def claimlock_client(claimlock_service: Service) -> Iterator[Claimlock]:
    """A client for ``claimlock_service``. Its tenant is ``CLAIMLOCK_TENANT``, or set to the empty string."""
    with Claimlock(claimlock_service.endpoint, tenant=os.environ.get("CLAIMLOCK_TENANT", "")) as client:
        yield client


@pytest.fixture
def async_claimlock_client(claimlock_client: Claimlock) -> AsyncClaimlock:
    """An asynchronous client that shares the connection of ``claimlock_client``."""
    return claimlock_client.as_async()


@pytest.fixture
def claimlock_proxy(claimlock_service: Service) -> Iterator[Proxy]:
    """A fault-injecting proxy in front of ``claimlock_service``. It initially forwards all traffic."""
    with Proxy(claimlock_service.grpc_addr) as proxy:
        yield proxy


@pytest.fixture
def claimlock_tokens() -> Iterator[list[str]]:
    """Deterministic tokens; see :func:`claimlock.testing.fixed_tokens`."""
    with fixed_tokens() as tokens:
        yield tokens
