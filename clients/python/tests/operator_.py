"""Operator actions for tests."""

from collections.abc import Callable

import grpc

from claimlock.testing import Service
from claimlock.v1 import admin_pb2, admin_pb2_grpc


def force_release(service: Service, resource: str) -> None:
    """Force-releases a lock."""
    request = admin_pb2.ForceReleaseLockRequest(tenant="default", resource=resource, reason="a test")
    _ask(service, lambda admin: admin.ForceReleaseLock(request, timeout=10))


def is_held(service: Service, resource: str) -> bool:
    """Inspects a lock without acquiring it, so that it does not compete with other callers."""
    return bool(_lock(service, resource).holders)


def waiters(service: Service, resource: str) -> int:
    """The length of a lock's queue."""
    return _lock(service, resource).queue_length


def lease_left(service: Service, resource: str) -> float:
    """The sole holder's remaining lease, in seconds. Only a renewal increases it."""
    (holder,) = _lock(service, resource).holders
    return holder.lease_left.ToTimedelta().total_seconds()


def is_claimed(service: Service, key: str) -> bool:
    request = admin_pb2.GetClaimRequest(tenant="default", key=key)
    return _ask(service, lambda admin: admin.GetClaim(request, timeout=10)).HasField("claim")


def _lock(service: Service, resource: str) -> admin_pb2.LockInfo:
    request = admin_pb2.GetLockRequest(tenant="default", resource=resource)
    return _ask(service, lambda admin: admin.GetLock(request, timeout=10)).lock


def _ask[T](service: Service, ask: Callable[[admin_pb2_grpc.AdminServiceStub], T]) -> T:
    with grpc.insecure_channel(service.grpc_addr) as channel:
        return ask(admin_pb2_grpc.AdminServiceStub(channel))
