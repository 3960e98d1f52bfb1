"""Running work once and replaying its result."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from claimlock import (
    Claim,
    Claimlock,
    Effect,
    InFlight,
    Invalid,
    LeaseLost,
    LossReason,
    Mismatch,
    NoEffect,
    NotStored,
    OnLeaseOver,
    Request,
    Response,
    ResponseGone,
    Uncertain,
    outcome,
)
from claimlock.testing import Proxy, Service, fixed_tokens
from claimlock.v1 import coordination_pb2 as pb

from .conftest import claimed, hurried, never


@pytest.mark.parametrize(
    ("result", "value"),
    [({"order": 7, "pair": (1, 2), "none": None}, {"order": 7, "pair": [1, 2], "none": None}), (None, None)],
)
def test_runs_once_and_replays(claimlock_client: Claimlock, name: str, result: object, value: object) -> None:
    request, runs = Request(name, on_lease_over="take_over"), []
    first = claimlock_client.idempotent(request, lambda claim: runs.append(claim.attempt) or result)
    second = claimlock_client.idempotent(request, never)
    assert runs == [1]
    assert (first.replayed, second.replayed) == (False, True)
    assert first.value == second.value == value


def test_store_as_reference(claimlock_client: Claimlock, name: str) -> None:
    people = {7: "Anna"}

    def ask() -> outcome.Done[str]:
        return claimlock_client.idempotent(
            Request(name, on_lease_over="take_over"),
            lambda _: "Anna",
            store_as=lambda _: 7,
            restore=lambda stored: people[stored],
        )

    assert ask().value == ask().value == "Anna"
    stored = claimlock_client.begin(Request(name, on_lease_over="take_over"))
    assert isinstance(stored, outcome.Replay)
    assert stored.response is not None
    assert stored.response.body == b"7"


def test_different_request_mismatches(claimlock_client: Claimlock, name: str) -> None:
    request = Request(name, operation="charge", json={"a": 1, "b": [2]}, on_lease_over="take_over")
    claimlock_client.idempotent(request, lambda _: 1)
    same = replace(request, json=None, json_body='{ "b":[2],\n"a":1 }')
    assert claimlock_client.idempotent(same, lambda _: 2).replayed
    for other in (replace(request, json={"a": 2}), replace(request, operation="refund"), replace(request, json=None)):
        with pytest.raises(Mismatch) as refused:
            claimlock_client.idempotent(other, lambda _: 2)
        assert refused.value.operation == "charge"


def test_duplicate_fails_or_waits(claimlock_client: Claimlock, name: str) -> None:
    claim = claimed(claimlock_client, name, holder="first")
    with pytest.raises(InFlight) as refused:
        claimlock_client.idempotent(Request(name, on_lease_over="take_over"), lambda _: 1)
    assert refused.value.holder == "first"
    assert refused.value.retry_after is not None
    assert 0 < refused.value.retry_after <= 30
    request = Request(name, wait=20, on_lease_over="take_over")
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(claimlock_client.idempotent, request, lambda _: 2)
        time.sleep(0.3)
        assert not waiter.done()
        claim.complete(Response(0, (("content-type", b"application/json"),), b"1"))
        assert waiter.result().value == 1


def test_no_effect_frees_innermost_claim(claimlock_client: Claimlock, name: str) -> None:
    outer, inner = (Request(name + key, on_lease_over=OnLeaseOver.MARK_UNCERTAIN) for key in "oi")
    reused = NoEffect("declined")

    def declined(_: Claim) -> int:
        raise reused

    with pytest.raises(NoEffect):
        claimlock_client.idempotent(outer, lambda _: claimlock_client.idempotent(inner, declined).value)
    with pytest.raises(Uncertain):
        claimlock_client.idempotent(outer, declined)
    for _ in range(2):
        with pytest.raises(NoEffect):
            claimlock_client.idempotent(inner, declined)


def test_unstorable_result_is_not_rerun(claimlock_client: Claimlock, name: str) -> None:
    request = Request(name, operation="charge", json_body=b"{}", on_lease_over="take_over")
    with pytest.raises(TypeError, match="store_as="):
        claimlock_client.idempotent(request, lambda _: object())
    with pytest.raises(ResponseGone):
        claimlock_client.idempotent(request, never)


def test_lost_claim_error_has_result(claimlock_service: Service, name: str) -> None:
    with Claimlock(claimlock_service.endpoint) as client:

        def work(claim: Claim) -> int:
            other = claimed(client, name, token=claim.token)
            other.abandon(Effect.NONE)
            return 5

        with pytest.raises(LeaseLost) as lost:
            client.idempotent(Request(name, on_lease_over="take_over"), work)
    assert lost.value.loss.reason is LossReason.RELEASED
    assert lost.value.response is not None
    assert lost.value.response.body == b"5"


def test_unstored_result_keeps_claim(claimlock_service: Service, claimlock_client: Claimlock, name: str) -> None:
    with Proxy(claimlock_service.grpc_addr) as proxy, Claimlock(proxy.endpoint) as client:

        def work(claim: Claim) -> int:
            proxy.cut()
            hurry.enter_context(hurried(client))
            return 5

        with contextlib.ExitStack() as hurry, pytest.raises(NotStored) as told:
            client.idempotent(Request(name, lease=60, on_lease_over="take_over"), work)
        assert told.value.response is not None
        assert told.value.response.body == b"5"
        proxy.pass_on()
        # Waits for background releases.
        client.close(timeout=30)
        assert isinstance(claimlock_client.begin(Request(name, on_lease_over="take_over")), outcome.Replay)


def test_json_and_body_are_exclusive(claimlock_client: Claimlock, name: str) -> None:
    with pytest.raises(ValueError, match=r"json.*body"):
        claimlock_client.begin(Request(name, json=1, body=b"1", on_lease_over="take_over"))


def test_invalid_field_is_named(claimlock_client: Claimlock) -> None:
    for call in (lambda: claimed(claimlock_client, ""), lambda: claimlock_client.claim(pb.ClaimRequest(key=""))):
        with pytest.raises(Invalid) as refused:
            call()
        assert refused.value.reason == "INVALID_FIELD"
        assert [violation.field for violation in refused.value.violations] == ["key"]
        assert refused.value.nothing_happened


def test_unsettled_block_abandons(claimlock_client: Claimlock, name: str) -> None:
    with claimed(claimlock_client, name):
        pass
    with pytest.raises(NoEffect), claimed(claimlock_client, name) as claim:
        assert (claim.attempt, claim.taken_over) == (2, True)
        raise NoEffect
    with claimed(claimlock_client, name) as claim:
        assert claim.attempt == 3
        claim.complete()


def test_fixed_tokens(claimlock_client: Claimlock, name: str) -> None:
    with fixed_tokens("token-of-this-test-1") as given:
        claim = claimed(claimlock_client, name)
        assert claim.token == "token-of-this-test-1"
        lock = claimlock_client.lock(name)
        assert lock.token == given[1] == "fixed-token-0000000001"
        lock.release()
        claim.abandon(Effect.NONE)


def test_fifty_threads_share_a_client(claimlock_client: Claimlock, name: str) -> None:
    runs: list[int] = []
    start = threading.Barrier(50)

    def ask(number: int) -> list[object]:
        start.wait()
        requests = (Request(f"{name}-{round_}", wait=30, on_lease_over="take_over") for round_ in range(5))
        return [claimlock_client.idempotent(each, lambda _: runs.append(number) or number).value for each in requests]

    with ThreadPoolExecutor(50) as pool:
        assert list(pool.map(ask, range(50))) == [runs] * 50
    assert len(runs) == 5
