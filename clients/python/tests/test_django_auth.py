"""Django and REST framework views are claimed after their access checks, under WSGI and ASGI."""

from . import django_setup  # noqa: F401

# isort: split
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.contrib import admin
from django.contrib.auth.decorators import login_required, permission_required
from django.contrib.auth.mixins import LoginRequiredMixin
from django.contrib.auth.models import User
from django.contrib.auth.views import LoginView
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import IntegrityError, connection, connections, transaction
from django.http import JsonResponse
from django.test import AsyncClient, Client, RequestFactory, override_settings
from django.test.utils import setup_test_environment, teardown_test_environment
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.http import require_POST
from rest_framework.authentication import TokenAuthentication
from rest_framework.authtoken.models import Token
from rest_framework.decorators import api_view, authentication_classes, permission_classes
from rest_framework.permissions import IsAdminUser
from rest_framework.response import Response
from rest_framework.throttling import BaseThrottle
from rest_framework.views import APIView
from rest_framework.viewsets import ViewSet

import claimlock
from claimlock import Claimlock
from claimlock.django import idempotent, not_idempotent
from claimlock.http import django_views

from .test_web_docs import assert_users_are_isolated, documented

runs: list[int] = []


def order(request: Any, respond: Any = JsonResponse) -> Any:
    runs.append(request.user.pk)
    return respond({"order": len(runs), "user": request.user.pk}, status=int(request.headers.get("X-Status", 201)))


async def order_async(request: Any) -> Any:
    return order(request)


class Throttle(BaseThrottle):
    def allow_request(self, request: Any, view: Any) -> bool:
        return "X-Throttle" not in request.headers


class Api(APIView):
    authentication_classes = (TokenAuthentication,)
    permission_classes = (IsAdminUser,)
    throttle_classes = (Throttle,)

    def post(self, request: Any) -> Any:
        return order(request, Response)

    def finalize_response(self, request: Any, response: Any, *args: Any, **kwargs: Any) -> Any:
        assert response.data
        return super().finalize_response(request, response, *args, **kwargs)


class Actions(ViewSet, Api):
    def create(self, request: Any) -> Any:
        return order(request, Response)

    marked = idempotent()(create)
    exempt = not_idempotent(lambda self, request: order(request, Response))


class Page(LoginRequiredMixin, View):
    def post(self, request: Any) -> Any:
        return order(request)


class AsyncPage(View):
    @method_decorator([login_required, idempotent()])
    async def post(self, request: Any) -> Any:
        return order(request)


class WorksInDispatch(View):
    def dispatch(self, request: Any) -> Any:
        return order(request)


def api(function: Any) -> Any:
    return api_view(["POST"])(
        authentication_classes([TokenAuthentication])(permission_classes([IsAdminUser])(function))
    )


def without_wraps(view: Any) -> Any:
    return lambda request: view(request)


def subclass(base: type, decorator: Any) -> Any:
    return decorator(type("Subclass", (base,), {})).as_view()


mark_dispatch = method_decorator(idempotent(), name="dispatch")
needs_permission = permission_required("auth.add_user", raise_exception=True)
# Each view with the `views` setting and the status for an anonymous caller.
VIEWS = {
    "APIView": (Api.as_view(), "all", 401),
    "ViewSet": (Actions.as_view({"post": "create"}), "all", 401),
    "api_view": (api(lambda request: order(request)), "all", 401),
    "marked action": (Actions.as_view({"post": "marked"}), "marked", 401),
    "marked class": (subclass(Api, idempotent()), "marked", 401),
    "marked dispatch": (subclass(Api, mark_dispatch), "marked", 401),
    "mark above api_view": (idempotent()(api(lambda request: order(request))), "marked", 401),
    "mark below api_view": (api(idempotent()(order)), "marked", 401),
    "login_required": (require_POST(login_required(order)), "all", 302),
    "async login_required": (login_required(order_async), "all", 302),
    "permission_required": (needs_permission(order), "all", 403),
    "mark above login_required": (idempotent()(login_required(order)), "marked", 302),
    "async mark": (login_required(idempotent()(order_async)), "marked", 302),
    "hidden mark": (login_required(without_wraps(idempotent()(order))), "marked", 302),
    "mixin": (Page.as_view(), "all", 302),
    "mixin with marked dispatch": (subclass(Page, mark_dispatch), "marked", 302),
    "async handler": (AsyncPage.as_view(), "marked", 302),
    "work in dispatch": (login_required(WorksInDispatch.as_view()), "all", 302),
}


@pytest.fixture(scope="module")
def sessions() -> dict[str, Any]:
    call_command("migrate", verbosity=0)
    cookies = {}
    for username in ("ann", "bob"):
        user, client = User.objects.create_superuser(username, password="secret"), Client()
        Token.objects.create(user=user, key=username)
        client.force_login(user)
        cookies[username] = client.cookies
    return cookies


@pytest.fixture
def docs(claimlock_client: Claimlock, sessions: Any) -> Iterator[dict[str, Any]]:
    runs.clear()
    User.objects.update(is_staff=True, is_superuser=True)
    code = documented("Django and Django REST framework", "take_over")
    with override_settings(MIDDLEWARE=code["MIDDLEWARE"], CLAIMLOCK={**code["CLAIMLOCK"], "client": claimlock_client}):
        yield code


@pytest.fixture(params=[Client, AsyncClient])
def post(request: pytest.FixtureRequest, docs: Any, sessions: Any, name: str) -> Any:
    def send(view: Any, user: str | None, method: str = "post", url: str = "/orders", **headers: str) -> Any:
        client = request.param()
        if user and hasattr(view, "cls"):
            headers["Authorization"] = f"Token {user}"
        elif user:
            client.cookies = sessions[user]
        call = getattr(client, method) if request.param is Client else async_to_sync(getattr(client, method))
        with override_settings(ROOT_URLCONF=(path("orders", view),)):
            return call(url, {"item": "tea"}, headers={"Idempotency-Key": name, **headers})

    return send


def test_documented_rest_framework_view(docs: Any, post: Any) -> None:
    assert_users_are_isolated(partial(post, docs["Orders"].as_view()))


def test_documented_plain_view(docs: Any, post: Any) -> None:
    assert_users_are_isolated(partial(post, docs["create_order"]), 302)


def test_documented_policy_charges_once(claimlock_client, post):
    code = documented("Django and Django REST framework")
    code["place_order"] = place_order = Mock(side_effect=RuntimeError("failed after charging"))
    with override_settings(CLAIMLOCK={**code["CLAIMLOCK"], "client": claimlock_client}):
        with pytest.raises(RuntimeError):
            post(code["create_order"], "ann")
        assert post(code["create_order"], "ann").status_code == 409
    assert place_order.call_count == 1


@pytest.mark.parametrize(("view", "views", "refusal"), VIEWS.values(), ids=VIEWS)
def test_users_are_isolated(post: Any, view: Any, views: str, refusal: int) -> None:
    settings.CLAIMLOCK.update(views=views, scope=lambda request: str(request.user.pk))
    assert_users_are_isolated(partial(post, view), refusal)
    assert runs == [1, 2]


def test_login_required_middleware_runs_first(post: Any) -> None:
    settings.CLAIMLOCK["views"] = "all"
    settings.MIDDLEWARE.insert(-1, "django.contrib.auth.middleware.LoginRequiredMiddleware")
    assert_users_are_isolated(partial(post, order), 302)


@pytest.mark.parametrize("view", [Api.as_view(), needs_permission(order)])
def test_revoked_permission_blocks_replay(post: Any, view: Any) -> None:
    settings.CLAIMLOCK["views"] = "all"
    assert post(view, "ann").status_code == 201
    User.objects.update(is_staff=False, is_superuser=False)
    assert post(view, "ann").status_code == 403


def test_throttling_precedes_claim_and_replay(post: Any) -> None:
    view = idempotent(on_lease_over="markUncertain")(Api.as_view())
    assert [post(view, "ann", **headers).status_code for headers in [{"X-Throttle": "1"}, {}] * 2] == [429, 201] * 2
    assert runs == [1]


def test_stricter_mark_wins(post: Any) -> None:
    view = idempotent(on_lease_over="mark-uncertain")(api(idempotent(on_lease_over="take_over")(order)))
    assert [post(view, "ann", **{"X-Status": "502"}).status_code for _ in range(2)] == [502, 409]


def test_exempt_action_runs_every_time(post: Any) -> None:
    view = idempotent()(Actions.as_view({"post": "exempt"}))
    assert [post(view, "ann").json()["order"] for _ in range(2)] == [1, 2]


def test_anonymous_gets_no_shared_scope(post: Any) -> None:
    assert (post(idempotent()(order), None).status_code, runs) == (500, [])


@pytest.mark.parametrize("override", [{}, {"views": "all"}])
@pytest.mark.parametrize("url", ["/admin/login/", "/login/"])
def test_login_pages_need_no_key(docs: Any, override: Any, url: str) -> None:
    settings.CLAIMLOCK.update(override)
    with override_settings(ROOT_URLCONF=(path("admin/", admin.site.urls), path("login/", LoginView.as_view()))):
        response = Client().post(url, {"username": "ann", "password": "secret"})
    assert (response.status_code, "sessionid" in response.cookies) == (302, True)


@pytest.mark.parametrize("kind", [kind for kind, (_, views, _) in VIEWS.items() if views == "marked"])
def test_mark_requires_middleware(post: Any, kind: str) -> None:
    settings.MIDDLEWARE.pop()
    with pytest.raises(ImproperlyConfigured, match="IdempotencyMiddleware"):
        post(VIEWS[kind][0], "ann")
    assert runs == []


def test_direct_call_of_marked_view() -> None:
    assert idempotent()(lambda request: "done")(RequestFactory().post("/")) == "done"


def test_subclass_mro_is_preserved(post: Any) -> None:
    class Accepted(Api):
        def post(self, request: Any) -> Any:
            return Response("accepted", 202)

    marked = idempotent()(type("Marked", (Api,), {}))
    assert post(marked.as_view(), "ann").status_code == 201
    assert post(type("Both", (marked, Accepted), {}).as_view(), "bob").status_code == 202


def test_overridden_handler_runs_once(docs: Any, post: Any) -> None:
    class Audited(docs["Orders"]):
        def post(self, request: Any) -> Any:
            runs.append(request.user.pk)
            return super().post(request)

    assert_users_are_isolated(partial(post, Audited.as_view()))
    assert runs == [1, 2]


def test_handler_chosen_in_initial(post: Any) -> None:
    class Versioned(Api):
        def initial(self, request: Any) -> None:
            super().initial(request)
            self.post = partial(order, respond=Response)

    assert_users_are_isolated(partial(post, idempotent()(Versioned.as_view())))


def test_test_runner_needs_no_middleware(post: Any, request: pytest.FixtureRequest) -> None:
    settings.MIDDLEWARE.pop()
    setup_test_environment()
    request.addfinalizer(teardown_test_environment)
    assert post(idempotent()(order), "ann").status_code == 201


class Editable(Page):
    put = delete = Page.post


@pytest.mark.parametrize(
    ("view", "method", "count"),
    [
        (idempotent()(order), "put", 1),
        (without_wraps(idempotent()(order)), "delete", 1),
        (Actions.as_view({"delete": "marked"}), "delete", 1),
        (idempotent()(Editable.as_view()), "put", 1),
        (subclass(Editable, method_decorator(idempotent(), name="put")), "put", 1),
        (subclass(type("OnlyPut", (View,), {"put": Page.post}), idempotent()), "put", 1),
        (without_wraps(subclass(Page, idempotent())), "post", 1),
        (idempotent(methods=["POST"])(order), "put", 2),
        (subclass(Editable, idempotent()), "put", 1),
        (subclass(Editable, mark_dispatch), "put", 1),
        (subclass(Editable, idempotent(methods=["POST"])), "put", 2),
    ],
)
def test_route_mark(post: Any, view: Any, method: str, count: int) -> None:
    assert [post(view, "ann", method, **{"X-Status": "308"}).status_code for _ in range(2)] == [308, 308]
    assert len(runs) == count


def atomic_middleware(get_response: Any) -> Any:
    return transaction.atomic(get_response)


@pytest.mark.parametrize("kind", ["view", "function", "middleware"])
def test_failed_commit(post: Any, claimlock_client: Claimlock, name: str, kind: str, monkeypatch: Any) -> None:
    def work() -> int:
        runs.append(1)
        if len(runs) == 1:
            Token.objects.create(user_id=404)  # The foreign key is checked at the commit.
        return len(runs)

    def view(request: Any) -> Any:
        call = (
            claimlock.idempotent(name, client=claimlock_client, on_lease_over="take_over")(work)
            if kind == "function"
            else work
        )
        return JsonResponse(call(), safe=False)

    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    if kind == "middleware":
        settings.MIDDLEWARE.insert(0, f"{__name__}.atomic_middleware")
    send = partial(post, view if kind == "function" else idempotent()(view), "ann")
    with pytest.raises(IntegrityError):
        send()
    assert [send().json(), send().json()] == [2, 2]


@pytest.mark.parametrize(("end", "count"), [("commit", 1), ("savepoint", 2), ("failing hook", 1), ("close", 1)])
def test_function_in_atomic(docs: Any, claimlock_client: Claimlock, name: str, end: str, count: int) -> None:
    once = claimlock.idempotent(name, wait=60, lease=120, client=claimlock_client, on_lease_over="take_over")
    work = once(lambda amount: runs.append(User.objects.update(last_name="")) or len(runs))
    with suppress(ZeroDivisionError), transaction.atomic(), transaction.atomic():
        transaction.on_commit(lambda: 1 / (end != "failing hook"))
        assert work(1) == work(1) == 1
        with pytest.raises(claimlock.Mismatch):
            work(2)
        transaction.set_rollback(end == "savepoint")
        if end == "close":
            claimlock_client.close(0)
    assert work(1) == count


@pytest.fixture(params=["sqlite", "other"])
def vendor(docs: Any, request: Any) -> Iterator[None]:
    """Replaces the connection with one that is not watched yet, and shares its in-memory database."""
    original = connections["default"]
    original.ensure_connection()
    connections["default"] = copy = original.copy()
    copy.connect()
    copy.connection.close()
    copy.vendor, copy.connection = request.param, original.connection
    yield
    connections["default"] = original


@pytest.mark.usefixtures("vendor")
@pytest.mark.parametrize("transactional", [None, False, True])
@pytest.mark.parametrize(
    "use", ["nothing", "read", "locked read", "write", "cursor", "driver", "hook", "uncommitted result"]
)
def test_rollback(docs: Any, claimlock_client: Claimlock, name: str, use: str, transactional: Any, caplog: Any) -> None:
    once = partial(claimlock.idempotent, scope=name, client=claimlock_client, on_lease_over="take_over")
    users = User.objects
    inner = once("inner")(lambda: users.update(last_name=""))
    reads = {
        "nothing": int,
        "read": lambda: (users.get(pk=1), users.distinct().count(), users.exists(), list(users.iterator())),
        "locked read": transaction.atomic(lambda: users.select_for_update().get_or_create(pk=1)),
    }
    writes = {
        "write": lambda: (users.first().save(), users.first()),
        "cursor": partial(connection.cursor().execute, "SELECT 1"),
        "driver": lambda: connection.connection.execute("UPDATE auth_user SET last_name = ''"),
        "hook": lambda: transaction.on_commit(int),
        "uncommitted result": inner,
    }
    for _ in range(2):
        with transaction.atomic():
            inner()
            once("outer", transactional=transactional)(lambda: runs.append((reads | writes)[use]()))()
            transaction.set_rollback(True)
    is_tied = use in writes if transactional is None else transactional
    assert (len(runs), "'outer'" in caplog.text) == (1 + is_tied, is_tied)


@pytest.mark.parametrize("view", [login_required(order), api(order)])
def test_changed_internals(post: Any, view: Any, monkeypatch: Any) -> None:
    renamed = "func" if hasattr(view, "cls") else "test_func"
    closure = django_views._closure
    monkeypatch.setattr(django_views, "_closure", lambda it: {k: v for k, v in closure(it).items() if k != renamed})
    with pytest.raises(ImproperlyConfigured, match="unsupported"):
        post(view, "ann")
    assert runs == []


def test_unreadable_writes_are_refused(docs: Any, claimlock_client: Claimlock, name: str, monkeypatch: Any) -> None:
    work = claimlock.idempotent(name, on_lease_over="mark_uncertain", client=claimlock_client)(lambda: runs.append(1))
    monkeypatch.setattr("claimlock._core.idempotency.write_marker.read", Mock(side_effect=connection.Database.Error))
    with transaction.atomic(), pytest.raises(claimlock.UsageError, match="transactional=True"):
        work()
    work()
    assert runs == [1]


def late_middleware(get_response: Any) -> Any:
    def route(request: Any) -> Any:
        request.urlconf = (path("late", idempotent()(order)), *settings.ROOT_URLCONF)
        request.META["HTTP_LATE_KEY"] = "late"
        return get_response(request)

    return route


def test_inner_middleware(post: Any, caplog: Any) -> None:
    settings.MIDDLEWARE.append(f"{__name__}.late_middleware")
    assert post(idempotent(header="Late-Key")(order), "ann").status_code == 500
    assert "set too late" in caplog.text
    assert [post(order, "ann", url="/late").json()["order"] for _ in range(2)] == [1, 1]
