"""Arguments, results and call spellings under the function and Celery decorators."""

import asyncio
import enum
import functools
import hashlib
import inspect
import itertools
import subprocess
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import ip_address
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import flask
import pydantic
import pytest
from celery import Celery
from werkzeug.datastructures import MultiDict

from claimlock import (
    Claimlock,
    LockHeld,
    Mismatch,
    OnLeaseOver,
    Request,
    Response,
    ResponseGone,
    Uncertain,
    idempotent,
    locked,
    outcome,
)
from claimlock._values import results
from claimlock._values.fingerprint import with_digest
from claimlock.celery import idempotent_task, locked_task

from .conftest import never

Protect = Callable[..., Callable[[Any], Any]]


class Currency(enum.Enum):
    EUR = 1
    USD = 2


class State(str, enum.Enum):
    PAID = "paid"
    DUE = "due"


class Point(NamedTuple):
    x: int


@dataclass(frozen=True, slots=True)
class Money:
    amount: Decimal
    currency: Currency = Currency.EUR


class Order(pydantic.BaseModel):
    total: Decimal = pydantic.Field(exclude=True)
    link: pydantic.HttpUrl = pydantic.HttpUrl("https://example.com")


@pytest.fixture
def task(claimlock_client: Claimlock, name: str) -> Protect:
    return functools.partial(idempotent_task, key="k", scope=name, on_lease_over="take_over", client=claimlock_client)


@pytest.fixture(params=["function", "task"])
def protect(request: pytest.FixtureRequest, task: Protect, claimlock_client: Claimlock, name: str) -> Protect:
    function = functools.partial(
        idempotent, key="k", scope=name, operation="", on_lease_over="take_over", client=claimlock_client
    )
    return task if request.param == "task" else function


@pytest.mark.parametrize(
    ("value", "other"),
    [
        (Decimal("10.50"), Decimal(9999)),
        (Decimal(10), "10"),
        (Decimal(10**40), Decimal(10**40 + 1)),
        (UUID(int=1), UUID(int=2)),
        (datetime(2025, 10, 26, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1), datetime(2025, 10, 26, 2, 30)),
        (date(2025, 1, 1), datetime(2025, 1, 1)),
        (time(1, tzinfo=UTC), time(1)),
        (timedelta(days=-1, microseconds=1), timedelta(days=-1)),
        (Currency.EUR, Currency.USD),
        ({State.PAID: State.DUE}, {State.PAID: State.PAID}),
        (b"\xff", b"\xfe"),
        ({1, 2}, [1, 2]),
        ([(1, frozenset([2]))], [(1, frozenset([3]))]),
        (Point(1), Point(2)),
        (Path("a"), Path("b")),
        (Money(Decimal(1)), Money(Decimal(1), Currency.USD)),
        (Order(total=Decimal(1)), Order(total=Decimal(2))),
        (2**64, 2**64 + 1),
        (float("inf"), float("-inf")),
        ({1: "a", "1": "b", (2, None): "c"}, {1: "b", "1": "a", (2, None): "c"}),
        ([OrderedDict(b=1, a=2), Counter("aa"), deque([1], 2), range(3), Fraction(1, 3), 1j], []),
        (SimpleNamespace(ip=ip_address("::1")), SimpleNamespace(ip=None)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_argument_and_result_types(protect: Protect, value: object, other: object) -> None:
    runs = itertools.count()
    echo = protect()(lambda value: [next(runs), value])
    first = echo(value)
    results._classes.clear()  # As in a process that has not stored a result.
    for result in (first, echo(value=value)):
        assert result == [0, value]
        assert repr(result) == repr([0, value])
    with pytest.raises(Mismatch):
        echo(other)


@pytest.mark.parametrize(
    ("value", "same", "other"),
    [
        (Decimal(10), Decimal("10.00"), Decimal(1)),
        (datetime(2025, 1, 1, tzinfo=UTC), datetime.fromisoformat("2025-01-01T01:00+01:00"), None),
        ({"a": {0, 8}, "b": (1,)}, {"b": [1.0], "a": {8, 0}}, {"a": {0}, "b": (1,)}),
        (MultiDict({"a": [1, 2]}), MultiDict({"a": [1, 2]}), MultiDict({"a": [1, 3]})),
        tuple(frozendict(form=MultiDict({"a": [1, last]})) for last in (2, 2, 3)),
        (pydantic.SecretStr("a"), pydantic.SecretStr("a"), pydantic.SecretStr("b")),
    ],
)
def test_equal_arguments_replay(protect: Protect, value: object, same: object, other: object) -> None:
    runs = itertools.count()
    work = protect()(lambda value: next(runs))
    assert work(value) == work(same) == 0
    with pytest.raises(Mismatch):
        work(other)


def test_unsupported_argument_fails_early(protect: Protect) -> None:
    circular: list[object] = []
    circular.append(circular)
    hidden = dataclass(type("Hidden", (), {}))()
    hidden.cents = 1
    for value in (object(), iter([1]), circular, hidden):
        with pytest.raises(TypeError, match="fingerprint="):
            protect()(never)(value)


def test_argument_named_cls(protect: Protect) -> None:
    book = protect()(lambda cls: 1)
    book("economy")
    with pytest.raises(Mismatch):
        book("first")


@pytest.mark.parametrize("amount", [5, Decimal(5)])
@pytest.mark.parametrize("key", ["{order}-{currency}", lambda *args, session: args[-3]])
def test_call_styles_are_equivalent(protect: Protect, key: object, amount: object) -> None:
    runs, unset = itertools.count(), object()

    @Celery(set_as_current=False).task(bind=True, shared=False)
    @protect(key=key)
    def charge(self: object, order: int, amount: object, currency: str = "eur", *, session: object = unset) -> int:
        return next(runs)

    assert charge(7, amount=amount) == charge(7, amount) == charge(7, amount, "eur") == 0
    assert charge(currency="eur", amount=amount, order=7) == charge(7, amount, session=unset) == 0
    with pytest.raises(Mismatch):
        charge(7, 6)


@pytest.mark.parametrize(
    "key", [lambda order, amount, currency: order, lambda o, a: o, lambda *a, **_: a[0], lambda *_, **kw: kw["order"]]
)
def test_task_key_with_any_call_style(task: Protect, key: object) -> None:
    runs = itertools.count()
    charge = task(key=key)(lambda order, amount, currency="eur": next(runs))
    assert charge(7, 5) == charge(7, amount=5) == charge(amount=5, order=7) == charge(7, 5, "eur") == 0


def test_misordered_task_key_function(task: Protect) -> None:
    with pytest.raises(TypeError, match="amount"):
        task(key=lambda order, currency: currency)(lambda order, amount, currency="eur": never())(7, amount=5)


def test_positional_key_functions(protect: Protect) -> None:
    seen = []
    protect(key=lambda b, a: seen.append((b, a)) or "k")(lambda a, b: 1)(1, 2)
    assert seen == [(1, 2)]


def test_scope_template_with_one_field(protect: Protect, name: str) -> None:
    runs = itertools.count()
    work = protect(key=name, scope="{org}:{user}")(lambda org, user: next(runs))
    assert [work(None, user) for user in (1, 2, 1)] == [0, 1, 0]
    with pytest.raises(TypeError, match="filled with None"):
        work(None, None)


def test_none_in_a_key_template(protect: Protect) -> None:
    work = protect(key="{order}-{coupon}")(lambda order, coupon=None: order)
    assert work(1) == 1
    with pytest.raises(TypeError, match="filled with None"):
        work(None)


@pytest.mark.parametrize("text", ["{ordr}", "{ordr.id}", "{}", "{0}", "{order"])
def test_bad_template_fails_at_decoration(protect: Protect, text: str) -> None:
    for decorator in (protect(key=text), protect(scope=text), locked(text), locked_task(text)):
        with pytest.raises(TypeError, match="template"):
            decorator(lambda order: None)


@pytest.mark.parametrize("nested", [False, True])
def test_busy_lock_frees_unstarted_work(protect: Protect, claimlock_client: Claimlock, name: str, nested: bool) -> None:
    @locked("{resource}", wait=0, client=claimlock_client)
    def work(resource: str) -> Any:
        return resource == name or work(name)

    call = functools.partial(protect(on_lease_over="mark_uncertain")(work), name + "-outer" * nested)
    with claimlock_client.lock(name), pytest.raises(LockHeld):
        call()
    with pytest.raises(Uncertain) if nested else nullcontext():
        call()


def test_variadic_and_optional_arguments(protect: Protect) -> None:
    runs = itertools.count()
    work = protect(key="{a}")(lambda a, /, b=1, *rest, c=1, d=1, e=1, f=1, g=1, h=1, **more: next(runs))
    assert work(1, x=1, y=2) == work(1, 1, h=1, y=2, x=1) == 0
    assert work(2, 1, 3) == work(2, 1, 3, c=1) == 1
    for different in (lambda: work(1, x=1, y=3), lambda: work(2, 1, 4), lambda: work(2, 1, 3, h=2)):
        with pytest.raises(Mismatch):
            different()


def test_claim_as_any_parameter(claimlock_client: Claimlock, name: str) -> None:
    work: Any = idempotent(name, claim_as="claim", client=claimlock_client, on_lease_over="take_over")(
        lambda claim, n: claim.attempt + n
    )
    assert work(2) == 3


@pytest.mark.parametrize("role", ["key", "scope"])
@pytest.mark.parametrize("text", ["user-{user}", lambda user: user, lambda user: str(user)])
def test_keys_and_scopes_must_be_ids(protect: Protect, name: str, role: str, text: object) -> None:
    runs = itertools.count()
    work = protect(**{"key": name, role: text}, fingerprint=lambda user: 1)(lambda user: next(runs))
    assert [work(user) for user in (0, 42, UUID(int=1), "42")] == [0, 1, 2, 1]
    for user in (None, object()):
        with pytest.raises(TypeError, match=role):
            work(user)


@pytest.mark.parametrize(("amount", "json"), [(Decimal(10), None), (10, {"args": [], "kwargs": {"amount": 10}})])
def test_task_keys_of_0_1_0_replay(
    task: Protect, claimlock_client: Claimlock, name: str, amount: object, json: object
) -> None:
    claimlock_client.idempotent(
        Request("k", scope=name, json=json, on_lease_over="take_over"), lambda _: Response(body=b'"old"')
    )
    assert task()(lambda amount: never())(amount) == "old"


def test_json_tasks_keep_0_1_0_format(task: Protect, claimlock_client: Claimlock, name: str) -> None:
    task()(lambda order, amount, note="": {"b": 1, "a": 2})(7, amount=5)
    replay = claimlock_client.begin(
        Request("k", scope=name, json={"args": [7], "kwargs": {"amount": 5}}, on_lease_over="take_over")
    )
    assert isinstance(replay, outcome.Replay)
    assert replay.response == Response(body=b'{"b": 1, "a": 2}')


def test_key_freed_during_legacy_lookup(
    task: Protect, claimlock_client: Claimlock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def mismatch_once(_: Request) -> outcome.Mismatch:
        monkeypatch.undo()
        return outcome.Mismatch("")

    monkeypatch.setattr(claimlock_client._core, "begin", mismatch_once)
    charge = task()(lambda amount: amount)
    assert charge(Decimal(10)) == 10
    with pytest.raises(Mismatch):
        charge(Decimal(9999))


def test_digest_is_stable() -> None:
    request = with_digest(
        Request("k", on_lease_over="take_over"), {"a": Money(Decimal(10)), "b": {"x", "y"}, 1: date(2025, 1, 1)}, ""
    )
    text = 'dict[["a",Money(dict[["amount",Decimal("1E+1")],["currency",Currency(1)]])],["b",set["x","y"]],'
    assert request.fingerprint == hashlib.sha256(f'{text}[1,date("2025-01-01")]]'.encode()).digest()


def test_unknown_result_class_raises(protect: Protect) -> None:
    cls = make_dataclass("Receipt", [])
    cls.__module__ = "shop.receipts"
    work = protect()(lambda: cls())
    work()
    cls.__module__ = __name__
    results._classes.clear()
    with pytest.raises(ResponseGone, match="not defined in this process"):
        work()


def test_unknown_named_tuple_replay(protect: Protect, monkeypatch: pytest.MonkeyPatch) -> None:
    work = protect()(lambda: Point(1))
    work()
    monkeypatch.setattr(Point, "__module__", "moved")
    results._classes.clear()
    assert repr(work()) == "(1,)"


@pytest.mark.parametrize("decorated", [True, False])
@pytest.mark.parametrize(
    "view",
    [
        lambda: ({"error": "declined"}, 402),
        lambda: (flask.jsonify(error="declined"), 402, [("X-Order", "1")]),
        lambda: flask.make_response({"error": "declined"}, 402),
    ],
)
def test_flask_view_keeps_status(claimlock_client: Claimlock, name: str, view: Any, decorated: bool) -> None:
    app = flask.Flask(__name__)
    if decorated:
        app.post("/")(idempotent(name, client=claimlock_client, on_lease_over="take_over")(view))
    else:
        app.post("/")(
            lambda: claimlock_client.idempotent(Request(name, on_lease_over="take_over"), lambda _: view()).value
        )
    first, replay = (app.test_client().post("/") for _ in range(2))
    assert (first.status_code, first.json) == (replay.status_code, replay.json) == (402, {"error": "declined"})
    assert first.headers == replay.headers


async def coroutine(_: object) -> None:
    never()


def generator(_: object) -> Iterator[None]:
    yield never()


async def async_generator(_: object) -> AsyncIterator[None]:
    yield never()


@pytest.mark.parametrize("policy", OnLeaseOver)
@pytest.mark.parametrize("function", [coroutine, generator, async_generator])
@pytest.mark.parametrize("wrap", [lambda f: f, functools.partial, lambda f: lambda x: f(x)])
def test_deferred_work_frees_key(
    claimlock_client: Claimlock, task: Protect, name: str, policy: OnLeaseOver, function: Any, wrap: Any
) -> None:
    client, work, request = claimlock_client, wrap(function), Request("k", scope=name, on_lease_over=policy)
    calls: list[Callable[[], object]] = [
        lambda: client.idempotent(request, work),
        lambda: task(on_lease_over=policy)(work)(1),
        lambda: locked_task(name, client=client)(work)(1),
    ]
    if not inspect.iscoroutinefunction(work):
        calls.append(lambda: idempotent("k", scope=name, on_lease_over=policy, client=client)(work)(1))
        calls.append(lambda: locked(name, wait=0, client=client)(work)(1))
    if function is not coroutine:
        calls.append(lambda: asyncio.run(client.as_async().idempotent(request, work)))
    for call in calls:
        with pytest.raises(TypeError, match=r"is asynchronous.*AsyncClaimlock|is a generator"):
            call()
    assert client.idempotent(request, lambda claim: claim.taken_over).value is False
    client.lock(name, wait=0).release()


def test_generator_result_runs_once(claimlock_client: Claimlock, name: str) -> None:
    def work(claim: object) -> object:
        return generator(claim)

    for key, function in ((name, work), (f"{name}-lambda", lambda claim: work(claim))):
        with pytest.raises(TypeError, match="cannot be stored"):
            claimlock_client.idempotent(Request(key, on_lease_over="take_over"), function)
        with pytest.raises(ResponseGone):
            claimlock_client.idempotent(Request(key, on_lease_over="take_over"), never)


def test_sync_work_on_async_client(claimlock_client: Claimlock, name: str) -> None:
    client: Any = claimlock_client.as_async()
    for work in (lambda _: 1, never):
        assert asyncio.run(client.idempotent(Request(name, on_lease_over="take_over"), work)).value == 1


@pytest.mark.parametrize("policy", ["mark_uncertain", "markUncertain", "mark-uncertain"])
def test_policy_names(protect: Protect, policy: str) -> None:
    work = protect(on_lease_over=policy)(lambda: 1 // 0)
    for error in (ZeroDivisionError, Uncertain):
        with pytest.raises(error):
            work()
    with pytest.raises(ValueError, match="unknown on_lease_over"):
        protect(on_lease_over="uncertain")


_DJANGO = """
import sys, django, pytest
from django.conf import settings
from django.db import connection, models
from django.utils.functional import SimpleLazyObject
from claimlock import Claimlock, Mismatch, idempotent

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()

class Order(models.Model):
    payments = models.IntegerField(default=0)
    class Meta:
        app_label = "shop"

with connection.schema_editor() as editor:
    editor.create_model(Order)

@idempotent(sys.argv[2], on_lease_over="take_over", client=Claimlock(sys.argv[1]))
def pay(order):
    order.payments += 1
    order.save()
    return order

order = pay(Order.objects.create())
replay = pay(SimpleLazyObject(Order.objects.get))
assert (type(replay), replay, replay.payments) == (Order, order, 1)
pytest.raises(Mismatch, pay, Order.objects.create())
pytest.raises(TypeError, pay, Order()).match("unsaved Order")
"""


def test_django_models_compare_by_pk(claimlock_client: Claimlock, name: str) -> None:
    # Django can be configured only once in a process.
    subprocess.run([sys.executable, "-c", _DJANGO, claimlock_client.settings.endpoint, name], check=True, timeout=120)
