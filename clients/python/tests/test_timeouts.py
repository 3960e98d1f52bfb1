"""A timeout never lets a retry repeat the work. The HTTP suite covers one around the whole application."""

from . import django_setup  # noqa: F401

# isort: split
import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import django.http
import django.test
import django.urls
import fastapi
import flask
import pytest
from django.utils.decorators import async_only_middleware
from fastapi.testclient import TestClient

import claimlock.django
import claimlock.flask
from claimlock.asgi import IdempotencyMiddleware
from claimlock.fastapi import idempotent_route

from .conftest import eventually

HEADERS = {"Idempotency-Key": "k"}


class Shop:
    """Its first request times out once it is paused, however slow the machine is."""

    def __init__(self):
        self.runs, self.statuses = 0, []
        self.ends_unobserved = False
        self.paused, self.resume, self.threads = threading.Event(), threading.Event(), ThreadPoolExecutor(8)

    def pause(self, *_):
        if not self.paused.is_set():
            self.paused.set()
            self.resume.wait(60)

    def charge(self):
        self.runs += 1
        self.pause()
        return "paid"

    def timed(self, call, fallback):
        is_retry, result = self.paused.is_set(), self.threads.submit(call)
        return result.result() if is_retry else self.paused.wait(60) and fallback

    async def timed_async(self, call, fallback):
        is_retry, task = self.paused.is_set(), asyncio.ensure_future(call)
        await asyncio.to_thread(self.paused.wait, 60)
        if self.ends_unobserved:
            asyncio.get_running_loop().call_soon(self.resume.set)
        try:
            return await asyncio.wait_for(task, None if is_retry else 0)
        except TimeoutError:
            return fallback


def with_fastapi(layers, shop, options, request):
    """``layers`` are listed from the outside in."""
    app, timeout = fastapi.FastAPI(), fastapi.Response(status_code=504)

    async def cancelling(app, scope, *channels):
        if scope["type"] == "lifespan":
            await app(scope, *channels)
        elif response := await shop.timed_async(app(scope, *channels), timeout):
            await response(scope, *channels)

    async def charge():
        return await asyncio.to_thread(shop.charge)

    async def server(scope, receive, send):
        # TestClient returns only when the application has ended.
        await app(scope, receive, lambda message: shop.statuses.append(message.get("status")) or send(message))

    class TimedRoute(idempotent_route(**options)):
        def get_route_handler(self):
            handler = super().get_route_handler()

            async def timed(request):
                return await shop.timed_async(handler(request), timeout)

            return timed

    for layer in reversed(layers.split()):
        match layer:
            case "middleware":
                app.add_middleware(IdempotencyMiddleware, **options)
            case "call_next":
                app.middleware("http")(lambda request, call_next: shop.timed_async(call_next(request), timeout))
            case "cancel":
                app.add_middleware(lambda app: partial(cancelling, app))
            case "route" | "timed_route":
                app.router.route_class = TimedRoute if layer == "timed_route" else idempotent_route(**options)
            case "async":
                app.post("/")(charge)
            case "starlette":
                app.add_route("/", lambda request: fastapi.Response(shop.charge()), ["POST"])
    app.post("/", dependencies=[fastapi.Depends(lambda: (yield))])(lambda: shop.charge())
    client = TestClient(server).__enter__()
    request.addfinalizer(client.__exit__)
    return lambda: client.post("/", headers=HEADERS)


def django_timeout(get_response):
    return lambda request: request.META["shop"].timed(
        partial(get_response, request), django.http.HttpResponse(status=504)
    )


@async_only_middleware
def django_cancel(get_response):
    async def timed(request):
        return await request.META["shop"].timed_async(get_response(request), django.http.HttpResponse(status=504))

    return timed


def with_django(layers, shop, options, request):
    names = {
        "cancel": f"{__name__}.django_cancel",
        "timeout": f"{__name__}.django_timeout",
        "middleware": "claimlock.django.IdempotencyMiddleware",
    }
    view = claimlock.django.idempotent()(lambda request: django.http.HttpResponse(shop.charge()))
    middleware, urls = [names[layer] for layer in layers.split()], (django.urls.path("", view),)
    settings = django.test.override_settings(ROOT_URLCONF=urls, MIDDLEWARE=middleware, CLAIMLOCK=options)
    settings.enable()
    request.addfinalizer(settings.disable)
    return lambda: django.test.Client(raise_request_exception=False).post("/", headers=HEADERS, shop=shop)


def with_flask(layers, shop, options, request):
    app, view = flask.Flask(__name__), claimlock.flask.idempotent(**options)(shop.charge)
    app.post("/")(lambda: shop.timed(flask.copy_current_request_context(view), ("", 504)))
    return lambda: app.test_client().post("/", headers=HEADERS)


@pytest.fixture
def shop():
    return Shop()


@pytest.fixture
def time_out(claimlock_client, name, shop, request):
    def start(framework, layers, **options):
        options.update(client=claimlock_client, scope=lambda _: name, on_lease_over="take_over")
        post = framework(layers, shop, options, request)
        first = shop.threads.submit(lambda: shop.statuses.append(post().status_code))
        request.addfinalizer(lambda: shop.resume.set() or first.exception(20))
        eventually(lambda: 504 in shop.statuses)
        return post

    return start


@pytest.mark.parametrize(
    ("framework", "layers", "outcome"),
    [
        (with_fastapi, "call_next middleware", "paid"),
        (with_fastapi, "call_next route", "paid"),
        (with_fastapi, "cancel route", "paid"),
        (with_fastapi, "middleware call_next", "/uncertain"),
        (with_fastapi, "middleware call_next starlette", "/uncertain"),
        (with_fastapi, "middleware cancel route", "/uncertain"),
        (with_django, "timeout middleware", "paid"),
        (with_django, "middleware timeout", "/uncertain"),
        (with_flask, "timeout decorator", "/uncertain"),
    ],
)
def test_handler_runs_once(time_out, shop, framework, layers, outcome):
    post = time_out(framework, layers)
    assert ("/in-flight" in post().text, shop.runs) == (True, 1)
    shop.resume.set()
    eventually(lambda: outcome in post().text)
    assert shop.runs == 1


@pytest.mark.parametrize(
    ("framework", "layers"),
    [
        (with_fastapi, "middleware call_next"),
        (with_fastapi, "middleware cancel"),
        (with_fastapi, "timed_route"),
        (with_django, "middleware cancel"),
    ],
)
def test_end_is_never_seen(time_out, shop, framework, layers):
    # Cancelling a blocking handler may wait for its thread, and then discards its result.
    shop.ends_unobserved = "call_next" not in layers
    post = time_out(framework, layers, late_response_timeout=0.1)
    eventually(lambda: "/in-flight" not in post().text)
    assert ("/uncertain" in post().text, shop.runs) == (True, 1)


@pytest.mark.parametrize("layers", ["middleware cancel async", "async timed_route"])
def test_cancelled_handler(time_out, shop, layers):
    post = time_out(with_fastapi, layers)
    eventually(lambda: "/in-flight" not in post().text)
    assert ("/uncertain" in post().text, shop.runs) == (True, 1)


@pytest.mark.parametrize("framework", [with_django, with_flask])
def test_timeout_during_the_claim(time_out, shop, framework):
    post = time_out(framework, "middleware timeout", on_claimed=shop.pause, wait=20)
    shop.resume.set()
    assert (post().text, post().text, shop.runs) == ("paid", "paid", 1)
