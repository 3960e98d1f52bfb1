"""What an operator does meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import grpc

from claimlock.testing import Service
from claimlock.v1 import admin_pb2, admin_pb2_grpc

T = TypeVar("T")


def force_release(service: Service, resource: str) -> None:
    """Takes a lock away from its holders."""
    request = admin_pb2.ForceReleaseLockRequest(tenant="default", resource=resource, reason="a test")
    _ask(service, lambda admin: admin.ForceReleaseLock(request, timeout=10))


def is_held(service: Service, resource: str) -> bool:
    """Looks at a lock without taking it, so that whoever asks for it meanwhile gets it."""
    return bool(_lock(service, resource).holders)


def waiters(service: Service, resource: str) -> int:
    """How many stand in the queue of a lock."""
    return _lock(service, resource).queue_length


def lease_left(service: Service, resource: str) -> float:
    """Of the only holder of a lock, in seconds. It grows by a renewal alone."""
    (holder,) = _lock(service, resource).holders
    return holder.lease_left.ToTimedelta().total_seconds()


def is_claimed(service: Service, key: str) -> bool:
    request = admin_pb2.GetClaimRequest(tenant="default", key=key)
    return _ask(service, lambda admin: admin.GetClaim(request, timeout=10)).HasField("claim")


def _lock(service: Service, resource: str) -> admin_pb2.LockInfo:
    request = admin_pb2.GetLockRequest(tenant="default", resource=resource)
    return _ask(service, lambda admin: admin.GetLock(request, timeout=10)).lock


def _ask(service: Service, ask: Callable[[admin_pb2_grpc.AdminServiceStub], T]) -> T:
    with grpc.insecure_channel(service.grpc_addr) as channel:
        return ask(admin_pb2_grpc.AdminServiceStub(channel))
