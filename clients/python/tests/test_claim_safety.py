"""Claims refuse options that have no safe default, and give credentials only to the first caller."""

import asyncio
import hashlib
from collections.abc import Callable
from functools import partial
from typing import Any

import flask
import pytest
from werkzeug.datastructures import Headers

from claimlock import Claimlock, Request, Response, Settings, UsageError, idempotent
from claimlock._core.idempotency import credentials
from claimlock.celery import idempotent_task
from claimlock.testing import Service
from claimlock.v1 import coordination_pb2 as pb

from .conftest import never
from .operator_ import is_claimed


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"scope": "a"}, "mark_uncertain.*take_over.*0.7.0"),
        *(
            ({"scope": scope, "on_lease_over": "take_over"}, 'scope="')
            for scope in (None, "None", "undefined", " ", "[object Object]", f"user-{object()}")
        ),
    ],
)
@pytest.mark.parametrize(
    "call",
    [
        lambda client, key, options: client.begin(Request(key, **options)),
        lambda client, key, options: client.idempotent(Request(key, **options), never),
        lambda client, key, options: asyncio.run(client.as_async().idempotent(Request(key, **options), never)),
        lambda client, key, options: idempotent(key, client=client, **options)(never),
        lambda client, key, options: idempotent_task(key=key, client=client, **options)(never)(),
    ],
)
def test_refused(
    claimlock_service: Service, claimlock_client: Claimlock, name: str, call: Any, options: Any, message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        call(claimlock_client, name, options)
    assert not is_claimed(claimlock_service, name)


def test_scope_is_text(claimlock_client: Claimlock, name: str) -> None:
    user_id: Any = 42
    with pytest.raises(TypeError, match=r"scope=str\("):
        claimlock_client.begin(Request(name, scope=user_id, on_lease_over="take_over"))


class Account:
    def charge(this) -> int:
        return 1

    @classmethod
    def create(cls) -> int:
        return 1

    async def __call__(self) -> int:
        return 1


@pytest.mark.parametrize(
    "method", [Account.charge, Account().charge, Account.create, Account(), partial(Account().charge), lambda self: 1]
)
def test_method_needs_a_scope(method: Callable[..., object]) -> None:
    with pytest.raises(UsageError, match='scope=""'):
        idempotent("key", on_lease_over="take_over")(method)
    idempotent("key", scope="", on_lease_over="take_over")(method)


@pytest.mark.parametrize("protect", [idempotent, idempotent_task])
@pytest.mark.parametrize("scope", ["{user}", lambda user: user])
@pytest.mark.parametrize("user", ["", " "])
def test_computed_scope_is_not_blank(protect: Any, scope: object, user: str) -> None:
    with pytest.raises(TypeError, match="scope"):
        protect(key="key", scope=scope, on_lease_over="take_over")(lambda user: never())(user)


@pytest.mark.parametrize("function_name", ["charge", "überweisen"])
def test_task_error_has_the_scope_of_0_7_0(function_name: str) -> None:
    def task() -> None: ...

    task.__module__, task.__qualname__ = "shop", function_name
    hashed = "utf8-sha256:" + hashlib.sha256("shop.überweisen".encode()).hexdigest()
    with pytest.raises(UsageError, match=f'scope="{"shop.charge" if function_name.isascii() else hashed}"'):
        idempotent_task(on_lease_over="take_over")(task)


def test_downstream_key_needs_a_tenant(claimlock_service: Service, name: str, monkeypatch: Any) -> None:
    def derive(client: Claimlock, tenant: str = "") -> str:
        with client, client.begin(Request(name, on_lease_over="take_over", tenant=tenant)).claim as claim:
            return claim.downstream_key("payment")

    endpoint = claimlock_service.endpoint
    monkeypatch.delenv("CLAIMLOCK_TENANT", raising=False)
    with pytest.raises(UsageError, match='tenant=""'):
        derive(Claimlock(endpoint))
    assert derive(Claimlock(endpoint), "default") == derive(Claimlock(endpoint, tenant="default"))
    named = derive(Claimlock.from_settings(Settings(endpoint, tenant="")))
    monkeypatch.setenv("CLAIMLOCK_TENANT", "")
    assert derive(Claimlock(endpoint)) == named != derive(Claimlock(endpoint), "default")


_HEADERS = [("Set-Cookie", "secret"), ("X-AUTH-TOKEN", "secret"), ("Authorization", "secret"), ("X-Order", "kept")]


def shown(value: Any) -> str:
    """The header values of any kind of response."""
    if isinstance(value, Response):
        return str([text for _, text in value.headers])
    return str(list(flask.make_response(value).headers.values()))


@pytest.mark.parametrize("is_stored_by_0_7_0", [False, True])
@pytest.mark.parametrize("protect", [partial(idempotent, operation="", fingerprint=None), idempotent_task])
@pytest.mark.parametrize(
    "view",
    [
        lambda: Response(200, [(name, text.encode()) for name, text in _HEADERS]),
        lambda: flask.Response("ok", headers=_HEADERS),
        lambda: (flask.Response("ok", headers=_HEADERS), 201),
        lambda: (flask.Response("ok"), Headers(_HEADERS)),
        lambda: ("ok", 201, _HEADERS),
        lambda: ("ok", "201 Created", dict(_HEADERS)),
        lambda: ("ok", {"Set-Cookie": "secret", "X-Order": "kept"}),
    ],
)
def test_credentials_reach_only_the_first_caller(
    claimlock_client: Claimlock, name: str, monkeypatch: Any, view: Any, protect: Any, is_stored_by_0_7_0: bool
) -> None:
    work = protect(key=name, scope="", on_lease_over="take_over", client=claimlock_client)(view)
    with flask.Flask(__name__).test_request_context():
        with monkeypatch.context() as patch:
            if is_stored_by_0_7_0:
                patch.setattr(credentials, "remove", lambda value: value)
            assert "secret" in shown(work())
        replayed = shown(work())
    assert ("secret" in replayed, "kept" in replayed) == (False, True)
    stored = claimlock_client.claim(pb.ClaimRequest(key=name, claim_token=name, **_fingerprint(protect))).replay
    assert stored.HasField("response")
    assert any(secret in stored.SerializeToString() for secret in (b"secret", b"c2VjcmV0")) == is_stored_by_0_7_0


def _fingerprint(protect: object) -> dict[str, bytes]:
    return {"json_body": b'{"args":[],"kwargs":{}}'} if protect is idempotent_task else {}


def test_data_named_authorization_is_replayed(claimlock_client: Claimlock, name: str) -> None:
    result = ("paid", {"authorization": "auth_1"})
    work = idempotent(name, on_lease_over="take_over", client=claimlock_client)(lambda: result)
    with flask.Flask(__name__).test_request_context():
        assert work() == work() == result
