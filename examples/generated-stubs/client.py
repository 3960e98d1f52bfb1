"""Calls Claimlock through generated stubs only. docs/getting-started/generated-stubs.md generates them."""

import os
import random
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc

from claimlock.v1 import coordination_pb2 as pb
from claimlock.v1.coordination_pb2_grpc import CoordinationServiceStub as Stub

OPTIONS: list[tuple[str, str | int]] = [
    ("grpc.service_config", Path(__file__).with_name("service_config.json").read_text()),
    ("grpc.keepalive_time_ms", 2000),
    ("grpc.keepalive_timeout_ms", 2500),
    ("grpc.http2.ping_timeout_ms", 2500),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.min_reconnect_backoff_ms", 1000),  # Despite its name, this is the connect timeout.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
]
LEASE = int(os.environ.get("LEASE", "30"))  # The lock's. All durations are in seconds.
TIMEOUT = 2  # For one attempt, so that several fit into a lease.
RETRYABLE = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "CANCELLED", "INTERNAL", "UNKNOWN"}
METADATA = [("traceparent", os.environ["TRACEPARENT"])] if os.environ.get("TRACEPARENT") else []
RESUMABLE = [*METADATA, ("claimlock-resumable", "true")]  # The server ends a long call before a proxy would.


class NotHeld(Exception):
    """The claim or lock was not granted, or was lost."""


def call(rpc: Callable[..., Any], request: object, within: float = 30, waits: bool = False) -> tuple[Any, float]:
    """Retries the same request, and so the same token. Returns the response and when its request was sent."""
    give_up = time.monotonic() + within
    while True:
        sent = time.monotonic()
        timeout, metadata = (give_up - sent, RESUMABLE) if waits else (TIMEOUT, METADATA)
        try:
            return rpc(request, timeout=timeout, metadata=metadata), sent
        except grpc.RpcError as error:
            trailers: Any = error.trailing_metadata() or ()
            pushback = int(dict(trailers).get("grpc-retry-pushback-ms", 0)) / 1000  # Negative: do not retry.
            delay = max(pushback, random.uniform(0.1, 0.3))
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
    claim: dict[str, Any] = {"key": key, "claim_token": secrets.token_hex(16)}
    lease = timedelta(minutes=2)  # Not renewed, so it must cover the work and the retries.
    policy = pb.LEASE_OVER_POLICY_MARK_UNCERTAIN  # After a crash, block the key instead of repeating the work.
    effect = pb.ABANDON_EFFECT_NONE
    try:
        response, _ = call(stub.Claim, pb.ClaimRequest(**claim, body=body, lease=lease, on_lease_over=policy))
        if response.replay.HasField("response"):
            return bytes(response.replay.response.body)
        receipt = require(response, "claimed").receipt  # Lets Complete succeed even if Redis loses the claim.
        effect = pb.ABANDON_EFFECT_UNKNOWN
        result = pb.StoredResponse(body=work())
    except BaseException:  # Also if Claim failed: the key may have been granted, and every response lost.
        with suppress(grpc.RpcError):
            call(stub.Abandon, pb.AbandonRequest(**claim, effect=effect))
        raise
    response, _ = call(stub.Complete, pb.CompleteRequest(**claim, receipt=receipt, response=result), within=600)
    require(response, "completed")
    return result.body


class Lock:
    """Tracks a lease on the local clock, so that work stops even if the server is unreachable."""

    def __init__(self, stub: Stub, resource: str) -> None:
        self.stub, self.ended, self.loss = stub, threading.Event(), ""
        self.name: dict[str, Any] = {"resource": resource, "lock_token": secrets.token_hex(16)}
        self.fencing_token, self.expiry = 0, 0.0

    def extend(self, start: float, grant: pb.LockAcquired | pb.Renewed) -> None:
        self.fencing_token = grant.fencing_token
        self.expiry = max(self.expiry, start + grant.lease_left.ToTimedelta().total_seconds())

    def renew(self) -> None:
        try:
            response, sent = call(self.stub.RenewLock, pb.RenewLockRequest(**self.name), within=LEASE)
        except grpc.RpcError as error:
            raise NotHeld(f"lost the lock: cannot renew it: {error.details()}") from error
        if response.HasField("lost"):
            self.loss = f"lost the lock: {response.lost.detail}"
            raise NotHeld(self.loss)
        self.extend(sent, require(response, "renewed"))

    def check(self) -> None:
        """Call this before each step. It returns only with half of the lease left, so a step may take that long."""
        if self.loss:
            raise NotHeld(self.loss)
        while self.expiry - time.monotonic() < LEASE / 2:
            self.renew()

    def keep_alive(self) -> None:
        """Renews over a stream until the lock ends. If the stream stops responding, `check` renews instead."""

        def requests() -> Iterator[pb.KeepAliveRequest]:
            while not self.ended.is_set():
                # The response repeats the ID, so the ID can be the time of sending.
                yield pb.KeepAliveRequest(request_id=time.monotonic_ns(), lease_ref={"lock": self.name})
                self.ended.wait(LEASE / 3)

        while not self.ended.wait(random.uniform(0.1, 0.3)):  # Leases outlive a stream that breaks or is draining.
            with suppress(grpc.RpcError):
                for response in self.stub.KeepAlive(requests(), metadata=RESUMABLE):
                    if response.HasField("renewed"):
                        self.extend(response.request_id / 1e9, response.renewed)
                    elif response.HasField("lost"):
                        self.loss = f"lost the lock: {response.lost.detail}"
                        self.ended.set()


@contextmanager
def locked(stub: Stub, resource: str, wait: float) -> Iterator[Lock]:
    """Waits for a lock, and holds it during a block. Each use has its own token."""
    lock = Lock(stub, resource)
    request = pb.AcquireLockRequest(**lock.name, lease=timedelta(seconds=LEASE), wait=timedelta(seconds=wait))
    try:
        response, sent = call(stub.AcquireLock, request, within=wait + TIMEOUT, waits=True)
        acquired = require(response, "acquired")
        lock.extend(sent + acquired.waited.ToTimedelta().total_seconds(), acquired)
        lock.check()  # `waited` omits the attempts that gRPC retried, so little may seem to be left.
        yield lock
        lock.renew()  # Proves that the lock was held to the end.
    finally:
        lock.ended.set()
        # A failed AcquireLock may have been granted too. Releasing an expired lock would end its `lock_delay`.
        if not lock.fencing_token or time.monotonic() < lock.expiry:
            with suppress(grpc.RpcError):
                call(stub.ReleaseLock, pb.ReleaseLockRequest(**lock.name))


def charge() -> bytes:
    print("charging a card")
    return b"paid"


def main() -> None:
    target = os.environ.get("CLAIMLOCK_ENDPOINT", "127.0.0.1:7420").removeprefix("http://")
    report, streams = os.environ.get("REPORT", "report"), os.environ.get("KEEP_ALIVE") == "1"
    # The authority would default to the list of addresses, which HTTP/2 does not allow.
    authority = [("grpc.default_authority", "claimlock")] if target.startswith(("ipv4:", "ipv6:")) else []
    with grpc.insecure_channel(target, OPTIONS + authority) as channel:
        stub = Stub(channel)  # type: ignore[no-untyped-call]
        with locked(stub, report, wait=60) as lock:
            print("acquired the lock with fencing token", lock.fencing_token, flush=True)
            if streams:
                threading.Thread(target=lock.keep_alive, daemon=True).start()
            for page in range(1, int(os.environ.get("PAGES", "3")) + 1):
                if not streams:
                    lock.renew()
                lock.check()
                once(stub, f"{report}-order-{page}", b"4200 cents", charge)
                lock.check()  # The retries of `once` can outlast the lease.
                print("writing page", page, flush=True)
                time.sleep(0.5)
        print("released the lock")


if __name__ == "__main__":
    try:
        main()
    except NotHeld as error:
        sys.exit(str(error))
