"""A generated gRPC stub, without a Claimlock client, when its replica loses Redis."""

import json
import time
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest
from servers import counter, start_proxy, start_replica
from support import ROOT, redis

from claimlock.testing import Proxy
from claimlock.v1.coordination_pb2 import AcquireLockRequest, RenewLockRequest
from claimlock.v1.coordination_pb2_grpc import CoordinationServiceStub

SERVICE_CONFIG = json.loads((ROOT / "proto/claimlock/v1/service_config.json").read_text())
# As in docs/getting-started/generated-stubs.md.
SERVICE_CONFIG["healthCheckConfig"] = {"serviceName": ""}
LEASE = 30
LOCK = {"resource": "report", "lock_token": "generated-stub-token", "lease": {"seconds": LEASE}}


@pytest.mark.parametrize("balancer", ["haproxy-tcp", "round_robin"])
def test_a_stub_moves_to_the_healthy_replica_and_keeps_its_lock(balancer: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        redis_port = stack.enter_context(redis())
        links = [stack.enter_context(Proxy(f"127.0.0.1:{redis_port}")) for _ in range(2)]
        replicas = [stack.enter_context(start_replica(int(link.addr.split(":")[1]))) for link in links]
        if balancer == "round_robin":
            target = "ipv4:" + ",".join(replica.grpc_addr for replica in replicas)
            # The authority would default to the address list, which HTTP/2 does not allow.
            options = [("grpc.service_config", json.dumps(SERVICE_CONFIG)), ("grpc.default_authority", "claimlock")]
            channel = grpc.insecure_channel(target, options)
        else:
            channel = grpc.insecure_channel(stack.enter_context(start_proxy(balancer, replicas, tmp_path)))
        stub = CoordinationServiceStub(stack.enter_context(channel))

        assert stub.AcquireLock(AcquireLockRequest(**LOCK), timeout=30).HasField("acquired")
        granted = [counter(replica, 'claimlock_lock_acquire_total{outcome="acquired"}') for replica in replicas]
        links[granted.index(1)].cut()

        deadline, consecutive_renewals, failure = time.monotonic() + LEASE, 0, None
        while consecutive_renewals < 10:
            assert time.monotonic() < deadline, f"the stub still calls the failed replica: {failure}"
            try:
                assert stub.RenewLock(RenewLockRequest(**LOCK), timeout=LEASE).HasField("renewed")
                consecutive_renewals += 1
            except grpc.RpcError as error:
                consecutive_renewals, failure = 0, error
                time.sleep(0.2)
            assert failure is None or failure.code() == grpc.StatusCode.UNAVAILABLE
