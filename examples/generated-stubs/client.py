"""Calls Claimlock through generated stubs only. docs/getting-started/generated-stubs.md generates them."""

import itertools
import os
import random
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1.coordination_pb2_grpc import CoordinationServiceStub as Stub

CLAIM_LEASE = timedelta(minutes=2)  # Not renewed, so it must cover the work and the retries.
LOCK_LEASE = timedelta(seconds=6)  # Short for the demonstration; the default is 30 s.
PAGE_SECONDS = 2  # One step of the work, which must be much shorter than the lease.
RETRYABLE = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "CANCELLED", "INTERNAL", "UNKNOWN"}
METADATA = [("traceparent", os.environ.get("TRACEPARENT") or f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01")]


class NotHeld(Exception):
    """The claim or lock was not granted, or was lost."""


class Declined(Exception):
    """The work failed, and certainly had no effect."""


def call(rpc: Callable[..., Any], request: object) -> tuple[Any, float]:
    """Retries the same request, and so the same token. Returns the response and when its attempt was sent."""
    give_up, backoff = time.monotonic() + 30, 0.1
    while True:
        sent = time.monotonic()
        try:
            return rpc(request, timeout=2, metadata=METADATA), sent
        except grpc.RpcError as error:
            trailers: Any = error.trailing_metadata() or ()
            pushback = int(dict(trailers).get("grpc-retry-pushback-ms", 0)) / 1000  # Negative: do not retry.
            delay, backoff = max(pushback, random.uniform(backoff / 2, backoff)), min(2 * backoff, 2)
            if error.code().name not in RETRYABLE or pushback < 0 or time.monotonic() + delay > give_up:
                raise
            time.sleep(delay)


def require(response: Any, outcome: str) -> Any:
    """Returns the expected outcome. Any other, including one that these stubs do not know, is a refusal."""
    if not response.HasField(outcome):
        raise NotHeld(f"expected {outcome}, got {response.WhichOneof('outcome')}")
    return getattr(response, outcome)


def once(stub: Stub, key: str, body: bytes, work: Callable[[], bytes]) -> bytes:
    """Runs the work and stores its result, or returns the result of an earlier run."""
    token = secrets.token_hex(16)
    policy = pb.LEASE_OVER_POLICY_MARK_UNCERTAIN  # After a crash, block the key instead of repeating the work.
    request = pb.ClaimRequest(key=key, claim_token=token, body=body, lease=CLAIM_LEASE, on_lease_over=policy)

    def abandon(effect: pb.AbandonEffect) -> None:
        with suppress(grpc.RpcError):
            call(stub.Abandon, pb.AbandonRequest(key=key, claim_token=token, effect=effect))

    try:
        response, _ = call(stub.Claim, request)
    except BaseException:
        abandon(pb.ABANDON_EFFECT_NONE)  # The key may have been granted, and every response lost.
        raise
    if response.replay.HasField("response"):
        return bytes(response.replay.response.body)
    receipt = require(response, "claimed").receipt  # Lets Complete succeed even if Redis loses the claim.
    try:
        result = pb.StoredResponse(body=work())
    except BaseException as error:
        abandon(pb.ABANDON_EFFECT_NONE if isinstance(error, Declined) else pb.ABANDON_EFFECT_UNKNOWN)
        raise
    response, _ = call(stub.Complete, pb.CompleteRequest(key=key, claim_token=token, receipt=receipt, response=result))
    require(response, "completed")
    return result.body


class Lease:
    """Tracks a lock's expiry on the local clock, so that work stops even if the server is unreachable."""

    def __init__(self, sent: float, acquired: pb.LockAcquired) -> None:
        self.fencing_token, self.expiry = acquired.fencing_token, 0.0
        self.ended, self.reason = threading.Event(), "the lease was not renewed in time"
        self.extend(sent, acquired)

    def extend(self, sent: float, grant: pb.LockAcquired | pb.Renewed) -> None:
        # Count from the request, because the response may have been delayed.
        self.expiry = max(self.expiry, sent + grant.lease_left.ToTimedelta().total_seconds())

    def is_held(self, seconds: float = 0) -> bool:
        return not self.ended.is_set() and time.monotonic() + seconds < self.expiry

    def check(self, seconds: float) -> None:
        """Raises unless the lease outlasts a step of this length, because nothing interrupts a step."""
        if not self.is_held(seconds):
            raise NotHeld(f"lost the lock: {self.reason}")


def keep_alive(stub: Stub, lock: pb.LockRef, lease: Lease) -> None:
    """Renews the lease until it ends, and reopens the stream if that breaks or the server is draining."""
    sent: dict[int, float] = {}
    request_ids = itertools.count(1)

    def renewals() -> Iterator[pb.KeepAliveRequest]:
        while lease.is_held():
            request_id = next(request_ids)
            sent[request_id] = time.monotonic()
            yield pb.KeepAliveRequest(request_id=request_id, lease_ref=pb.LeaseRef(lock=lock))
            lease.ended.wait(LOCK_LEASE.total_seconds() / 3)

    while lease.is_held():
        stream = stub.KeepAlive(renewals(), metadata=METADATA)
        with suppress(grpc.RpcError):
            for response in stream:
                if response.HasField("renewed"):
                    lease.extend(sent.pop(response.request_id), response.renewed)
                elif response.HasField("lost"):
                    lease.reason = response.lost.detail
                    lease.ended.set()
                elif response.HasField("draining"):
                    stream.cancel()
        lease.ended.wait(random.uniform(0.1, 0.3))


@contextmanager
def locked(stub: Stub, resource: str) -> Iterator[Lease]:
    """Holds a lock during a block, which must call `check` before each step."""
    token = secrets.token_hex(16)
    request = pb.AcquireLockRequest(resource=resource, lock_token=token, lease=LOCK_LEASE)
    response, sent = call(stub.AcquireLock, request)
    lease = Lease(sent, require(response, "acquired"))
    try:
        # RenewLock renews once. KeepAlive does not need this call, which is here to show both ways.
        response, sent = call(stub.RenewLock, pb.RenewLockRequest(resource=resource, lock_token=token))
        lease.extend(sent, require(response, "renewed"))
        lock = pb.LockRef(resource=resource, lock_token=token)
        threading.Thread(target=keep_alive, args=(stub, lock, lease), daemon=True).start()
        yield lease
    finally:
        was_held = lease.is_held()
        lease.ended.set()
        if was_held:
            response, _ = call(stub.ReleaseLock, pb.ReleaseLockRequest(resource=resource, lock_token=token))
    if not was_held:
        raise NotHeld(f"lost the lock: {lease.reason}")
    require(response, "released")


def charge(card: str) -> bytes:
    print("charging the", card)
    if card == "expired card":
        raise Declined
    return b"ch_1"


def main() -> None:
    address = os.environ.get("CLAIMLOCK_ENDPOINT", "127.0.0.1:7420").removeprefix("http://")
    with grpc.insecure_channel(address) as channel:
        health: Any = health_pb2_grpc.HealthStub(channel)
        if health.Check(health_pb2.HealthCheckRequest(), timeout=10).status != health_pb2.HealthCheckResponse.SERVING:
            sys.exit(f"{address} is not ready")
        stub = Stub(channel)  # type: ignore[no-untyped-call]
        try:
            once(stub, "order-2001", b"4200 cents", lambda: charge("expired card"))
        except Declined:
            print("declined, so the key is free again")
        for _ in range(2):
            print("result:", once(stub, "order-2001", b"4200 cents", lambda: charge("valid card")).decode())
        with locked(stub, "monthly-report") as lease:
            for page in range(1, 5):
                lease.check(PAGE_SECONDS)
                print("writing page", page, "with fencing token", lease.fencing_token, flush=True)
                time.sleep(PAGE_SECONDS)
        print("released the lock")


if __name__ == "__main__":
    try:
        main()
    except NotHeld as error:
        sys.exit(str(error))
