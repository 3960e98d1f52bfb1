"""How the middleware handles rare or invalid server responses."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

pytest.importorskip("starlette")

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from starlette.testclient import TestClient

from claimlock import AsyncClaim, CallFailed, Claimlock, Effect, LeaseLost, Loss, LossReason, Request, outcome
from claimlock._core.failure import failure, interrupted
from claimlock.asgi import IdempotencyMiddleware
from claimlock.http import Event


def kind_of(response: Any) -> str:
    return str(response.json()["type"]).removeprefix("https://claimlock.io/problems/")


class Service:
    """A client with a stubbed Claim response."""

    def __init__(self, begin: Callable[[Request], Awaitable[Any]]) -> None:
        self.begin = begin


class App:
    """An application with one handler under the middleware."""

    def __init__(self, client: Any, **options: Any) -> None:
        self.runs = 0
        self.errors: list[Exception | None] = []
        options = {"shared": True, "on_lease_over": "take_over", "on_store_error": self._tell, **options}
        protect = [Middleware(IdempotencyMiddleware, client=client, **options)]
        self.client = TestClient(Starlette(routes=[Route("/", self._work, methods=["POST"], middleware=protect)]))

    def _tell(self, event: Event[Any]) -> None:
        self.errors.append(event.error)

    async def _work(self, _: Any) -> PlainTextResponse:
        self.runs += 1
        return PlainTextResponse(f"run {self.runs}")

    def post(self, key: str = "k") -> Any:
        return self.client.post("/", headers={"Idempotency-Key": key})


def refusing(error: CallFailed) -> Service:
    async def begin(_: Request) -> Any:
        raise error

    return Service(begin)


def failed(kind: str, code: int, reason: str) -> CallFailed:
    return failure(kind, code, "text", reason, retry_after=None, nothing_happened=False, violations=[])


@pytest.mark.parametrize("fail_open", [False, True])
@pytest.mark.parametrize(
    ("error", "status", "kind"),
    [
        (failed("Defect", 13, "UNKNOWN_OUTCOME"), 503, "unavailable"),
        (failed("SealingKeyGone", 14, "SEALING_KEY_GONE"), 500, "misconfigured"),
        (failed("Unavailable", 14, "OVERLOADED"), 503, "unavailable"),
    ],
)
def test_non_grant_never_fails_open(error: CallFailed, status: int, kind: str, fail_open: bool) -> None:
    app = App(refusing(error), fail_open=fail_open)
    answer = app.post()
    assert (answer.status_code, kind_of(answer)) == (status, kind)
    assert ("retry-after" in answer.headers) is (kind == "unavailable")
    assert (app.runs, app.errors) == (0, [error])


@pytest.mark.parametrize("scope", ["", None, True, 7.5])
def test_missing_scope_is_misconfigured(scope: Any, claimlock_client: Claimlock) -> None:
    app = App(claimlock_client, shared=False, scope=lambda _: scope)
    answer = app.post()
    assert (answer.status_code, kind_of(answer)) == (500, "misconfigured")
    assert app.runs == 0
    assert isinstance(app.errors[0], TypeError)
    assert "scope" in str(app.errors[0])


def test_complete_retried_after_reclaim(claimlock_client: Claimlock, name: str) -> None:
    real = claimlock_client.as_async()
    claims: list[AsyncClaim] = []

    async def lose(*_: Any, **__: Any) -> None:
        # The key's record is gone, as after data loss in the store.
        await claims[0]._claim.abandon(Effect.NONE, "")
        raise LeaseLost("lost", loss=Loss(LossReason.NOT_FOUND))

    async def refuse(*_: Any, **__: Any) -> None:
        raise interrupted()

    async def begin(request: Request) -> Any:
        # The abandoned token is spent, so the second claim uses a new one.
        object.__setattr__(request, "token", None)
        attempt = await real.begin(request)
        if isinstance(attempt, outcome.Claimed):
            claims.append(attempt.claim)
            attempt.claim._claim.complete = lose if len(claims) == 1 else refuse  # type: ignore[method-assign]
        return attempt

    app = App(Service(begin), wait=20)
    assert kind_of(app.post(name)) == "not-stored"
    claims.clear()
    answer = app.post(name)
    assert (answer.text, answer.headers["idempotency-replayed"], app.runs) == ("run 1", "true", 1)
