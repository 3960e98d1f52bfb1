"""ASGI middleware behaviour that the HTTP suite does not cover."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

pytest.importorskip("fastapi")

from fastapi import APIRouter, Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from fastapi.testclient import TestClient
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route

import claimlock
from claimlock import Claimlock, NoEffect, OnLeaseOver, outcome
from claimlock import Request as Claiming
from claimlock.asgi import AsyncHandle, IdempotencyMiddleware, Rule
from claimlock.asgi import Request as Incoming
from claimlock.fastapi import Claimed, idempotent, idempotent_route, not_idempotent
from claimlock.http import BadOptions, Event

from .conftest import claimed

REPLAYED = "idempotency-replayed"


class Runs:
    """Counts calls to an application."""

    def __init__(self) -> None:
        self.count = 0

    def next(self) -> str:
        self.count += 1
        return f"run {self.count}"

    async def endpoint(self, request: Any) -> PlainTextResponse:
        return PlainTextResponse(self.next())


@pytest.fixture
def runs() -> Runs:
    return Runs()


@pytest.fixture
def options(claimlock_client: Claimlock, name: str) -> dict[str, Any]:
    return {"client": claimlock_client, "scope": lambda request: name, "on_lease_over": "take_over"}


def starlette(endpoint: Any, options: dict[str, Any], path: str = "/") -> Starlette:
    middleware = [Middleware(IdempotencyMiddleware, **options)]
    return Starlette(routes=[Route(path, endpoint, methods=["POST"])], middleware=middleware)


def fastapi(endpoint: Any, options: dict[str, Any]) -> FastAPI:
    app = FastAPI()
    app.add_middleware(IdempotencyMiddleware, **options)
    app.post("/")(endpoint)
    return app


def twice(client: TestClient, path: str = "/", key: str = "k", **request: Any) -> tuple[Any, Any]:
    headers = {"Idempotency-Key": key, **request.pop("headers", {})}
    return client.post(path, headers=headers, **request), client.post(path, headers=headers, **request)


class TestPerRoute:
    def test_single_starlette_route(self, options: dict[str, Any], runs: Runs) -> None:
        protect = [Middleware(IdempotencyMiddleware, **options)]
        app = Starlette(
            routes=[
                Route("/safe", runs.endpoint, methods=["POST"], middleware=protect),
                Route("/bare", runs.endpoint, methods=["POST"]),
            ]
        )
        client = TestClient(app)
        first, second = twice(client, "/safe")
        assert (first.text, second.text, second.headers[REPLAYED]) == ("run 1", "run 1", "true")
        assert [response.text for response in twice(client, "/bare")] == ["run 2", "run 3"]

    def test_single_fastapi_router(self, options: dict[str, Any], runs: Runs) -> None:
        router = APIRouter(prefix="/payments", route_class=idempotent_route(**options))

        @router.post("/")
        async def pay(amount: int, claim: Claimed) -> dict[str, Any]:
            assert isinstance(claim, AsyncHandle)
            return {"paid": amount, "attempt": claim.attempt, "run": runs.next()}

        @router.post("/optional")
        @idempotent(required=False)
        async def optional(claim: Claimed) -> bool:
            return claim is None

        @router.post("/alone")
        @not_idempotent
        async def alone(claim: Claimed) -> str:
            return runs.next()

        @router.get("/")
        async def read(claim: Claimed) -> bool:
            return claim is None

        app = FastAPI()
        app.include_router(router, prefix="/v1")
        client = TestClient(app)
        first, second = twice(client, "/v1/payments/?amount=5")
        assert first.json() == second.json() == {"paid": 5, "attempt": 1, "run": "run 1"}
        assert second.headers[REPLAYED] == "true"
        assert client.post("/v1/payments/?amount=5").status_code == 400
        assert client.post("/v1/payments/optional").json() is True
        assert [response.json() for response in twice(client, "/v1/payments/alone")] == ["run 2", "run 3"]
        assert client.get("/v1/payments/", headers={"Idempotency-Key": "k"}).json() is True
        assert client.patch("/v1/payments/", headers={"Idempotency-Key": "k"}).status_code == 405

    def test_raised_404_is_replayed(self, options: dict[str, Any], runs: Runs) -> None:
        router = APIRouter(route_class=idempotent_route(**options))

        @router.post("/")
        async def refuse() -> None:
            raise HTTPException(404, runs.next())

        app = FastAPI()
        app.include_router(router)
        first, second = twice(TestClient(app))
        assert first.json() == second.json() == {"detail": "run 1"}
        assert second.status_code == 404
        assert second.headers[REPLAYED] == "true"

    def test_outermost_middleware_wins(self, options: dict[str, Any], runs: Runs) -> None:
        inner = [Middleware(IdempotencyMiddleware, **{**options, "header": "X-Other"})]
        app = Starlette(
            routes=[Route("/", runs.endpoint, methods=["POST"], middleware=inner)],
            middleware=[Middleware(IdempotencyMiddleware, **options)],
        )
        for other in ({}, {"X-Other": "different"}):
            assert twice(TestClient(app, headers=other))[1].json()["type"].endswith("/misconfigured")
        assert [each.text for each in twice(TestClient(app, headers={"X-Other": "k"}))] == ["run 1"] * 2

    def test_path_rules_under_a_mount(self, options: dict[str, Any], runs: Runs) -> None:
        rules = [
            Rule("/hooks/*", protect=False),
            Rule("/orders/{id}/notes", required=False),
            Rule("/orders/{id}", methods=["PUT"]),
        ]
        inner = Starlette(routes=[Route("/{path:path}", runs.endpoint, methods=["POST", "PUT"])])
        protected = IdempotencyMiddleware(inner, rules=rules, **options)
        client = TestClient(Starlette(routes=[Mount("/api", protected)]))
        for method, path, status in [
            ("POST", "/api/orders", 400),
            ("POST", "/api/orders/7/notes", 200),
            ("POST", "/api/orders/7/notes/8", 400),
            ("POST", "/api/orders/7", 200),
            ("PUT", "/api/orders/7", 400),
            ("POST", "/api/hooks/a/b", 200),
            ("PUT", "/api/orders", 200),
        ]:
            assert client.request(method, path).status_code == status, f"{method} {path}"
        assert rules[1].matches("/orders/7/notes\n")


class TestApplication:
    def test_request_body_limit(self, options: dict[str, Any], runs: Runs) -> None:
        async def work(request: Any) -> PlainTextResponse:
            runs.next()
            return PlainTextResponse(str(len(await request.body())))

        client = TestClient(starlette(work, options | {"max_body": 3_000_000}))
        first, second = twice(client, content=b"x" * 2_500_000)
        assert first.text == second.text == "2500000"
        refused = client.post("/", content=b"x" * 3_000_001, headers={"Idempotency-Key": "other"})
        assert refused.status_code == 413
        assert refused.json()["type"].endswith("/body-too-large")
        assert runs.count == 1

    def test_survives_cancellation(self, options: dict[str, Any]) -> None:
        async def scenario() -> list[str]:
            started, gate, answered = asyncio.Event(), asyncio.Event(), asyncio.Event()

            async def work(scope: Any, receive: Any, send: Any) -> None:
                await receive()
                started.set()
                await gate.wait()
                await send({"type": "http.response.start", "status": 200, "headers": []})
                await send({"type": "http.response.body", "body": b"done"})
                answered.set()

            app = IdempotencyMiddleware(work, **options)
            serving = asyncio.create_task(app(http(), receiving(), sending([])))
            await started.wait()
            serving.cancel()
            with pytest.raises(asyncio.CancelledError):
                await serving
            gate.set()
            await asyncio.wait_for(answered.wait(), 20)
            sent: list[Any] = []
            await app(http(), receiving(), sending(sent))
            assert (b"idempotency-replayed", b"true") in sent[0]["headers"]
            return [message["body"].decode() for message in sent[1:]]

        assert asyncio.run(scenario()) == ["done"]

    def test_disconnect_is_deferred(self, options: dict[str, Any]) -> None:
        async def scenario() -> list[str]:
            heard: list[str] = []

            async def work(scope: Any, receive: Any, send: Any) -> None:
                heard.append((await receive())["type"])
                listening = asyncio.create_task(receive())
                await asyncio.sleep(0.05)
                assert not listening.done()
                await send({"type": "http.response.start", "status": 204, "headers": []})
                await send({"type": "http.response.body"})
                heard.append((await listening)["type"])

            await IdempotencyMiddleware(work, **options)(http(), receiving(), sending([]))
            return heard

        assert asyncio.run(scenario()) == ["http.request", "http.disconnect"]

    def test_late_error_keeps_response(self, options: dict[str, Any], runs: Runs) -> None:
        def fail() -> None:
            raise RuntimeError("after the response")

        async def work(request: Any) -> PlainTextResponse:
            return PlainTextResponse(runs.next(), background=BackgroundTask(fail) if runs.count == 1 else None)

        app = starlette(work, options)
        with pytest.raises(RuntimeError, match="after the response"):
            TestClient(app).post("/", headers={"Idempotency-Key": "k"})
        assert TestClient(app).post("/", headers={"Idempotency-Key": "k"}).headers[REPLAYED] == "true"

    def test_second_response(self, options: dict[str, Any], runs: Runs) -> None:
        async def work(*connection: Any) -> None:
            await PlainTextResponse(runs.next())(*connection)
            await PlainTextResponse("again", 500)(*connection)

        client = TestClient(IdempotencyMiddleware(work, **options), raise_server_exceptions=False)
        assert [response.text for response in twice(client)] == ["run 1"] * 2

    def test_hides_unbuffered_extensions(self, options: dict[str, Any]) -> None:
        async def scenario() -> dict[str, Any]:
            seen: dict[str, Any] = {}

            async def work(scope: Any, receive: Any, send: Any) -> None:
                seen.update(scope["extensions"])
                with pytest.raises(RuntimeError, match="pathsend"):
                    await send({"type": "http.response.pathsend", "path": "/etc/hosts"})
                await send({"type": "http.response.start", "status": 204, "headers": []})
                await send({"type": "http.response.body"})

            scope = http()
            offered = {"http.response.pathsend": {}, "http.response.trailers": {}, "tls": {"version": 1}}
            scope["extensions"] = offered
            await IdempotencyMiddleware(work, **options)(scope, receiving(), sending([]))
            assert scope["extensions"] == offered
            return seen

        assert asyncio.run(scenario()) == {"tls": {"version": 1}}

    def test_non_http_passes_through(self, options: dict[str, Any]) -> None:
        async def scenario() -> list[Any]:
            seen: list[Any] = []

            async def work(scope: Any, receive: Any, send: Any) -> None:
                seen.append((scope, receive, send))

            app = IdempotencyMiddleware(work, **options)
            for kind in ("websocket", "lifespan"):
                scope, receive, send = {"type": kind}, receiving(), sending([])
                await app(scope, receive, send)
                assert seen[-1] == (scope, receive, send)
                assert scope == {"type": kind}
            return seen

        assert len(asyncio.run(scenario())) == 2

    def test_handled_no_effect_frees_key(
        self, claimlock_client: Claimlock, options: dict[str, Any], runs: Runs
    ) -> None:
        app = FastAPI()
        app.add_middleware(IdempotencyMiddleware, **{**options, "on_lease_over": "mark_uncertain"})

        @app.exception_handler(NoEffect)
        async def unavailable(request: Request, error: NoEffect) -> JSONResponse:
            request.state.idempotency.no_effect()
            return JSONResponse({"sorry": True}, 503)

        @app.post("/")
        async def work() -> str:
            if runs.next() == "run 1":
                raise NoEffect("nothing was changed")
            return "done"

        first, second = twice(TestClient(app))
        assert (first.status_code, second.status_code) == (503, 200)

    @pytest.mark.parametrize(
        ("status", "no_effect_in", "policy", "retry"),
        [
            (503, "middleware", "mark_uncertain", 200),
            (503, "handler", "take_over", 409),
            (503, None, "take_over", 409),
            (500, None, "take_over", 200),
        ],
    )
    def test_failed_commit_in_middleware(
        self, options: dict[str, Any], runs: Runs, status: int, no_effect_in: str | None, policy: str, retry: int
    ) -> None:
        app = FastAPI()

        @app.middleware("http")
        async def commit(request: Request, call_next: Any) -> Any:
            response = await call_next(request)
            if runs.next() != "run 1":
                return response
            if no_effect_in == "middleware":
                request.state.idempotency.no_effect()
            return PlainTextResponse("rolled back", status)

        @app.post("/")
        async def work(request: Request) -> None:
            if no_effect_in == "handler":
                request.state.idempotency.no_effect()

        app.add_middleware(IdempotencyMiddleware, **{**options, "on_lease_over": policy})
        first, second = twice(TestClient(app))
        assert (first.status_code, second.status_code) == (status, retry)

    def test_nested_no_effect_keeps_key(self, claimlock_client: Claimlock, options: dict[str, Any], name: str) -> None:
        def declined(_: object) -> None:
            raise NoEffect

        def work() -> None:
            claimlock_client.idempotent(claimlock.Request(name + "-inner", on_lease_over="take_over"), declined)

        app = fastapi(work, options | {"on_lease_over": "mark_uncertain"})
        first, second = twice(TestClient(app, raise_server_exceptions=False))
        assert (first.status_code, second.status_code) == (500, 409)

    def test_sync_endpoint_uses_claim(self, claimlock_client: Claimlock, options: dict[str, Any], name: str) -> None:
        def work(request: Request) -> str:
            handle = request.state.idempotency.as_sync()
            handle.save_checkpoint(b"half-way")
            assert not handle.lost.is_set()
            raise RuntimeError("fell over")

        client = TestClient(fastapi(work, options), raise_server_exceptions=False)
        assert client.post("/", headers={"Idempotency-Key": "k"}).status_code == 500
        claim = claimed(claimlock_client, "k", scope=name, operation="POST /", body=b"")
        assert (claim.taken_over, claim.checkpoint) == (True, b"half-way")
        claim.abandon()

    def test_dependency_commit_failure(self, options: dict[str, Any], runs: Runs) -> None:
        def session() -> Iterator[None]:
            yield
            if runs.count == 1:
                raise RuntimeError("the commit failed")

        depends_on_session = Depends(session, scope="function")

        async def work(session: None = depends_on_session) -> str:
            return runs.next()

        client = TestClient(fastapi(work, options), raise_server_exceptions=False)
        first, second = twice(client)
        assert (first.status_code, second.json()) == (500, "run 2")


class TestOptions:
    def test_async_options_and_failing_hooks(
        self, claimlock_client: Claimlock, name: str, runs: Runs, caplog: pytest.LogCaptureFixture
    ) -> None:
        events: list[Event[Incoming]] = []

        async def scope(request: Incoming) -> str:
            await asyncio.sleep(0)
            return name

        async def on_claimed(event: Event[Incoming]) -> None:
            events.append(event)
            raise RuntimeError("a hook that fails")

        def replayed(event: Event[Incoming]) -> None:
            events.append(event)

        options = {
            "client": claimlock_client,
            "scope": scope,
            "on_lease_over": OnLeaseOver.TAKE_OVER,
            "fingerprint": lambda request: request.json()["order"],
            "on_claimed": on_claimed,
            "on_replayed": replayed,
        }
        client = TestClient(fastapi(runs.next, options))
        answers = [client.post("/", headers={"Idempotency-Key": "k"}, json={"order": 1, "try": n}) for n in (1, 2)]
        assert [answer.json() for answer in answers] == ["run 1", "run 1"]
        assert client.post("/", headers={"Idempotency-Key": "k"}, json={"order": 2}).status_code == 422
        assert [(event.outcome, event.key, event.scope, event.operation) for event in events] == [
            ("claimed", "k", name, "POST /"),
            ("replayed", "k", name, "POST /"),
        ]
        assert "a hook that fails" in caplog.text

    def test_restore_starlette_response(self, options: dict[str, Any], runs: Runs) -> None:
        options["store_as"] = lambda response, request: {"is": "kept"}
        options["restore"] = lambda kept, request: JSONResponse(kept, 202, headers={"Set-Cookie": "a=b"})
        first, second = twice(TestClient(fastapi(runs.next, options)))
        assert (first.json(), second.json(), second.status_code) == ("run 1", {"is": "kept"}, 202)
        assert second.headers[REPLAYED] == "true"
        assert "set-cookie" not in second.headers

    def test_header_filter(self, options: dict[str, Any]) -> None:
        def stored(name: str, by_default: bool) -> bool:
            return name == "set-cookie" or (by_default and name != "x-request-id")

        async def work() -> JSONResponse:
            headers = {"Set-Cookie": "a=b", "X-Request-Id": "1", "Connection": "X-Hop", "X-Hop": "1", "X-Kept": "1"}
            return JSONResponse("done", headers=headers)

        _, second = twice(TestClient(fastapi(work, options | {"response_headers": stored})))
        assert {name for name in second.headers if name.startswith(("x-", "set"))} == {"set-cookie", "x-kept"}

    @pytest.mark.parametrize(
        ("wrong", "what"),
        [
            ({"scope": None}, "scope"),
            ({"shared": True}, "scope"),
            ({"on_lease_over": None}, "on_lease_over"),
            ({"on_lease_over": "whatever"}, "on_lease_over"),
            ({"store_as": lambda response, request: None}, "restore"),
            ({"methods": "POST"}, "methods"),
            ({"lease": 0}, "lease"),
            ({"wait": -1}, "wait"),
            ({"retries": 3}, "retries"),
        ],
    )
    def test_invalid_options(self, options: dict[str, Any], wrong: dict[str, Any], what: str) -> None:
        with pytest.raises(BadOptions, match=what):
            IdempotencyMiddleware(Starlette(), **{**options, **wrong})

    def test_failing_predicate_uses_default(self, options: dict[str, Any], runs: Runs) -> None:
        def broken(status: int) -> bool:
            raise RuntimeError("a predicate that fails")

        first, second = twice(TestClient(fastapi(runs.next, options | {"stored_statuses": broken})))
        assert first.json() == second.json() == "run 1"


def test_operation_is_the_raw_path(claimlock_client: Claimlock, options: dict[str, Any], name: str) -> None:
    inner = starlette(lambda request: PlainTextResponse("done"), options, "/{path:path}")
    client = TestClient(Starlette(routes=[Mount("/api", inner)]))
    assert client.post("/api/a%2Fb?c=%20d", headers={"Idempotency-Key": "k"}).text == "done"
    attempt = claimlock_client.begin(
        Claiming("k", scope=name, operation="POST /api/a%2Fb?c=%20d", body=b"", on_lease_over="take_over")
    )
    assert isinstance(attempt, outcome.Replay)


@pytest.mark.parametrize("when", ["is stored", "is made a reference"])
def test_shutdown_during_complete(
    claimlock_proxy: Any, claimlock_client: Claimlock, options: dict[str, Any], runs: Runs, when: str
) -> None:
    async def work(scope: Any, receive: Any, send: Any) -> None:
        runs.next()
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"done"})

    async def scenario(client: Claimlock) -> None:
        is_ready = asyncio.Event()

        async def store_as(response: Any, _: Any) -> Any:
            is_ready.set()
            if when == "is made a reference":
                await asyncio.sleep(3600)
            await asyncio.to_thread(claimlock_proxy.cut)
            return response.status

        app = IdempotencyMiddleware(work, **{**options, "client": client, "store_as": store_as, "restore": _nothing})
        serving = asyncio.create_task(app(http(), receiving(), sending([])))
        await is_ready.wait()
        # The loop shuts down and cancels all running tasks.
        await asyncio.wait([serving], timeout=1)

    client = Claimlock(claimlock_proxy.endpoint, call_timeout=60)
    asyncio.run(scenario(client))
    claimlock_proxy.pass_on()
    client.close(timeout=30)
    again = IdempotencyMiddleware(work, wait=30, **options, store_as=_nothing, restore=_nothing)
    asyncio.run(again(http(), receiving(), sending([])))
    assert runs.count == 1


def _nothing(*_: Any) -> None:
    """A callback that returns no response."""


def http() -> dict[str, Any]:
    return {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.4"},
        "http_version": "1.1",
        "method": "POST",
        "path": "/",
        "raw_path": b"/",
        "query_string": b"",
        "headers": [(b"idempotency-key", b"k")],
    }


def receiving() -> Callable[[], Any]:
    """A client that sends an empty body and disconnects at once."""
    messages = [{"type": "http.request", "body": b"", "more_body": False}]

    async def receive() -> Any:
        return messages.pop() if messages else {"type": "http.disconnect"}

    return receive


def sending(sent: list[Any]) -> Callable[[Any], Any]:
    async def send(message: Any) -> None:
        sent.append(message)

    return send


def test_client_shared_across_loops(options: dict[str, Any], runs: Runs) -> None:
    """Each TestClient runs its own event loop on its own thread."""

    async def work() -> str:
        await asyncio.sleep(0.1)
        return runs.next()

    app = fastapi(work, options | {"wait": 10})
    with ThreadPoolExecutor(5) as pool:
        answers = list(pool.map(lambda _: TestClient(app).post("/", headers={"Idempotency-Key": "k"}).json(), range(5)))
    assert answers == ["run 1"] * 5
