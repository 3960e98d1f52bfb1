"""Decorators for any function."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterator

import pytest

import claimlock
from claimlock import (
    AsyncClaim,
    AsyncClaimlock,
    AsyncHeldLock,
    Claim,
    Claimlock,
    HeldLock,
    LockHeld,
    Mismatch,
    NoEffect,
    functions,
    idempotent,
    locked,
)
from claimlock.testing import Service


def test_annotations_may_name_undefined_types(claimlock_client: Claimlock, name: str) -> None:
    @idempotent(name + "-{order}", client=claimlock_client, on_lease_over="take_over")
    @locked(name + "-{order}", client=claimlock_client)
    def charge(order: OrderId) -> Receipt:  # noqa: F821
        return order

    assert charge("a") == "a"


def test_runs_once_per_key(claimlock_client: Claimlock, name: str) -> None:
    runs = []

    @idempotent(name + "-{order}", client=claimlock_client, on_lease_over="take_over")
    def charge(order: str, amount: int = 1, *, note: str = "") -> dict[str, int]:
        """Charges."""
        runs.append(order)
        return {"amount": amount}

    assert charge("a", 5) == charge("a", amount=5) == {"amount": 5}
    assert charge(order="b") == {"amount": 1}
    assert runs == ["a", "b"]
    with pytest.raises(Mismatch) as refused:
        charge("a", 6)
    assert refused.value.operation.endswith("charge")
    assert (charge.__name__, charge.__doc__) == ("charge", "Charges.")


def test_custom_fingerprint(claimlock_client: Claimlock, name: str) -> None:
    class Order:
        number = 7

    @idempotent(lambda order: f"{name}-{order.number}", client=claimlock_client, on_lease_over="take_over")
    def plain(order: Order) -> int:
        return 1

    with pytest.raises(TypeError, match="fingerprint="):
        plain(Order())

    @idempotent(
        lambda order: f"{name}-{order.number}",
        fingerprint=lambda order: order.number,
        client=claimlock_client,
        on_lease_over="take_over",
    )
    def chosen(order: Order) -> int:
        return 1

    assert chosen(Order()) == chosen(Order()) == 1


def test_decorated_method(claimlock_client: Claimlock, name: str) -> None:
    class Payments:
        runs = 0

        @idempotent("{order}", scope="{user}", operation="charge", client=claimlock_client, on_lease_over="take_over")
        def charge(self, order: str, user: str) -> int:
            self.runs += 1
            return self.runs

    payments = Payments()
    assert payments.charge(name, "anna") == payments.charge(name, user="anna") == 1
    assert payments.charge(name, "bert") == 2


def test_async_function_stays_async(async_claimlock_client: AsyncClaimlock, name: str) -> None:
    @idempotent("{key}", wait=20, client=async_claimlock_client, on_lease_over="take_over")
    async def work(key: str) -> list[str]:
        await asyncio.sleep(0.1)
        return [key]

    assert inspect.iscoroutinefunction(work)

    async def main() -> list[list[str]]:
        return await asyncio.gather(*(work(name) for _ in range(5)))

    assert asyncio.run(main()) == [[name]] * 5


def test_handle_injection(claimlock_client: Claimlock, name: str) -> None:
    @idempotent("{key}", claim_as="claim", client=claimlock_client, on_lease_over="take_over")
    def work(key: str, claim: Claim | None = None) -> str:
        assert isinstance(claim, Claim)
        return claim.downstream_key("payment")

    assert work(name) == work(name)

    @locked("{key}", lock_as="lock", client=claimlock_client.as_async())
    def hold(key: str, *, lock: HeldLock | None = None) -> int:
        assert isinstance(lock, HeldLock)
        assert claimlock_client.try_lock(key) is None
        return lock.fencing_token

    assert hold(name) < hold(name)


def test_async_handle_injection(claimlock_client: Claimlock, name: str) -> None:
    @idempotent("{key}", claim_as="claim", client=claimlock_client, on_lease_over="take_over")
    async def work(key: str, claim: AsyncClaim | None = None) -> int:
        assert isinstance(claim, AsyncClaim)
        return claim.attempt

    @locked("{key}", lock_as="lock", client=claimlock_client)
    async def hold(key: str, **more: object) -> object:
        assert isinstance(more["lock"], AsyncHeldLock)
        return more["lock"].fencing_token

    assert asyncio.run(work(name)) == 1
    assert asyncio.run(hold(name))


def test_locked_function_is_exclusive(claimlock_client: Claimlock, name: str) -> None:
    @locked(name, wait=0, client=claimlock_client)
    def outer() -> None:
        with pytest.raises(LockHeld):
            outer()

    outer()
    outer()


def test_no_effect_allows_retry(claimlock_client: Claimlock, name: str) -> None:
    attempts = []

    @idempotent(name, claim_as="claim", client=claimlock_client, on_lease_over="take_over")
    def work(claim: Claim | None = None) -> int:
        assert claim is not None
        attempts.append((claim.attempt, claim.taken_over))
        if len(attempts) == 1:
            raise NoEffect
        return 1

    with pytest.raises(NoEffect):
        work()
    assert work() == 1
    assert attempts == [(1, False), (2, False)]


def test_store_as_reference(claimlock_client: Claimlock, name: str) -> None:
    people = {7: object()}

    @idempotent(
        name, store_as=lambda _: 7, restore=people.__getitem__, client=claimlock_client, on_lease_over="take_over"
    )
    def work() -> object:
        return people[7]

    assert work() is work() is people[7]


def test_generators_are_refused() -> None:
    def one() -> Iterator[int]:
        yield 1

    async def two() -> AsyncIterator[int]:
        yield 1

    for function in (one, two):
        for decorate in (idempotent("key", on_lease_over="take_over"), locked("resource")):
            with pytest.raises(TypeError, match=function.__name__):
                decorate(function)  # type: ignore[arg-type]


def test_unknown_parameter_names(claimlock_client: Claimlock) -> None:
    @idempotent("{nothing}", client=claimlock_client, on_lease_over="take_over")
    def work(key: str, **more: str) -> int:
        return 1

    with pytest.raises(TypeError, match="'nothing'"):
        work("a")
    with pytest.raises(TypeError, match="'claim'"):
        idempotent("key", claim_as="claim", on_lease_over="take_over")(lambda: 1)
    with pytest.raises(TypeError, match="work"):
        work()  # type: ignore[call-arg]


def test_default_client_from_env(monkeypatch: pytest.MonkeyPatch, claimlock_service: Service, name: str) -> None:
    monkeypatch.setattr(functions, "_default", None)
    monkeypatch.setenv("CLAIMLOCK_ENDPOINT", claimlock_service.endpoint)

    @locked(name)
    def work() -> int:
        return 1

    assert work() == 1
    assert claimlock.default_client()._core is claimlock.default_async_client()._core
    claimlock.default_client().close()
