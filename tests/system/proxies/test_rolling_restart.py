"""A rolling restart under load, behind each proxy with its ordinary timeouts."""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
from clients import CLIENTS
from load import QUEUE, SHORT_LEASE, Load
from servers import PROXIES, counter, is_serving, start_proxy, start_replica
from support import eventually, redis

from claimlock.testing import Service
from claimlock.v1.admin_pb2 import GetLockRequest, LockInfo
from claimlock.v1.admin_pb2_grpc import AdminServiceStub
from claimlock.v1.coordination_pb2 import AcquireLockRequest, ReleaseLockRequest
from claimlock.v1.coordination_pb2_grpc import CoordinationServiceStub

LONGEST_PROXY_TIMEOUT = 60
TOKEN = "holds-up-the-queue"


def get_lock(replica: Service, name: str) -> LockInfo:
    with grpc.insecure_channel(replica.grpc_addr) as channel:
        return AdminServiceStub(channel).GetLock(GetLockRequest(resource=name), timeout=30).lock


def call(replica: Service, method: str, request: object) -> str:
    with grpc.insecure_channel(replica.grpc_addr) as channel:
        return getattr(CoordinationServiceStub(channel), method)(request, timeout=30).WhichOneof("outcome")


def add_waiters(load: Load, replica: Service) -> None:
    for name in CLIENTS:
        load.add_waiter(name)
        eventually(
            f"the {name} waiter is queued",
            lambda: get_lock(replica, QUEUE).queue_length == len(load.waiters_started) or load.failures,
        )


def wait_for_work(load: Load, replicas: list[Service], jobs: int) -> None:
    """Waits until every client has finished ``jobs`` jobs, and each replica has granted claims since it started."""
    eventually(
        f"every client has finished {jobs} jobs",
        lambda: all(load.jobs_done[name] >= jobs for name in CLIENTS) or load.failures,
    )
    eventually(
        "both replicas have granted claims",
        lambda: all(counter(each, 'claimlock_claims_total{outcome="claimed"}') for each in replicas) or load.failures,
    )


def rolling_restart(proxy: str, directory: Path) -> None:
    with (
        redis() as redis_port,
        start_replica(redis_port) as first,
        start_replica(redis_port) as second,
        start_proxy(proxy, [first, second], directory) as address,
        Load(address) as load,
    ):
        blocker = AcquireLockRequest(resource=QUEUE, lock_token=TOKEN, lease={"seconds": 3600})
        assert call(first, "AcquireLock", blocker) == "acquired"
        load.hold_locks()
        load.run_jobs()
        add_waiters(load, first)

        # A restart replaces every stream, so the proxy's timeouts must pass before it.
        restart_at = time.monotonic() + LONGEST_PROXY_TIMEOUT + 3
        time.sleep(LONGEST_PROXY_TIMEOUT / 2)
        # These never reach a timeout, so they overtake any earlier waiter that loses its position.
        add_waiters(load, first)
        wait_for_work(load, [first, second], jobs=15)
        time.sleep(max(0, restart_at - time.monotonic()))

        load.job_duration = 0.1
        for replica in first, second:
            replica.restart()
            eventually("the replica is ready", lambda replica=replica: is_serving(replica.grpc_addr))
        load.job_duration = 1.0
        load.jobs_done.clear()
        # A short lease that is no longer being renewed expires meanwhile.
        time.sleep(SHORT_LEASE)
        wait_for_work(load, [first, second], jobs=3)

        lost = [name for name in load.locks_acquired if not get_lock(first, name).holders]
        assert call(first, "ReleaseLock", ReleaseLockRequest(resource=QUEUE, lock_token=TOKEN)) == "released"
        load.finish()

    problems = [*load.failures, *(f"{name} was lost" for name in lost)]
    problems += [f"{key} ran {runs} times" for key, runs in load.job_runs.items() if runs != 1]
    if load.waiters_served != load.waiters_started:
        problems.append(f"the waiters were served in the order {load.waiters_served}")
    assert not problems, "\n".join(problems)
    assert len(load.locks_acquired) == 4 * len(CLIENTS)


@pytest.fixture(scope="module")
def runs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Future[None]]]:
    """Starts the scenario for all selected proxies at once, because it mostly waits."""
    selected = [item.callspec.params["proxy"] for item in request.session.items if "runs" in item.fixturenames]
    with ThreadPoolExecutor(len(selected)) as pool:
        yield {proxy: pool.submit(rolling_restart, proxy, tmp_path_factory.mktemp(proxy)) for proxy in selected}


@pytest.mark.parametrize("proxy", PROXIES)
def test_a_rolling_restart_loses_no_call_lock_job_or_queue_position(proxy: str, runs: dict[str, Future[None]]) -> None:
    runs[proxy].result()
