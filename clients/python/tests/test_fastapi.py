"""``idempotent_route`` claims and replays only after dependencies have passed."""

import asyncio
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Annotated, Any

import httpx
import pytest
import uvicorn
from anyio import to_thread
from fastapi import APIRouter, BackgroundTasks, Depends, FastAPI, Header, HTTPException, Request, UploadFile
from fastapi.responses import RedirectResponse, StreamingResponse
from fastapi.routing import APIRoute
from fastapi.testclient import TestClient
from starlette.middleware import Middleware
from starlette.routing import Route

from claimlock import Claimlock, LockHeld, locked
from claimlock.asgi import IdempotencyMiddleware
from claimlock.fastapi import Claimed, idempotent, idempotent_route, not_idempotent

from .test_web_docs import assert_users_are_isolated


def rejects_with_401(request: Request, x_user: Annotated[str | None, Header()] = None) -> None:
    if x_user is None:
        raise HTTPException(401)
    request.state.user = {"ann": 1, "bob": 2}[x_user]


def rejects_with_422(request: Request, x_user: Annotated[str, Header()]) -> None:
    rejects_with_401(request, x_user)


AUTH = pytest.mark.parametrize(("auth", "refusal"), [(rejects_with_401, 401), (rejects_with_422, 422)])


@pytest.fixture
def options(claimlock_client: Claimlock) -> dict[str, Any]:
    return {"client": claimlock_client, "scope": lambda request: "shop", "on_lease_over": "mark_uncertain"}


def app_of(endpoint: Any, route_class: Any, **dependencies: Any) -> FastAPI:
    router = APIRouter(route_class=route_class, dependencies=dependencies.get("router"))
    router.post("/", status_code=201, dependencies=dependencies.get("route"))(endpoint)
    app = FastAPI(dependencies=dependencies.get("app"))
    app.include_router(router, dependencies=dependencies.get("include"))
    return app


def poster(app: FastAPI, key: str) -> Any:
    return lambda user=None, **body: TestClient(app).post(
        "/", headers={"Idempotency-Key": key} | ({"X-User": user} if user else {}), **body
    )


@AUTH
@pytest.mark.parametrize("place", ["app", "include", "router", "route", "parameter"])
@pytest.mark.parametrize("kind", ["sync", "async", "generator", "dependency"])
def test_users_are_isolated(options: Any, name: str, auth: Any, refusal: int, place: str, kind: str) -> None:
    runs = []
    checked = Depends(auth if place == "parameter" else lambda: None)

    def work(request: Request, claim: Claimed) -> dict[str, int]:
        runs.append(claim.attempt)
        return {"order": len(runs), "user": request.state.user}

    def plain(claim: "Claimed", request: "Request", user: None = checked) -> "dict[str, int]":  # noqa: UP037
        return work(request, claim)

    async def coroutine(claim: Claimed, request: Request, user: None = checked) -> dict[str, int]:
        return work(request, claim)

    def generator(claim: Claimed, request: Request, user: None = checked) -> Iterator[dict[str, int]]:
        yield work(request, claim)

    async def dependent(result: Annotated[Any, Depends(work)], user: None = checked) -> Any:
        return result

    endpoint = {"sync": plain, "async": coroutine, "generator": generator, "dependency": dependent}[kind]
    route = idempotent_route(**options | {"scope": lambda request: request.state.user})
    assert_users_are_isolated(poster(app_of(endpoint, route, **{place: [Depends(auth)]}), name), refusal)
    assert runs == [1, 1]


@AUTH
def test_no_replay_before_authentication(options: Any, name: str, auth: Any, refusal: int) -> None:
    runs = []

    def audit(claim: Claimed) -> None:
        assert claim.key == name

    app = app_of(lambda: runs.append(1), idempotent_route(**options), app=[Depends(audit)], route=[Depends(auth)])
    responses = [poster(app, name)(user) for user in (None, "ann") * 2]
    assert ([response.status_code for response in responses], runs) == ([refusal, 201] * 2, [1])
    assert responses[0].json() == responses[2].json()


def test_uploads_overrides_and_openapi(options: Any, name: str) -> None:
    tasks = []

    def notify(background: BackgroundTasks) -> None:
        background.add_task(tasks.append, "sent")

    async def upload(file: UploadFile, claim: Claimed, user: Annotated[None, Depends(rejects_with_401)]) -> str:
        """Uploads a file."""
        return (await file.read()).decode()

    app = app_of(upload, idempotent_route(**options))
    assert app.openapi() == app_of(upload, APIRoute).openapi()
    app.dependency_overrides[rejects_with_401] = notify
    first, retry, other = (poster(app, name)(files={"file": content}) for content in (b"a", b"a", b"b"))
    assert (first.json(), retry.json(), other.status_code, tasks) == ("a", "a", 422, ["sent"])


def test_waiters_leave_thread_pool_free(options: Any, name: str) -> None:
    def endpoint() -> int:
        return 1

    async def storm() -> set[int]:
        to_thread.current_default_thread_limiter().total_tokens = 1
        transport = httpx.ASGITransport(app_of(endpoint, idempotent_route(wait=10, **options)))
        async with httpx.AsyncClient(transport=transport, headers={"Idempotency-Key": name}) as client:
            responses = await asyncio.gather(*(client.post("http://localhost/") for _ in range(5)))
        return {response.status_code for response in responses}

    assert asyncio.run(storm()) == {201}


def test_redirect_and_refusal_free_key(options: Any, name: str) -> None:
    statuses = iter([401, 429, 402])

    def refuse() -> None:
        raise HTTPException(next(statuses))

    app = FastAPI()
    app.add_middleware(IdempotencyMiddleware, **options)
    app.post("/orders/", dependencies=[Depends(refuse)])(lambda: None)
    client = TestClient(app, headers={"Idempotency-Key": name})
    assert [client.post("/orders").status_code for _ in range(3)] == [401, 429, 402]


def test_mark_requires_idempotent_route(options: Any, name: str, caplog: pytest.LogCaptureFixture) -> None:
    app = app_of(idempotent(wait=1)(lambda: None), APIRoute)
    app.add_middleware(IdempotencyMiddleware, **options)
    poster(app, name)()
    assert "must use idempotent_route" in caplog.text


@pytest.mark.parametrize("above", [False, True])
@pytest.mark.parametrize(
    "mark",
    [
        *({}, {"on_lease_over": "mark_uncertain"}, {"scope": str}, {"required": True}, {"fail_open": False}),
        *({"retention": 1e6}, {"fingerprint": str}, {"stored_statuses": [201]}),
    ],
)
@pytest.mark.parametrize("is_starlette", [False, True])
def test_ineffective_mark_fails(options: Any, name: str, above: bool, mark: Any, is_starlette: bool) -> None:
    app = FastAPI()
    if mark:
        lax = {"on_lease_over": "take_over", "required": False, "fail_open": True}
        app.add_middleware(IdempotencyMiddleware, **options | lax)
    route = app.router.route("/", ["POST"]) if is_starlette else app.post("/")
    outer, inner = (idempotent(**mark), route)[:: 1 if above else -1]
    outer(inner(lambda: pytest.fail("the endpoint ran")))
    with pytest.raises(RuntimeError, match="must use idempotent_route"):
        poster(app, name)()


def test_mark_above_route_applies(options: Any, name: str) -> None:
    router = APIRouter(route_class=idempotent_route(**options | {"on_lease_over": "take_over"}))

    @idempotent(on_lease_over="mark_uncertain")
    @router.post("/")
    def endpoint() -> None:
        raise HTTPException(502)

    app = FastAPI()
    app.include_router(router)
    assert [poster(app, name)().status_code for _ in range(2)] == [502, 409]


@pytest.mark.parametrize("mark", [{"scope": Depends(rejects_with_401)}, {"methods": ["PUT"]}])
def test_unusable_mark_above_route_fails(options: Any, name: str, mark: Any) -> None:
    app = FastAPI()
    app.router.route_class = idempotent_route(**options)
    idempotent(**mark)(app.post("/")(lambda: pytest.fail("the endpoint ran")))
    with pytest.raises(RuntimeError, match="below the route decorator"):
        poster(app, name)()


def test_annotation_defined_after_the_endpoint(options: Any, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    router = APIRouter(route_class=idempotent_route(**options))

    @router.post("/")
    def echo(body: "Later") -> Any:  # noqa: F821, UP037
        return body

    monkeypatch.setitem(globals(), "Later", dict[str, int])
    app = FastAPI()
    app.include_router(router)
    assert poster(app, name)(json={"a": 1}).json() == {"a": 1}


def test_unquoted_annotation_defined_after_the_endpoint(options: Any, name: str) -> None:
    router = APIRouter(route_class=idempotent_route(**options))

    @router.post("/")
    def echo(body: Later) -> Later:
        return body

    Later = dict[str, int]
    app = FastAPI()
    app.include_router(router)
    assert poster(app, name)(json={"a": 1}).json() == {"a": 1}


@pytest.fixture(params=["router", "middleware", "both", "mounted", "behind BaseHTTPMiddleware"])
def mount(request: pytest.FixtureRequest, options: Any, name: str) -> Any:
    def build(endpoint: Any, method: str = "POST", session: Any = lambda: None) -> TestClient:
        router = APIRouter(route_class=idempotent_route(**options) if request.param in ("router", "both") else APIRoute)
        router.add_api_route("/pay", endpoint, methods=[method], dependencies=[Depends(session)])
        app = inner = FastAPI()
        app.include_router(router)
        if request.param == "mounted":
            app = FastAPI()
            app.mount("", inner)
        if request.param.startswith("behind"):
            app.middleware("http")(lambda request, call_next: call_next(request))
        if request.param != "router":
            app.add_middleware(IdempotencyMiddleware, **options)
        return TestClient(app, headers={"Idempotency-Key": name}, raise_server_exceptions=False)

    return build


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize(
    ("listed", "mark", "replayed", "without_key"),
    [
        (None, None, True, 200),
        (None, {}, True, 400),
        (["POST"], None, False, 200),
        (["POST"], {"methods": ["POST"]}, False, 200),
        (["POST"], {}, True, 400),
    ],
)
def test_other_writes(mount: Any, options: Any, method: str, listed: Any, mark: Any, replayed: bool, without_key: int):
    options.update({"methods": listed} if listed else {})
    client = mount((lambda: 1) if mark is None else idempotent(**mark)(lambda: 1), method)
    assert client.request(method, "/pay").status_code == 200
    assert ("Idempotency-Replayed" in client.request(method, "/pay").headers) == replayed
    client.headers.clear()
    assert client.request(method, "/pay").status_code == without_key


@pytest.mark.parametrize("is_declared", [False, True])
def test_scope_dependency_of_a_keyed_write(options: Any, name: str, is_declared: bool) -> None:
    """It runs once, and only for a request that has a key or whose route declares it."""
    checks, runs = [], iter(range(9))

    def user_id(order: int, x_user: Annotated[str, Header()]) -> str:
        checks.append(order)
        return x_user

    app = FastAPI()
    app.router.route_class = idempotent_route(**options | {"scope": Depends(user_id)})
    app.delete("/{order}", dependencies=[Depends(user_id)] if is_declared else [])(lambda: next(runs))
    client = TestClient(app, headers={"Idempotency-Key": name})
    assert [client.delete("/7", headers={"X-User": user}).json() for user in ("ann", "bob") * 2] == [0, 1] * 2
    assert (client.delete("/7").status_code, checks) == (422, [7] * 4)
    assert TestClient(app).delete("/7").status_code == (422 if is_declared else 200)


@pytest.mark.parametrize("exempt", [None, "endpoint", "router"])
@pytest.mark.parametrize("kind", ["included", "nested", "added later", "declared earlier", "starlette", "mounted"])
def test_unprotected_route_prevents_startup(options: Any, kind: str, exempt: str | None) -> None:
    def refund() -> None: ...

    app, protected, plain = FastAPI(), APIRouter(), FastAPI() if kind == "mounted" else APIRouter()
    endpoint = not_idempotent(refund) if exempt == "endpoint" else refund
    plain.get("/refund")(lambda: None)
    if kind == "declared earlier":
        (plain := protected).post("/refund")(endpoint)
    elif kind == "starlette":
        (plain := protected).add_route("/refund", endpoint, ["POST"])
    elif kind != "added later":
        plain.post("/refund")(endpoint)
    protected.route_class = idempotent_route(**options)
    if exempt == "router":
        not_idempotent(plain)
    if kind == "mounted":
        protected.mount("/v1", plain)
    elif kind == "nested":
        (middle := APIRouter()).include_router(plain)
        protected.include_router(middle)
    elif plain is not protected:
        protected.include_router(plain)
    app.include_router(protected)
    if kind == "added later":
        plain.post("/refund")(endpoint)
    app.post("/beside")(lambda: None)
    refusal = pytest.raises(RuntimeError, match=r"^POST /refund \(refund\): .*idempotent_route.*@not_idempotent")
    with nullcontext() if exempt else refusal, TestClient(app):
        pass


def test_server_refuses_to_start(options: Any) -> None:
    app, plain = FastAPI(), APIRouter()
    app.router.route_class = idempotent_route(**options)
    plain.delete("/")(lambda: None)
    app.include_router(plain)
    config = uvicorn.Config(app, log_config=None)
    config.load()
    lifespan = config.lifespan_class(config)
    asyncio.run(lifespan.startup())
    assert lifespan.should_exit
    with pytest.raises(TypeError, match="cannot protect a router"):
        idempotent()(plain)


def test_middleware_on_one_route(options: Any, name: str) -> None:
    middleware = [Middleware(IdempotencyMiddleware, **options)]
    route = Route("/", lambda request: RedirectResponse("/paid", 308), methods=["PUT"], middleware=middleware)
    client = TestClient(FastAPI(routes=[route]), headers={"Idempotency-Key": name}, follow_redirects=False)
    assert ["Idempotency-Replayed" in client.put("/").headers for _ in range(2)] == [False, True]


@pytest.mark.parametrize("respond", [dict, lambda: StreamingResponse(iter("ab"))])
@pytest.mark.parametrize("policy", ["mark_uncertain", "take_over"])
def test_failed_commit(mount: Any, options: Any, respond: Any, policy: str) -> None:
    errors, options["on_lease_over"] = [OSError()], policy

    def session() -> Iterator[None]:
        yield
        if errors:
            raise errors.pop()

    client = mount(lambda: respond(), session=session)
    first, retry = client.post("/pay"), client.post("/pay")
    assert first.status_code == 500 or respond is not dict
    assert ("/uncertain" in retry.text) == (first.is_success or policy == "mark_uncertain")
    assert "Idempotency-Replayed" not in retry.headers


@pytest.mark.parametrize("failing", [None, "task", "commit"])
def test_commit_after_background_task(mount: Any, options: Any, name: str, failing: str | None) -> None:
    pytest.importorskip("fastapi", "0.118")  # Older versions exit dependencies before they respond.
    sent = asyncio.Event()

    async def session(tasks: BackgroundTasks) -> Any:
        tasks.add_task((lambda: 1 / 0) if failing == "task" else sent.wait)
        yield
        assert failing != "commit"

    async def server(scope: Any, receive: Any, send: Any) -> None:
        await asyncio.wait_for(client.app(scope, receive, lambda message: sent.set() or send(message)), 20)

    options["on_lease_over"] = "take_over"
    client = mount(lambda: "paid", session=session)
    assert TestClient(server, raise_server_exceptions=False).post("/pay", headers=client.headers).json() == "paid"
    assert ("/uncertain" if failing else "paid") in client.post("/pay").text


@pytest.mark.parametrize("is_declared", [False, True])
def test_commit_in_handler(mount: Any, options: Any, is_declared: bool, caplog: Any) -> None:
    pytest.importorskip("fastapi", "0.118")
    runs = []

    def pay(tasks: BackgroundTasks) -> None:
        runs.append(tasks.add_task(lambda: 1 / 0))

    options.update(on_lease_over="take_over", commits_in_handler=is_declared)
    client = mount(pay, session=lambda: (yield))
    assert [client.post("/pay").status_code for _ in range(2)] == [200, 200 if is_declared else 409]
    assert (len(runs), "commits_in_handler" in caplog.text) == (1, not is_declared)


def test_changed_internals(mount: Any, monkeypatch: Any, caplog: Any) -> None:
    pytest.importorskip("fastapi", "0.118")
    monkeypatch.setattr("claimlock.http.fastapi_commit._STACK", "renamed")
    client = mount(lambda: "paid", session=lambda: (yield) or 1 / 0)
    client.post("/pay")
    assert "/uncertain" in client.post("/pay").text
    assert "unsupported FastAPI version" in caplog.text


@pytest.mark.parametrize(("status", "location"), [(307, "/receipt"), (307, "/pay/"), (308, "/receipt")])
def test_handler_redirect_is_stored(mount: Any, status: int, location: str) -> None:
    client = mount(lambda: RedirectResponse(location, status))
    client.follow_redirects = False
    assert ["Idempotency-Replayed" in client.post("/pay").headers for _ in range(2)] == [False, True]


def test_redirected_retry_replays(mount: Any) -> None:
    runs = iter(range(9))
    client = mount(lambda: next(runs))
    assert [client.post("/pay/").json() for _ in range(2)] == [0, 0]
    assert client.post("/pay/", json=1).status_code == 422


def test_busy_lock_frees_the_key(options: Any, name: str) -> None:
    @locked(name, wait=0, client=options["client"])
    async def endpoint() -> None: ...

    post = poster(app_of(endpoint, idempotent_route(**options)), name)
    with options["client"].lock(name), pytest.raises(LockHeld):
        post()
    assert post().status_code == 201
