"""Private state whose change the client would not notice. See docs/reference/client-contract.md."""

import io
from contextlib import AsyncExitStack
from typing import Any

import flask
import pydantic
import pytest
from django.test import RequestFactory
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient

from . import django_setup  # noqa: F401


def test_django_body() -> None:
    request: Any = RequestFactory().post("/", b"sent", content_type="text/plain")
    assert (request._read_started, hasattr(request, "_body")) == (False, False)
    assert request._stream.read() == b"sent"
    request._stream = io.BytesIO(b"back")
    assert (request.body, request._body, request._read_started) == (b"back", b"back", True)


@pytest.mark.parametrize("attribute", ["form", "stream"])
def test_flask_caches_on_the_request(attribute: str) -> None:
    request = flask.Request.from_values(method="POST", data={"amount": "1"})
    assert attribute not in vars(request)
    assert getattr(request, attribute) is vars(request)[attribute]


def test_fastapi_exit_stack() -> None:
    pytest.importorskip("fastapi", "0.118")  # Older versions exit dependencies before they respond.
    app = FastAPI()

    @app.post("/")
    async def count_callbacks(request: Request) -> list[int]:
        stack = request.scope["fastapi_inner_astack"]
        before = len(stack._exit_callbacks)
        await stack.enter_async_context(AsyncExitStack())
        return [before, len(stack._exit_callbacks)]

    assert TestClient(app).post("/").json() == [0, 1]


def test_pydantic_state() -> None:
    class Order(pydantic.BaseModel):
        amount: int = 1
        _note: str = "hidden"

    assert Order().__getstate__()["__dict__"] == {"amount": 1}
    assert Order().__pydantic_private__ == {"_note": "hidden"}
