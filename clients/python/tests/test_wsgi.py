"""The WSGI middleware, and through it the nesting, fail-open and error rules that all adapters share."""

import time
from typing import Any
from wsgiref.validate import validator

import pytest
from werkzeug.test import Client

from claimlock import Claimlock
from claimlock.testing import Proxy
from claimlock.wsgi import IdempotencyMiddleware

from .conftest import eventually, hurried
from .test_web_docs import documented


def report(environ: Any, start_response: Any) -> Any:
    start_response("200 OK", [("Content-Type", "text/plain")])
    yield b"protected" if environ["claimlock.idempotency"] else b"unprotected"


def post(app: Any, key: str | None = "k", **body: Any) -> Any:
    return Client(validator(app)).post("/", headers={"Idempotency-Key": key} if key else {}, buffered=True, **body)


@pytest.fixture
def protect(claimlock_client: Claimlock, name: str) -> Any:
    defaults = {"client": claimlock_client, "scope": lambda request: name, "on_lease_over": "takeOver"}
    return lambda app=report, **options: IdempotencyMiddleware(app, **defaults | options)


def test_write_callable_and_close(protect: Any) -> None:
    closed = []

    class Body(list[bytes]):
        def close(self) -> None:
            closed.append(True)

    def echo(environ: Any, start_response: Any) -> Any:
        start_response("201 Created", [("Content-Type", "text/plain")])(environ["wsgi.input"].read(3))
        return Body([b"def"])

    app = protect(validator(echo), max_body=3)
    assert ([post(app, data="abc").text for _ in range(2)], closed) == (["abcdef"] * 2, [True])
    assert post(app, data="abcd").status_code == 413


def test_inner_required_applies(protect: Any) -> None:
    assert post(protect(protect(), required=False), None).status_code == 400


def test_conflicting_inner_scope(protect: Any, caplog: pytest.LogCaptureFixture) -> None:
    app = protect(protect(scope=lambda request: 7), on_lease_over="mark_uncertain", stored_statuses=range(600))
    assert post(app).json["type"].endswith("/misconfigured")
    assert "different scopes" in caplog.text
    assert post(protect()).text == "protected"


def test_inner_fail_closed_applies(protect: Any, claimlock_proxy: Proxy) -> None:
    def cut(environ: Any, start_response: Any) -> Any:
        claimlock_proxy.cut()
        client._core.connection().native.set_call_timeout(0.2)
        return report(environ, start_response)

    with Claimlock(claimlock_proxy.endpoint) as client:
        app = protect(protect(cut, client=client), client=client, fail_open=True)
        assert [post(app).json["type"].split("/")[-1] for _ in range(2)] == ["not-stored", "unavailable"]
        client.close(timeout=0)


@pytest.mark.parametrize("fault", [Proxy.cut, Proxy.black_hole])
def test_fail_open_times_out_once(protect: Any, claimlock_proxy: Proxy, fault: Any) -> None:
    errors: list[Any] = []
    with Claimlock(claimlock_proxy.endpoint, call_timeout=30) as client:
        first, other = (protect(client=client, fail_open=True, on_store_error=errors.append) for _ in range(2))
        fault(claimlock_proxy)
        with hurried(client):
            assert post(first).text == "unprotected"
        started = time.monotonic()
        assert {post(other).text for _ in range(20)} == {"unprotected"}
        assert time.monotonic() - started < 3
        assert len(errors) == 21
        claimlock_proxy.pass_on()
        eventually(lambda: post(other).text == "protected")


@pytest.mark.stress
def test_protected_after_idle_recovery(protect: Any, claimlock_proxy: Proxy) -> None:
    with Claimlock(claimlock_proxy.endpoint, call_timeout=0.5) as client:
        app = protect(client=client, fail_open=True)
        claimlock_proxy.cut()
        assert post(app).text == post(app).text == "unprotected"
        time.sleep(2)
        claimlock_proxy.pass_on()
        time.sleep(2)
        assert post(app).text == "protected"


def test_documented_error_body(protect: Any) -> None:
    response = post(protect(problem_body=documented("Errors")["stripe_error"]), None)
    assert (response.status_code, response.content_type) == (400, "application/json")
    assert response.json["error"]["code"] == "key-missing"


@pytest.mark.parametrize("broken", [lambda *_: 1 / 0, lambda *_: object(), lambda *_: None])
def test_broken_error_body_falls_back(protect: Any, broken: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert post(protect(problem_body=broken), None).content_type == "application/problem+json"
    assert "problem_body failed" in caplog.text


@pytest.mark.parametrize("is_kept", [False, True])
def test_stored_credentials_are_not_replayed(protect: Any, is_kept: bool) -> None:
    """The first middleware stores every header, as 0.7.0 or the gateway may have."""
    credentials = {"Set-Cookie2", "Authorization", "Authentication-Info", "Proxy-Authentication-Info", "X-Auth-Token"}
    sent = {*credentials, "claimlock-host-sha256"}

    def login(environ: Any, start_response: Any) -> Any:
        start_response("200 OK", [("Content-Type", "text/plain"), *((name, "secret") for name in sent)])
        return []

    default, keeping = protect(login), protect(login, response_headers=lambda name, by_default: True)
    responses = [post(app) for app in (keeping if is_kept else default, default, keeping)]
    received = [sent & set(response.headers.keys()) for response in responses]
    assert received == [sent, set(), credentials if is_kept else set()]
