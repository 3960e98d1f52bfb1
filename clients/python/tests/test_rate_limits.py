"""A handler's own 401 or 429 follows the policy. One from a rate limiter or from authentication frees the key."""

from . import django_setup  # noqa: F401

# isort: split
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import fastapi
import flask
import flask_limiter
import pytest
import slowapi.middleware
from asgiref.sync import async_to_sync
from django.core.cache import cache
from django.http import HttpResponse
from django.test import AsyncClient, Client, override_settings
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from fastapi.testclient import TestClient
from flask.views import MethodView
from rest_framework import exceptions
from rest_framework.authentication import BasicAuthentication
from rest_framework.decorators import api_view
from rest_framework.throttling import AnonRateThrottle
from rest_framework.views import APIView
from starlette.endpoints import HTTPEndpoint

import claimlock.asgi
import claimlock.django
import claimlock.fastapi
import claimlock.flask
import claimlock.wsgi
from claimlock import Claimlock
from claimlock._core.util import monitoring

type Post = Callable[..., Any]


class Shop:
    """Each application allows one request until it is reset, and responds with the provider's status."""

    def __init__(self, options: dict[str, Any]) -> None:
        self.options = options
        self.charges, self.status = 0, 201
        self.reset: Callable[[], object] = cache.clear

    def charge(self) -> int:
        self.charges += 1
        return self.status


def with_slowapi(layer: str, limit: str, shop: Shop) -> Post:
    limiter = slowapi.Limiter(key_func=lambda: "all", default_limits=["1/hour"])
    app, shop.reset = fastapi.FastAPI(), limiter.reset
    app.state.limiter = limiter

    def raising(request: fastapi.Request) -> None:
        raise fastapi.HTTPException(shop.charge())

    async def returning(request: fastapi.Request) -> fastapi.Response:
        return fastapi.Response(status_code=shop.charge())

    @limiter.limit("1/hour")
    def dependency(request: fastapi.Request) -> None: ...

    class Endpoint(HTTPEndpoint):
        @limiter.limit("1/hour")
        async def post(self, request: fastapi.Request) -> fastapi.Response:
            return fastapi.Response(status_code=shop.charge())

    if limit == "inner middleware":
        app.add_middleware(slowapi.middleware.SlowAPIMiddleware)
    if layer == "route":
        app.router.route_class = claimlock.fastapi.idempotent_route(**shop.options)
    else:
        app.add_middleware(claimlock.asgi.IdempotencyMiddleware, **shop.options)
    if limit == "outer middleware":
        app.add_middleware(slowapi.middleware.SlowAPIASGIMiddleware)
    if limit == "class":
        app.add_route("/", Endpoint)
    elif limit.endswith("decorator"):
        app.post("/")(limiter.limit("1/hour")(returning if limit.startswith("async") else raising))
    else:
        app.post("/", dependencies=[fastapi.Depends(dependency)] if limit == "dependency" else [])(raising)
    return partial(TestClient(app).post, "/")


def with_flask_limiter(limit: str, shop: Shop) -> Post:
    app, once = flask.Flask(__name__), claimlock.flask.idempotent(**shop.options)
    defaults = ["1/hour"] if limit == "hook" else []
    limiter = flask_limiter.Limiter(lambda: "all", app=app, default_limits=defaults, storage_uri="memory://")
    limited, shop.reset = limiter.limit("1/hour"), limiter.reset

    def view() -> tuple[str, int]:
        return "", shop.charge()

    async def async_view() -> tuple[str, int]:
        return "", shop.charge()

    class Orders(MethodView):
        decorators = (once,)

        def post(self) -> tuple[str, int]:
            return "", shop.charge()

    match limit:
        case "hook":
            app.post("/")(once(view))
        case "above":
            app.post("/")(limited(once(view)))
        case "below" | "async":
            app.post("/")(once(limited(view if limit == "below" else async_view)))
        case "class":
            Orders.post = limited(Orders.post)
            app.add_url_rule("/", view_func=Orders.as_view("orders"))
        case "wsgi":
            app.post("/")(limited(view))
            app.wsgi_app = claimlock.wsgi.IdempotencyMiddleware(app.wsgi_app, **shop.options)
    return partial(app.test_client().post, "/", buffered=True)


class Hourly(AnonRateThrottle):
    rate = "1/hour"


def throttled(view: Callable[..., Any]) -> Callable[..., Any]:
    """A decorator without ``functools.wraps``."""
    return lambda request: view(request) if cache.add("used", True) else HttpResponse(status=429)


def with_django(kind: str, is_asgi: bool, shop: Shop) -> Post:
    def view(request: Any) -> HttpResponse:
        return HttpResponse(status=shop.charge())

    class Api(APIView):
        authentication_classes = (BasicAuthentication,)
        throttle_classes = (Hourly,)

        def post(self, request: Any) -> HttpResponse:
            if (status := shop.charge()) != 201:
                raise exceptions.Throttled if status == 429 else exceptions.NotAuthenticated
            return HttpResponse(status=status)

    class Page(View):
        def dispatch(self, request: Any) -> Any:
            return super().dispatch(request)

        @method_decorator(throttled)
        def post(self, request: Any) -> HttpResponse:
            return view(request)

    function = api_view(["POST"])(view)
    function.cls.throttle_classes = (Hourly,)
    views = {
        "APIView": Api.as_view(),
        "api_view": function,
        "function": view,
        "above": throttled(claimlock.django.idempotent()(view)),
        "below": claimlock.django.idempotent()(throttled(view)),
        "dispatch": Page.as_view(),
    }
    inner = [f"{__name__}.throttled"] if kind == "function" else []
    cache.clear()

    @override_settings(
        ROOT_URLCONF=(path("", views[kind]),),
        MIDDLEWARE=["claimlock.django.IdempotencyMiddleware", *inner],
        CLAIMLOCK=shop.options,
    )
    def post(**request: Any) -> Any:
        return (async_to_sync(AsyncClient().post) if is_asgi else Client().post)("/", **request)

    return post


SLOWAPI = ["decorator", "async decorator", "dependency", "inner middleware", "outer middleware"]
APPS = {
    **{f"{layer} {at}": partial(with_slowapi, layer, at) for layer in ("route", "asgi") for at in SLOWAPI},
    "asgi class": partial(with_slowapi, "asgi", "class"),
    **{f"flask {at}": partial(with_flask_limiter, at) for at in ("hook", "above", "below", "async", "class", "wsgi")},
    **{
        f"django {kind} {server}": partial(with_django, kind, server == "asgi")
        for kind in ("APIView", "api_view", "function", "above", "below", "dispatch")
        for server in ("wsgi", "asgi")
    },
}
# The handler is hidden behind WSGI, or a decorator without wraps.
UNPROVEN = ("flask wsgi", "django below")


@pytest.fixture
def shop(claimlock_client: Claimlock, name: str) -> Shop:
    return Shop({"client": claimlock_client, "scope": lambda request: name, "on_lease_over": "mark_uncertain"})


def send(post: Post, key: str, **headers: str) -> int:
    return post(headers={"Idempotency-Key": key, **headers}).status_code


@pytest.mark.parametrize("app", APPS)
def test_limiter_frees_the_key(shop: Shop, app: str) -> None:
    post = APPS[app](shop)
    assert [send(post, "other"), send(post, "k"), send(post, "k")] == [201, 429, 429]
    shop.reset()
    assert (send(post, "k"), shop.charges) == (201, 2)


@pytest.mark.parametrize("status", [401, 429])
@pytest.mark.parametrize("policy", ["mark_uncertain", "take_over"])
@pytest.mark.parametrize("app", APPS)
def test_own_refusal_follows_the_policy(shop: Shop, app: str, policy: str, status: int) -> None:
    shop.options["on_lease_over"], shop.status = policy, status
    post = APPS[app](shop)
    assert send(post, "k") == status
    shop.reset()
    shop.status = 201
    is_blocked = policy == "mark_uncertain" and not app.startswith(UNPROVEN)
    assert (send(post, "k"), shop.charges) == ((409, 1) if is_blocked else (201, 2))


def test_authentication_frees_the_key(shop: Shop) -> None:
    post = with_django("APIView", False, shop)
    assert [send(post, "k", Authorization="Basic invalid"), send(post, "k")] == [401, 201]


def test_no_free_monitoring_id(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitoring, "_TOOL_IDS", (monitoring.tool_id(),))
    monkeypatch.setattr(monitoring, "tool_id", monitoring.tool_id.__wrapped__)
    with pytest.raises(RuntimeError, match=sys.monitoring.__name__):
        claimlock.flask.idempotent(**shop.options)
