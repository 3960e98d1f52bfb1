"""By default, nginx responds with 502 for 10 s after every replica has failed. That is also the call timeout."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from load import QUEUE, Load
from servers import is_serving, start_proxy, start_replica
from support import eventually, redis
from test_rolling_restart import TOKEN, add_waiters, call

from claimlock.testing import Service
from claimlock.v1.coordination_pb2 import AcquireLockRequest, ReleaseLockRequest


def test_waiters_outlast_a_restart_of_both_replicas(tmp_path: Path) -> None:
    with (
        redis() as redis_port,
        start_replica(redis_port) as first,
        start_replica(redis_port) as second,
        start_proxy("nginx", [first, second], tmp_path, omit=" max_fails=0") as address,
        Load(address) as load,
    ):
        blocker = AcquireLockRequest(resource=QUEUE, lock_token=TOKEN, lease={"seconds": 3600})
        assert call(first, "AcquireLock", blocker) == "acquired"
        add_waiters(load, first)
        # Overlapping restarts make nginx skip both replicas for the whole 10 s.
        with ThreadPoolExecutor() as pool:
            list(pool.map(Service.stop, (first, second)))
        assert not is_serving(address)
        first.start()
        second.start()
        eventually("nginx forwards calls again", lambda: is_serving(address))
        assert call(first, "ReleaseLock", ReleaseLockRequest(resource=QUEUE, lock_token=TOKEN)) == "released"
        load.finish()
    assert not load.failures, "\n".join(load.failures)
    assert sorted(load.waiters_served) == sorted(load.waiters_started)
